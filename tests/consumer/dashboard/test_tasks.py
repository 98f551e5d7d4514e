"""Tasks on the dashboard: their failures, the search for them, their arguments and their queue's refresh."""

from __future__ import annotations

import html
import re
from datetime import date
from decimal import Decimal
from urllib.parse import urlsplit

import pytest

from consumer import Consumer
from consumer.dashboard import jobs as job_pages
from consumer.dashboard.sources import Sources
from outbox import Job, jobs
from outbox.settings import DashboardSettings
from tests.consumer.dashboard.test_job_lists import MARKUP, link, listed
from tests.consumer.dashboard.test_job_lists import mailer as mailer
from tests.support.browser import open_page, serve
from tests.support.waiting import eventually


def live_client(mailer):
    """Return a client whose status pages read the real servers."""
    settings = DashboardSettings(database_url=mailer.servers[0], redis_url=mailer.servers[1], key_prefix=mailer.prefix)
    return mailer.client(sources=Sources.from_settings(settings, "public"))


def arguments(page):
    rows = re.findall(r'<th scope="row">(.*?)</th><td data-label="Value"><pre>(.*?)</pre>', page.text, re.DOTALL)
    return {html.unescape(name): html.unescape(value) for name, value in rows}


@pytest.mark.long
def test_overview_names_the_failing_task_and_search_finds_its_jobs(mailer):
    _, failed, receipt = mailer.enqueue("charge", "charge", "send_receipt")
    mailer.run_until(lambda: (mailer.status(failed), mailer.status(receipt)) == ("failed", "completed"))
    browser = live_client(mailer)
    overview = browser.get("/").text
    assert ("Reject in task charge" in overview, "send_receipt" in overview) == (True, False)
    assert listed(browser.get(link(browser.get("/event?id=RECEIPT"), "send_receipt"))) == [receipt]
    assert "No event, job or task was found" in browser.get("/event?id=refund").text
    for path in ("/jobs/mail/?status=failed", f"/jobs/mail/{failed}", "/dead/", "/dead/mailer/", "/dead/mailer/1"):
        assert "rejected by the handler" in browser.get(path).text, path


@pytest.mark.long
def test_arguments_are_shown_on_request_as_text(mailer):
    @Consumer("producer", queues=["mail"]).task
    def refund(amount, days, note, plain): ...

    job = refund.job(Decimal("19.90"), [date(2026, 1, 31)], MARKUP, plain={"$uuid": "x"})
    jobs.enqueue(mailer.servers[1], job, prefix=mailer.prefix)
    browser = mailer.client()
    hidden = browser.get(f"/jobs/mail/{job.id}")
    assert not re.search("amount|alert|Bytes", hidden.text)
    shown = browser.get(link(hidden, "Show arguments"))
    assert arguments(shown) == {
        "amount": "Decimal('19.90')",
        "days": "[datetime.date(2026, 1, 31)]",
        "note": repr(MARKUP),
        "plain": "{'$uuid': 'x'}",
    }
    assert ("<script>" in shown.text, "\u202e" in shown.text) == (False, False)


@pytest.mark.long
def test_search_does_not_read_a_large_queue(mailer, monkeypatch):
    monkeypatch.setattr(job_pages, "_LIVE_JOBS", 0)
    mailer.enqueue("send_receipt")
    page = live_client(mailer).get("/event?id=send_rec").text
    assert ("Queue mail has too many jobs to search" in page, "send_receipt" in page) == (True, False)


@pytest.mark.long
def test_other_payloads_are_shown_as_stored(mailer):
    browser = mailer.client()
    for payload in ([1], {"a": {"$unknown": 1}, "$tagged": ["a"]}, {"a": 1, "$tagged": 1}):
        job = Job(queue="mail", type="raw", payload=payload)
        jobs.enqueue(mailer.servers[1], job, prefix=mailer.prefix)
        assert arguments(browser.get(f"/jobs/mail/{job.id}?payload=1")) == {"payload": job.data.decode()}


@pytest.mark.long
@pytest.mark.xdist_group("browser")
def test_queue_page_refreshes_until_a_job_is_selected_or_the_queue_is_large(browser, mailer, monkeypatch):
    monkeypatch.setattr(job_pages, "_LIVE_JOBS", 2)
    mailer.enqueue("a")
    with serve(*mailer.servers, mailer.prefix) as url, open_page(browser, url, "/jobs/mail/", stop_clock=True) as page:
        page.evaluate("() => { AbortSignal.timeout = () => undefined }")  # the clock advances faster than replies come
        requests = []
        page.on("request", lambda request: requests.append(request.url))
        mailer.enqueue("a")

        def next_request():
            """Advance the page's clock until it polls, which it does only after it has used the previous reply."""
            count = len(requests)
            eventually(lambda: page.clock.run_for(500) or requests[count:])
            return urlsplit(requests[-1]).path

        page.get_by_role("checkbox").check()
        eventually(lambda: next_request() == "/outages")  # asked instead of using the reply
        assert page.get_by_role("checkbox").count() == 1
        page.get_by_role("checkbox").uncheck()
        page.mouse.move(0, 0)  # a refresh waits while it would move the control under the pointer
        next_request()
        page.get_by_role("link", name="a: 2 ready").wait_for()
        mailer.enqueue("a")
        eventually(lambda: next_request() == "/outages")
        page.get_by_text("too large to refresh").wait_for()
