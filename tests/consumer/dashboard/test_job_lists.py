"""A queue's counts by task, its pages and the cancellation of many jobs."""

from __future__ import annotations

import html
import os
import re
from contextlib import ExitStack, closing
from datetime import timedelta
from unittest import mock

import psycopg
import pytest

from consumer import Consumer, Reject, Retry
from consumer.dashboard import jobs as job_pages
from consumer.operations.jobs import JobAdmin
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, jobs, record
from outbox.transport.queue.bulk import BulkJobs
from tests.support.browser import PHONE, open_page, serve
from tests.support.dashboard import client, csrf_field, log_in
from tests.support.waiting import eventually

MARKUP = "<script>alert('x')</script>\u202e&a=b"


class Mailer:
    """A consumer with tasks, whose worker the test advances."""

    def __init__(self, database_url, redis_url, prefix):
        self.servers, self.prefix, self.ran = (database_url, redis_url), prefix, []
        self.during_flaky = lambda job: None
        app = Consumer("mailer", queues=["mail"], retry=Retry(first_seconds=3600, longest_seconds=3600))

        @app.task
        def send_receipt(order: int) -> str:
            self.ran.append(("send_receipt", order))
            return MARKUP

        @app.task
        def send_survey(order: int) -> None:
            self.ran.append(("send_survey", order))

        @app.task
        def charge(order: int) -> None:
            raise Reject("declined") if order % 2 else ValueError("not now")

        @app.job("flaky", retry=Retry(first_seconds=0.01))
        def flaky(job) -> None:
            self.during_flaky(job)
            assert job.attempt == 3

        self.settings = ConsumerSettings(
            database_url=database_url, redis_url=redis_url, key_prefix=prefix, block_seconds=0.02, check_seconds=0.02
        )
        self.worker = Worker(app, self.settings)
        self.worker.run_once()

    def enqueue(self, *types, **options):
        added = [Job(queue="mail", type=type, payload={"order": n}, **options) for n, type in enumerate(types)]
        jobs.enqueue(self.servers[1], *added, prefix=self.prefix)
        return [str(job.id) for job in added]

    def run_until(self, condition):
        eventually(lambda: self.worker.run_once() is not None and condition())

    def status(self, job_id):
        return jobs.state(self.servers[1], "mail", job_id, prefix=self.prefix).status

    def client(self, **options):
        return log_in(client(*self.servers, key_prefix=self.prefix, **options))


@pytest.fixture
def mailer(database_url, redis_url, prefix):
    created = Mailer(database_url, redis_url, prefix)
    with closing(created.worker), ExitStack() as created.stack:
        yield created


def listed(page):
    return re.findall(r'href="/jobs/mail/([0-9a-f-]{36})[?"]', page.text)


def link(page, text):
    found = re.search(rf'href="([^"]+)"[^>]*>{text}', page.text)
    return found and html.unescape(found[1])


def form(page):
    fields = {}
    for name, value in re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page.text.split("<main")[1]):
        fields.setdefault(name, []).append(html.unescape(value))
    return fields


@pytest.mark.long
@pytest.mark.xdist_group("browser")
def test_backlog_is_drained_by_cancelling_one_task(browser, mailer):
    mailer.enqueue(*(["send_survey"] * 19 + ["send_receipt"]) * 100)
    with serve(*mailer.servers, mailer.prefix) as url, open_page(browser, url, "/jobs/", viewport=PHONE) as page:
        page.get_by_role("link", name="2,000 ready in mail").click()
        page.get_by_role("heading", name="mail").wait_for()
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
        page.get_by_role("link", name="send_survey: 1,900 ready").click()
        page.get_by_role("link", name="Cancel all 1,900 ready…").click()
        page.get_by_role("button", name="Cancel 1,900 jobs").click()
        assert page.get_by_role("status").text_content() == "1,900 jobs cancelled."
        page.get_by_role("link", name="mail", exact=True).click()
        page.get_by_role("checkbox").first.check()
        page.get_by_role("button", name="Cancel selected…").click()
        page.get_by_role("button", name="Cancel 1 job").click()
        page.get_by_role("link", name="send_receipt: 99 ready").wait_for()
        mailer.run_until(lambda: len(mailer.ran) >= 99)
        eventually(lambda: page.reload() and page.get_by_role("link", name="send_receipt: 99+ completed").count())
        page.get_by_text("No ready jobs.").wait_for()
    assert mailer.ran == [("send_receipt", order) for order in range(39, 2000, 20)]


@pytest.mark.long
@pytest.mark.parametrize("status", ["ready", "delayed", "waiting", "failed"])
def test_pages_list_each_job_of_a_task_once(mailer, monkeypatch, status):
    monkeypatch.setattr(job_pages, "_PAGE_SIZE", 2)
    ids = mailer.enqueue(*["charge"] * 10, "unknown", run_at=timedelta(days=1) if status == "delayed" else None)
    if status in ("waiting", "failed"):
        mailer.run_until(lambda: all(mailer.status(each) in ("waiting", "failed") for each in ids))
    expected = [each for each in ids[:10] if mailer.status(each) == status]
    browser, url, found = mailer.client(), f"/jobs/mail/?status={status}&type=charge", []
    printed = "dead" if status == "failed" else status
    assert f'aria-label="charge: {len(expected)} {printed}"' in browser.get("/jobs/mail/").text
    while url:
        found += listed(page := browser.get(url))
        url = link(page, "Next page")
    assert sorted(found) == sorted(expected)
    assert len(expected) >= 5
    expected_actions = {"waiting": ["Cancel", "Retry"], "failed": ["Requeue", "Discard"]}.get(status, ["Cancel"])
    assert re.findall(r">(\w+) all", page.text) == expected_actions
    for action in expected_actions:
        assert f"<h1>{action} {len(expected)} " in browser.get(link(page, f"{action} all")).text


@pytest.mark.long
def test_jobs_added_after_the_confirmation_are_not_cancelled(mailer):
    waiting = mailer.enqueue("unknown")
    mailer.run_until(lambda: mailer.status(waiting[0]) == "waiting")
    delayed = mailer.enqueue("unknown", run_at=timedelta(days=1))
    browser = mailer.client()
    confirmation = browser.get("/jobs/mail/cancel?type=unknown")
    assert "Cancel 2 jobs" in confirmation.text
    later = mailer.enqueue("unknown")
    mailer.run_until(lambda: mailer.status(later[0]) == "waiting")
    later += mailer.enqueue("unknown")
    assert browser.post("/jobs/mail/cancel", data=csrf_field(confirmation)).status_code == 400
    assert "2 jobs cancelled." in browser.post("/jobs/mail/cancel", data=form(confirmation), follow_redirects=True).text
    assert list(map(mailer.status, waiting + delayed + later)) == ["cancelled", "cancelled", "waiting", "ready"]


@pytest.mark.long
def test_cancellation_continues_after_the_time_limit(mailer, monkeypatch):
    monkeypatch.setattr(job_pages, "_ACTION_SECONDS", -1)
    monkeypatch.setattr("consumer.operations.jobs.by_task._BATCH_JOBS", 2)
    ids, browser = mailer.enqueue("a", "a", "b", "a"), mailer.client()
    page = browser.get("/jobs/mail/cancel?type=a")
    for expected in ("Cancel 1 job", "1 job cancelled."):
        page = browser.post("/jobs/mail/cancel", data=form(page), follow_redirects=True)
        assert expected in page.text
    assert list(map(mailer.status, ids)) == ["cancelled", "cancelled", "ready", "cancelled"]


@pytest.mark.long
def test_cancelling_selected_jobs_reads_no_other_job(mailer, monkeypatch):
    waiting = mailer.enqueue("unknown", "unknown")
    mailer.run_until(lambda: set(map(mailer.status, waiting)) == {"waiting"})
    ready = mailer.enqueue("a", "a")
    delayed = mailer.enqueue("a", "a", run_at=timedelta(days=1))
    with psycopg.connect(mailer.servers[0]) as connection:
        unpublished = [Job(queue="mail", type="a", payload={}) for _ in range(2)]
        record(connection, *unpublished)
    chosen = {waiting[0], ready[0], delayed[0], str(unpublished[0].id)}
    browser = mailer.client()
    monkeypatch.setattr(BulkJobs, "types", mock.Mock(side_effect=AssertionError("scanned the queue")))
    outcomes = mock.create_autospec(JobAdmin.outcomes, side_effect=JobAdmin.outcomes)
    monkeypatch.setattr(JobAdmin, "outcomes", outcomes)

    page = browser.get("/jobs/mail/cancel", query_string={"id": [*chosen, "malformed"]})
    assert "Cancel 4 jobs" in page.text
    assert browser.post("/jobs/mail/cancel", data=form(page)).status_code == 303
    assert {job_id for call in outcomes.call_args_list for job_id in call.args[2]} == chosen - {waiting[0]}
    with psycopg.connect(mailer.servers[0]) as connection:
        cancelled = connection.execute("SELECT event_id::text FROM processed_messages WHERE outcome = 'cancelled'")
        assert {job_id for (job_id,) in cancelled} == chosen


@pytest.mark.long
def test_a_selection_of_malformed_ids_is_not_the_whole_list(mailer):
    mailer.enqueue("a")
    browser = mailer.client()
    assert "Cancel 1 job" in browser.get("/jobs/mail/cancel").text
    assert "Cancel 1 job" not in browser.get("/jobs/mail/cancel?id=malformed").text


@pytest.mark.long
def test_an_empty_selection_is_not_the_whole_list(mailer):
    mailer.enqueue("a")
    page = mailer.client().get("/jobs/mail/cancel?status=ready&selected=1")
    assert (page.status_code, "No job is selected" in page.text) == (400, True)


@pytest.mark.long
def test_an_action_on_failed_jobs_returns_to_the_list_of_their_task(mailer):
    _, failed = mailer.enqueue("charge", "charge")
    mailer.run_until(lambda: mailer.status(failed) == "failed")
    browser, url = mailer.client(), "/jobs/mail/?status=failed&type=charge"
    confirmation = browser.get(link(browser.get(url), "Discard all"))
    assert browser.post("/dead/mailer/discard", data=form(confirmation)).location == url


@pytest.mark.long
def test_a_reader_gets_no_actions(mailer):
    (job_id,), browser = mailer.enqueue("a"), mailer.client(dashboard_read_only=True)
    for path in ("/jobs/mail/", f"/jobs/mail/{job_id}"):
        assert not re.search("Cancel[ …]|checkbox", browser.get(path).text)
    assert browser.get("/jobs/mail/cancel").status_code == 403
    assert browser.post("/jobs/mail/cancel", data=csrf_field(browser.get("/"))).status_code == 403


@pytest.mark.long
def test_task_names_stay_text_and_select_their_jobs(mailer):
    ids, browser = mailer.enqueue(MARKUP, "other"), mailer.client()
    queue = browser.get("/jobs/mail/")
    task = browser.get(link(queue, "&lt;script"))
    confirmation = browser.get(link(task, "Cancel all"))
    job = browser.get(f"/jobs/mail/{ids[0]}")
    for page in (queue, task, confirmation, job):
        assert "&lt;script&gt;" in page.text
        assert "<script>" not in page.text
        assert "\u202e" not in re.sub(r'<input type="hidden"[^>]*>', "", page.text)
    browser.post("/jobs/mail/cancel", data=form(confirmation))
    assert list(map(mailer.status, ids)) == ["cancelled", "ready"]


@pytest.mark.long
def test_job_page_leads_with_the_task_its_attempts_and_its_result(mailer):
    receipt, flaky = ids = mailer.enqueue("send_receipt", "flaky")
    mailer.run_until(lambda: {*map(mailer.status, ids)} == {"completed"})
    browser = mailer.client()
    assert re.search("<h1>flaky .*Completed after 3 attempts", browser.get(f"/jobs/mail/{flaky}").text, re.DOTALL)
    page = browser.get(f"/jobs/mail/{receipt}")
    assert "Completed after 1 attempt." in page.text
    assert "alert" not in page.text
    shown = browser.get(link(page, "Show the result")).text
    assert ("&lt;script&gt;alert" in shown, "<script>" in shown, "\u202e" in shown) == (True, False, False)


@pytest.mark.long
def test_the_last_run_of_a_schedule_is_named(mailer):
    app = Consumer("reports", queues=["reports"])
    app.periodic(every=timedelta(days=1), type="nightly")(lambda: None)
    browser = mailer.client()
    with closing(Worker(app, mailer.settings)) as worker:

        def find(pattern):
            worker.run_once()
            return re.search(pattern, browser.get("/consumers/reports/").text, re.DOTALL)

        eventually(lambda: find("Run now"))
        browser.post("/consumers/reports/run", data=csrf_field(browser.get("/")) | {"type": "nightly", "shown": 1})
        found = eventually(lambda: find('href="(/jobs/reports/[^"?]+)".*>completed<'))
    assert "<h1>nightly " in browser.get(found[1]).text


@pytest.mark.long
def test_a_running_attempt_cannot_be_cancelled_or_retried(mailer):
    browser, pages = mailer.client(), []
    mailer.during_flaky = lambda job: pages.append(browser.get(f"/jobs/mail/{job.id}").text)
    (job_id,) = mailer.enqueue("flaky")
    mailer.run_until(lambda: mailer.status(job_id) == "completed")
    assert [("<dd>running</dd>" in page, "…</a>" in page) for page in pages] == [(True, False)] * 3


@pytest.mark.long
def test_waiting_jobs_are_listed_while_redis_is_unavailable(mailer):
    (job_id,) = mailer.enqueue("charge")
    mailer.run_until(lambda: mailer.status(job_id) == "waiting")
    page = log_in(client(mailer.servers[0])).get("/jobs/mail/")
    assert (listed(page), "Redis is unavailable" in page.text, "Cancel all" in page.text) == ([job_id], True, False)


if "DASHBOARD_SCREENSHOTS" in os.environ:  # takes a screenshot and asserts nothing

    @pytest.mark.long
    def test_screenshots(browser, mailer):
        *_, last = mailer.enqueue(*["charge"] * 7, *["send_receipt"] * 240)
        mailer.run_until(lambda: mailer.status(last) == "completed")
        mailer.enqueue(*(["send_survey"] * 3 + ["send_receipt"] + ["send_survey"] * 16) * 100)
        mailer.enqueue(*["send_survey"] * 35, run_at=timedelta(days=3))
        with serve(*mailer.servers, mailer.prefix) as url, open_page(browser, url) as page:
            page.goto(f"{url}/jobs/mail/")
            page.screenshot(path=f"{os.environ['DASHBOARD_SCREENSHOTS']}/dashboard-jobs.png")
