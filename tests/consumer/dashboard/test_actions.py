"""The rule of `consumer.dashboard.actions`, checked for every route that changes something."""

import re
import time
import uuid
from collections.abc import Callable
from contextlib import closing
from datetime import timedelta
from typing import NamedTuple
from urllib.parse import quote

import pytest
import redis

from consumer import Consumer
from consumer.dashboard import jobs as job_pages
from consumer.dashboard.security import SESSION_ENDPOINTS
from consumer.ledger.pauses import Pauses
from consumer.worker import Worker
from outbox import Job, jobs, record
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.consumer.dashboard.test_job_lists import mailer as mailer
from tests.support.dashboard import client, csrf_field, log_in
from tests.support.dead_letter_commands import DeadLetterCommands
from tests.support.forms import confirm, form, forms, link, messages
from tests.support.waiting import eventually

LATER = "2999-01-01T00:00Z"


@pytest.fixture
def rows(database_url):
    commands = DeadLetterCommands(database_url)
    with closing(commands.db):
        yield commands


def dead(rows, _mailer=None, **columns):
    rows.add_dead_letter(uuid.uuid4(), **columns)


def waiting(rows, _mailer=None, **columns):
    rows.add_waiting(**{"error_class": "KeyError", "error": "no", "next_attempt_at": LATER} | columns)


def parked(rows, _mailer):
    key = f"k{len(rows.all('TABLE message_failures'))}"
    rows.add_waiting(reason="gap", key=key, version=3, next_attempt_at=LATER)


def job(_rows, mailer):
    mailer.enqueue("send_receipt")


def pause(rows, _mailer):
    """Replace the pause of `mailer`, as an operator would who resumes it and later pauses it again."""
    Pauses("mailer").end(rows.db)
    Pauses("mailer").begin(rows.db)


def schedule(_rows, mailer):
    app = Consumer("reports", queues=["reports"])
    app.periodic(every=timedelta(days=1), type="nightly")(lambda: None)
    worker = mailer.stack.enter_context(closing(Worker(app, mailer.settings)))
    browser = mailer.client()
    eventually(lambda: worker.run_once() is not None and "Run now" in browser.get("/consumers/reports/").text)


class Case(NamedTuple):
    """An operator opens `page`, follows the links with these labels, and presses `button`.

    Attributes:
        add: Adds an item for the action, or None if there are never several.
    """

    prepare: Callable
    page: str
    links: list[str]
    button: str
    message: str
    add: Callable | None = None


DEAD, WALLET, JOBS = "/dead/wallet/?type=credited", "/consumers/wallet/?chart=hour", "/jobs/mail/?status=ready"
CASES = {
    "requeue": Case(dead, DEAD, ["Requeue all"], "Requeue 1", "1 dead letter requeued.", dead),
    "requeue-group": Case(dead, DEAD, [], "Requeue: ValueError", "1 dead letter requeued.", dead),
    "requeue-detail": Case(dead, DEAD, ["1", "Requeue"], "Requeue 1", "1 dead letter requeued.", dead),
    "discard": Case(dead, DEAD, ["Discard: ValueError"], "Discard 1", "1 dead letter discarded.", dead),
    "retry": Case(waiting, WALLET, [], "Retry now: KeyError", "1 waiting event due now.", waiting),
    "give-up": Case(waiting, WALLET, ["Give up"], "Give up 1", "1 waiting event given up.", waiting),
    "skip-gap": Case(parked, WALLET, ["Skip: key k0"], "Release 1", "1 waiting event released.", parked),
    "jobs.cancel_many": Case(job, JOBS, ["Cancel all"], "Cancel 1", "1 job cancelled.", job),
    "jobs.cancel_job": Case(job, JOBS, ["send_receipt#", "Cancel"], "Cancel 1", "1 job cancelled.", job),
    "consumers.pause": Case(job, "/consumers/mailer/?chart=hour", [], "Pause", "Paused consumer mailer."),
    "consumers.resume": Case(pause, "/consumers/", [], "Resume mailer", "Resumed consumer mailer."),
    "consumers.run_schedule": Case(schedule, "/consumers/reports/", [], "Run now", "Added a run of nightly."),
}


def stored(rows, mailer):
    """Return everything that an action can change."""
    tables = ("dead_letters", "message_failures", "processed_messages", "consumer_pauses", "consumer_schedules")
    found = {(table, str(row)) for table in tables for row in rows.all(f"TABLE {table}")}
    ready = re.findall(r'id="job-([^"]+)"', mailer.client().get(JOBS).text)
    return found | {("ready", job_id) for job_id in ready}


def offered(browser, case):
    page = browser.get(case.page)
    for label in case.links:
        first_job = re.search(r'href="(/jobs/mail/[0-9a-f-]{36}[^"]*)"', page.text)
        page = browser.get(first_job[1] if label.endswith("#") else link(page, label))
    return form(page, case.button)


def test_every_action_has_a_case():
    actions = set()
    for rule in client().application.url_map.iter_rules():
        if rule.methods - {"GET", "HEAD", "OPTIONS"} and rule.endpoint not in SESSION_ENDPOINTS:
            choices = re.search(r"<any\((.*?)\)", rule.rule)
            actions.update(re.findall(r"[\w-]+", choices[1]) if choices else [rule.endpoint])
    assert actions == CASES.keys() - {"requeue-group", "requeue-detail"}


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_action_does_once_what_its_page_showed(name, rows, mailer):
    case = CASES[name]
    case.prepare(rows, mailer)
    browser = mailer.client()
    action = offered(browser, case)
    shown = stored(rows, mailer)
    if case.add:
        case.add(rows, mailer)
    before = stored(rows, mailer)
    assert (before > shown) == bool(case.add)

    assert action.send(browser, shown="").status_code == 400
    assert stored(rows, mailer) == before

    following = action.send(browser)
    assert messages(following)[0] == case.message
    assert following.request.url == f"http://localhost{case.page}"
    after = stored(rows, mailer)
    assert after != before
    assert before - shown <= after, "the later item is unchanged"

    other_instance = mailer.client()
    repeated = action.send(other_instance, **csrf_field(other_instance.get("/")))
    assert "had already" in messages(repeated)[0]
    assert repeated.request.url == following.request.url
    assert stored(rows, mailer) == after


@pytest.mark.long
def test_resume_does_not_end_a_later_pause(rows, mailer):
    pause(rows, mailer)
    browser = mailer.client()
    resume = form(browser.get("/consumers/mailer/"), "Resume")
    pause(rows, mailer)
    first, second = messages(resume.send(browser))
    assert ("already been resumed" in first, "is paused" in second) == (True, True)
    assert Pauses("mailer").current(rows.db)


@pytest.mark.long
@pytest.mark.parametrize(
    ("since_then", "message"),
    [
        ("last_failed_at = clock_timestamp()", "1 skipped (1): they have failed again"),
        ("lease = gen_random_uuid()", "1 waiting event had already been retried"),  # a worker is running it
    ],
)
def test_repeated_retry_costs_no_attempt(rows, database_url, since_then, message):
    waiting(rows)
    browser = log_in(client(database_url))
    retry = form(browser.get("/consumers/wallet/"), "Retry now")
    retry.send(browser)
    rows.db.execute(f"UPDATE message_failures SET next_attempt_at = '{LATER}', {since_then}")  # noqa: S608 - constant
    assert messages(retry.send(browser))[0].startswith(message)
    assert rows.all("SELECT next_attempt_at > now() FROM message_failures") == [(True,)]


@pytest.mark.long
def test_older_rows_that_come_to_match_are_confirmed_again(rows, database_url):
    waiting(rows)
    waiting(rows, error_class="OSError")
    waiting(rows)
    browser = log_in(client(database_url))
    give_up = form(browser.get(link(browser.get(WALLET), "Give up: KeyError")))
    rows.db.execute("UPDATE message_failures SET error_class = 'KeyError'")
    page = give_up.send(browser)
    assert messages(page) == ["Nothing was changed, because 3 now match instead of 2."]
    assert rows.numbers() == []
    assert form(page, "Give up 3").send(browser).request.url.endswith(WALLET)
    assert rows.numbers() == [1, 2, 3]


@pytest.mark.long
@pytest.mark.parametrize(
    ("since_then", "given_up"),
    [
        ("UPDATE message_failures SET last_failed_at = now()", ["k1", "k3"]),
        (
            "DELETE FROM message_failures WHERE key = 'k1';"
            "UPDATE message_failures SET error_class = 'KeyError', last_failed_at = now() WHERE key = 'k2'",
            ["k3"],
        ),
    ],
    ids=["same rows fail again", "one takes the place of another"],
)
def test_give_up_takes_only_the_rows_that_were_counted(rows, database_url, since_then, given_up):
    for key, error in (("k1", "KeyError"), ("k2", "OSError"), ("k3", "KeyError")):
        waiting(rows, key=key, error_class=error)
    browser = log_in(client(database_url))
    give_up = form(browser.get(link(browser.get(WALLET), "Give up: KeyError")))
    rows.db.execute(since_then)
    give_up.send(browser)
    assert [key for (key,) in rows.all("SELECT key FROM dead_letters ORDER BY key")] == given_up


@pytest.mark.long
def test_cancellation_does_not_count_a_job_that_it_excludes(mailer, monkeypatch):
    mailer.enqueue("send_receipt")
    select = job_pages._select

    def select_after_an_arrival(*arguments):
        time.sleep(0.002)  # bounds are in milliseconds
        mailer.enqueue("send_receipt")
        return select(*arguments)

    monkeypatch.setattr(job_pages, "_select", select_after_an_arrival)
    assert messages(confirm(mailer.client(), "/jobs/mail/cancel")) == ["1 job cancelled."]


@pytest.mark.long
def test_duration_means_the_same_time_when_the_form_is_sent(rows, database_url):
    for age in ("3 hours", "1 hour", "3 hours"):
        dead(rows, created_at=rows.all(f"SELECT now() - interval '{age}'")[0][0])
    browser = log_in(client(database_url))
    discard = form(browser.get("/dead/wallet/discard?until=2h"))
    assert re.fullmatch(r"\d{4}-.*", discard.fields["until"][0])
    assert discard.send(browser).request.args.to_dict() == {"until": "2h"}
    assert rows.numbers() == [2]


@pytest.mark.long
@pytest.mark.parametrize("route", ["outbox", "redis"])
@pytest.mark.parametrize("is_overdue", [False, True], ids=["not due", "overdue"])
def test_job_that_was_delayed_at_the_confirmation_is_not_among_the_ready_ones(
    rows, mailer, monkeypatch, route, is_overdue
):
    """One of the ready jobs leaves, so that the count alone cannot reveal the other's arrival."""
    gone, ready = mailer.enqueue("send_receipt", "send_receipt")
    later = Job(queue="mail", type="send_receipt", payload={}, run_at=timedelta(days=1))
    if route == "redis":
        jobs.enqueue(mailer.servers[1], later, prefix=mailer.prefix)
    else:
        with rows.db.transaction():
            record(rows.db, later)
        settings = RelaySettings(database_url=mailer.servers[0], redis_url=mailer.servers[1], key_prefix=mailer.prefix)
        with closing(Relay(settings)) as relay:
            eventually(
                lambda: (
                    relay.run_once() is not None
                    and jobs.state(mailer.servers[1], "mail", later.id, prefix=mailer.prefix)
                )
            )
    server = mailer.stack.enter_context(redis.Redis.from_url(mailer.servers[1]))
    [key] = server.keys(f"{mailer.prefix}*:job:{later.id}")
    if is_overdue:  # it stays delayed while no worker runs
        server.hset(key, ":due", 1)
        monkeypatch.setattr("consumer.operations.jobs.outbox_jobs._status", lambda *_: "ready")
    browser = mailer.client()
    cancel = form(browser.get("/jobs/mail/cancel?status=ready"), "Cancel 2 jobs")
    confirm(browser, f"/jobs/mail/{gone}/cancel")
    queue = key.decode().split(":job:")[0]
    server.zrem(f"{queue}:delayed", str(later.id))  # as a worker does when the job is due
    server.rpush(f"{queue}:ready:normal", str(later.id))
    server.hset(key, mapping={":status": "ready", ":since": int(time.time() * 1000)})
    assert messages(cancel.send(browser))[0] == "1 job cancelled."
    assert [mailer.status(ready), mailer.status(later.id)] == ["cancelled", "ready"]


@pytest.mark.long
@pytest.mark.parametrize("was_delayed", [False, True])
def test_counted_job_is_cancelled_after_a_worker_has_handed_it_back(mailer, was_delayed):
    [job_id] = mailer.enqueue("send_receipt")
    browser = mailer.client()
    with redis.Redis.from_url(mailer.servers[1]) as server:
        [key] = server.keys(f"{mailer.prefix}*:job:{job_id}")
        if was_delayed:
            server.hset(key, ":due", 1)
        cancel = form(browser.get("/jobs/mail/cancel?status=ready"))
        server.hset(key, mapping={":by": "a worker", ":since": int(time.time() * 1000) + 1})
    assert messages(cancel.send(browser)) == ["1 job cancelled."]


@pytest.mark.long
@pytest.mark.parametrize(
    "back", ["//other.example/", "/\\other.example", "/\t/other.example", "https://other.example/"]
)
def test_action_never_returns_to_another_site(rows, database_url, back):
    dead(rows)
    browser = log_in(client(database_url))
    page = browser.get(f"/dead/wallet/discard?back={quote(back)}")
    assert link(page, "Go back") == "/dead/wallet/"
    assert browser.post(form(page).action, data=form(page).fields | {"back": back}).location == "/dead/wallet/"


@pytest.mark.long
def test_no_list_acts_on_several_items_without_a_confirmation(rows, mailer):
    for add in (dead, waiting, parked, job) * 2:
        add(rows, mailer)
    browser = mailer.client()
    for path in (DEAD, WALLET, JOBS):
        assert [each.label for each in forms(browser.get(path)) if each.label != "Pause"] == []


@pytest.mark.long
def test_another_tab_does_not_take_the_message(rows, database_url):
    dead(rows)
    browser = log_in(client(database_url))
    discard = form(browser.get("/dead/wallet/discard"))
    browser.post(discard.action, data=discard.fields)
    assert messages(browser.get("/", headers={"X-Refresh": "1"})) == []
    assert messages(browser.get("/")) == ["1 dead letter discarded."]


@pytest.mark.long
def test_action_in_an_outage_can_be_sent_again(rows, database_url):
    dead(rows)
    discard = offered(log_in(client(database_url)), CASES["discard"])
    cut_off = log_in(client())
    page = discard.send(cut_off, **csrf_field(cut_off.get("/")))
    assert (page.status_code, "send it again" in page.text, link(page, "Go back")) == (503, True, DEAD)
