"""The overview: the order of its problems, their links, and the reading that it shows."""

from __future__ import annotations

import html
import re
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest
from flask.testing import FlaskClient
from playwright.sync_api import Browser

from consumer.dashboard.cache import CachedQuery
from consumer.dashboard.problems import links
from consumer.dashboard.sources import Sources
from outbox.diagnostics.judge import verdicts
from outbox.diagnostics.judge.problems import BY_HARM, problems
from outbox.diagnostics.models import FailureCounts, Overview, QueueBacklog, Status, StreamStatus
from outbox.diagnostics.rates import StatusSnapshot
from outbox.doctor import Finding, error, warning
from outbox.store.status import DelayedCount
from outbox.transport.reports import LOST, LOST_APPLIED, ConsumerStatus, FailureSummary
from tests.consumer.dashboard.example import group
from tests.support.browser import open_page, serve
from tests.support.dashboard import client, empty_trace, events_by_key, log_in
from tests.support.forms import confirm

HEALTHY = Status(1, 1, 5, None, None, {}, [], [], queues=[])


def failing(name: str, *streams: str) -> ConsumerStatus:
    failures = [
        FailureSummary(stream, state, "KeyError", 12, 90, recent=12)
        for stream in streams
        for state in ("retrying", "dead")
    ]
    return ConsumerStatus(name, list(streams), failures, is_local=True, workers=1)


def stream(name: str, consumer: str, unpublished: int = 0) -> StreamStatus:
    return StreamStatus(name, 5, 5, unpublished, 1.0, 0, 0, None, None, None, [group(consumer, 0, None)])


#: Two consumers are failing, and the relay has stopped.
INCIDENT = replace(
    HEALTHY,
    relays=0,
    unsealed={"payments": (7, 30.0)},
    streams=[stream("payments", "wallet", unpublished=3), stream("queue/mail", "mailer")],
    consumers=[failing("mailer", "queue/mail"), failing("wallet", "payments")],
    queues=[QueueBacklog("mail", "mailer", {"ready": 40, "running": 2, "delayed": 0}, 0, 1.0, 0.0)],
)


def overview(status: Status) -> Overview:
    return Overview(status, FailureCounts([], {}, {}), {}, 0.0)


def sources(status: Status, *findings: Finding) -> Sources:
    snapshot = StatusSnapshot(time.monotonic(), overview(status), None)
    return Sources(lambda _: snapshot, list, lambda: list(findings), empty_trace, events_by_key)


def dashboard(status: Status, *findings: Finding) -> FlaskClient:
    return log_in(client(sources=sources(status, *findings)))


def problem_list(page: str) -> str:
    return page.split('aria-label="Problems"')[1].split("</ul>", maxsplit=1)[0]


def targets(markup: str) -> list[str]:
    return [html.unescape(url) for url in re.findall(r'href="([^"]*)"', markup)]


def test_stopped_relay_precedes_failures() -> None:
    codes = [each.code for each in problems(overview(INCIDENT))]
    assert codes == ["relay-missing", *["consumer-failing"] * 2, *["dead-letters"] * 2]
    assert problem_list(dashboard(INCIDENT).get("/").text).split("<h2>")[1].startswith("no relay is connected")


@pytest.mark.long
def test_stopped_relay_without_a_backlog_comes_first_but_does_not_hide_errors() -> None:
    page = dashboard(replace(INCIDENT, unsealed={}, streams=[])).get("/").text
    assert problem_list(page).split("<h2>")[1].startswith("no relay is connected<")
    assert 'class="headline error"' in page


def test_data_loss_and_stopped_consumers_precede_their_symptoms() -> None:
    lost = ConsumerStatus("audit", [], [FailureSummary("payments", "dead", LOST_APPLIED, 1, 5)])
    paused = replace(failing("wallet", "payments"), paused_at="noon")
    full = replace(stream("payments", "wallet"), paused="length")
    codes = [each.code for each in problems(overview(replace(HEALTHY, consumers=[paused, lost], streams=[full])))]
    assert codes == ["events-lost", "operator-pause", "stream-paused", "consumer-failing", "dead-letters"]


def test_lost_events_that_were_not_applied_are_not_hidden_by_their_link() -> None:
    lost = ConsumerStatus("audit", [], [FailureSummary("payments", "dead", LOST, 1, 5)])
    markup = problem_list(dashboard(replace(HEALTHY, consumers=[lost])).get("/").text)
    assert targets(markup)[0] == "/dead/audit/"


def test_every_problem_code_has_a_rank() -> None:
    source = "".join(path.read_text() for path in Path(verdicts.__file__).parent.glob("*.py"))
    codes = set(re.findall(r'(?<![\w.])(?:error|warning|report|Finding)\(\s*"([a-z-]+)"', source))
    assert {"relay-missing", "events-parked"} <= codes, "the search finds the codes"
    assert codes <= set(BY_HARM)


def test_problems_link_to_their_pages_instead_of_naming_commands() -> None:
    markup = problem_list(dashboard(INCIDENT).get("/").text)
    assert targets(markup) == [
        "/jobs/mail/?status=waiting",
        "/consumers/wallet/",
        "/jobs/mail/?status=failed",
        "/dead/wallet/",
    ]
    assert ("<code>" in markup, "12 dead-lettered jobs" in markup, "12 dead letters" in markup) == (False, True, True)
    assert all("`consumer " in each.do for each in problems(overview(INCIDENT))[1:]), "the commands still name them"


@pytest.mark.parametrize("retries", [1, 12])
def test_a_failing_task_is_named_once(retries: int) -> None:
    failures = [
        FailureSummary("queue/mail", state, "KeyError", count, 5, recent=count, types=["sync_crm"])
        for state, count in (("retrying", retries), ("dead", 12))
    ]
    status = replace(HEALTHY, consumers=[ConsumerStatus("mailer", ["queue/mail"], failures, is_local=True, workers=1)])
    first, second = re.findall("<h2>(.*?)</h2>", problem_list(dashboard(status).get("/").text))
    assert first.startswith("consumer mailer is failing with KeyError in task sync_crm: 12 ")
    assert re.fullmatch("consumer mailer also has (12 dead-lettered jobs|1 job awaiting retry), oldest 5 s", second)


def test_a_backlog_of_jobs_links_to_the_workers() -> None:
    queue = QueueBacklog("mail", "mailer", {"ready": 5, "running": 2, "delayed": 0}, 0, 900.0, 0.0)
    status = replace(HEALTHY, streams=[stream("queue/mail", "mailer")], queues=[queue])
    assert targets(problem_list(dashboard(status).get("/").text)) == ["/workers", "/jobs/mail/?status=ready"]


def test_counts_in_redis_are_unknown_while_it_is_unavailable() -> None:
    browser = dashboard(replace(INCIDENT, redis_error="refused", queues=None))
    assert browser.get("/").text.count("unknown: Redis is unavailable") == 2
    assert "<dt>Backlog</dt><dd>?</dd>" in browser.get("/consumers/mailer/").text


def test_each_queue_with_failures_is_linked() -> None:
    status = replace(HEALTHY, consumers=[failing("mailer", "queue/mail", "queue/sms")])
    found = targets(problem_list(dashboard(status).get("/").text))
    assert found[2:] == ["/jobs/mail/?status=failed", "/jobs/sms/?status=failed"]


def test_consumer_in_another_database_keeps_the_command() -> None:
    status = replace(HEALTHY, consumers=[replace(failing("wallet", "payments"), is_local=False)])
    assert "<code>consumer dead list wallet</code>" in dashboard(status).get("/").text


@pytest.mark.parametrize("code", ["schedule-blocked", "schedule-overdue"])
def test_schedule_problem_links_to_the_schedules(code: str) -> None:
    with client().application.test_request_context():
        assert list(links(warning(code, "", "").about("mailer")).values()) == ["/consumers/mailer/#schedules"]


def test_tiles_sentences_and_tables_agree() -> None:
    page = dashboard(INCIDENT).get("/").text
    assert re.findall(r"<strong>(.*?)</strong>", page) == ["10", "0", "42", "48"]
    assert re.findall(r'<li class="(\w+)">\s+<h2>', page) == ["error", "ok", "ok", "error"]
    assert "10 unpublished events, oldest 30 s" in page
    assert "12 waiting events, 12 waiting jobs, 12 dead letters, 12 dead-lettered jobs" in page
    counts = re.findall(r'href="/jobs/mail/\?status=(\w+)" aria-label="(\d+) ', page)
    assert counts == [("ready", "40"), ("running", "2"), ("waiting", "12"), ("failed", "12")]


def test_older_findings_of_the_doctor_do_not_contradict_the_status() -> None:
    outdated = [error(code, "outdated", "") for code in ("redis-unavailable", "database-unavailable", "relay-missing")]
    browser = dashboard(HEALTHY, *outdated, error("database-fsync", "fsync is off", ""))
    browser.get("/doctor")
    page = browser.get("/").text
    assert ("outdated" in page, "fsync is off" in page, "Checked " in page) == (False, True, True)


@pytest.mark.long
def test_page_after_an_action_shows_a_new_reading(
    database_url: str, dead_letters: psycopg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    browser = log_in(client(database_url, sources=None))
    monkeypatch.setattr(browser.application.extensions["outbox_status"], "_max_age_seconds", 3600)
    page = browser.get("/")
    assert "3 dead letters" in page.text
    confirm(browser, "/dead/wallet/discard?id=1")
    assert "2 dead letters" in browser.get("/").text


def test_reading_that_began_before_an_action_is_repeated() -> None:
    data, has_read, release = ["before"], threading.Event(), threading.Event()

    def read() -> str:
        value = data[0]
        has_read.set()
        release.wait()
        return value

    query = CachedQuery(read, max_age_seconds=3600)
    query.get(0)
    has_read.wait()
    data[0] = "after"
    query.expire()
    release.set()
    assert query.get().value == "after"


@pytest.mark.long
@pytest.mark.xdist_group("browser")
def test_long_lists_are_paged_on_a_phone(browser: Browser, database_url: str) -> None:
    names = [f"{'long' * 12}{n:03}" for n in range(120)]
    status = replace(
        HEALTHY,
        streams=[stream(name, name) for name in names],
        consumers=[failing(name, f"queue/{name}") for name in names],
        queues=[QueueBacklog(name, name, {"ready": 100_000, "running": 2, "delayed": 0}, 1, 1, 0) for name in names],
    )
    phone = {"width": 375, "height": 740}
    with serve(database_url, sources=sources(status)) as url, open_page(browser, url, viewport=phone) as page:
        for path, noun in (("/", "problems"), ("/", "queues"), ("/topics", "topics")):
            page.goto(url + path)
            width, height = page.evaluate("[document.documentElement.scrollWidth, document.body.scrollHeight]")
            assert (width <= phone["width"], height < 12 * phone["height"]) == (True, True), path
            page.get_by_role("navigation", name=f"Pages of {noun}").get_by_role("link", name="Next").click()
            page.get_by_text(re.compile(rf"11 to 20 of \d+ {noun}")).wait_for()


def test_topic_with_only_delayed_events_is_shown_without_a_problem() -> None:
    pages = dashboard(replace(HEALTHY, delayed_events={"deadlines": DelayedCount(1234, 2, 0.5)}))
    page = pages.get("/").text
    assert "no backlog · 1,234 delayed" in page
    assert 'class="headline ok"' in page
    assert "<dt>Delayed</dt><dd>1,234 <small>2 due" in pages.get("/topics").text.split('id="deadlines"')[1]


@pytest.mark.long
def test_unknown_delayed_events_are_not_shown_as_none() -> None:
    status = replace(INCIDENT, delayed_events=None)
    assert "<dt>Delayed</dt><dd>?</dd>" in dashboard(status).get("/topics").text
    assert "<dt>Delayed</dt>" not in dashboard(INCIDENT).get("/topics").text
