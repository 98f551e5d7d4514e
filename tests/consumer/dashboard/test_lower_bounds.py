"""A count that stops at a limit says so."""

from __future__ import annotations

import json
from dataclasses import replace

import psycopg
import pytest

from consumer.dashboard.sources import Sources
from consumer.ledger import Operations
from consumer.ledger.operator.inspection import count_waiting_events
from outbox import Event, record
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.settings import DashboardSettings
from outbox.text.counts import LowerBound
from outbox.transport.reports import SUMMARY_ROWS, ConsumerStatus, FailureSummary, with_lower_bounds
from tests.consumer.dashboard.test_job_lists import form
from tests.consumer.dashboard.test_job_lists import mailer as mailer
from tests.consumer.dashboard.test_overview import INCIDENT, dashboard
from tests.support.dashboard import client, log_in


def test_a_sum_with_a_lower_bound_is_one_and_json_has_its_number():
    total = sum([1000, LowerBound(5), 1])
    assert (f"{total:,}", f"{total:>8,}", f"{total}", json.dumps(total)) == ("1,006+", "  1,006+", "1006", "1006")


@pytest.mark.long
def test_the_limit_of_a_summary_covers_all_waiting_states_but_not_dead_letters():
    counts = {"retrying": SUMMARY_ROWS - 20, "parked": 20, "dead": 3}
    failures = with_lower_bounds([FailureSummary("queue/mail", state, "gap", n, 90) for state, n in counts.items()])
    mailer = ConsumerStatus("mailer", ["queue/mail"], failures, workers=1)
    parked = [each.what for each in consumer_problems(mailer)][-1]
    assert parked == "consumer mailer has at least 20 parked jobs, oldest 90 s: missing earlier version"
    browser = dashboard(replace(INCIDENT, consumers=[mailer]))
    for path in ("/", "/jobs/", "/consumers/mailer/"):
        page = browser.get(path).text
        assert (">10,000+<" in page, ">3<" in page) == (True, True), path


@pytest.mark.long
def test_cancelled_jobs(mailer):
    mailer.enqueue("a", "a", "b")
    browser = mailer.client()
    page = browser.post("/jobs/mail/cancel", data=form(browser.get("/jobs/mail/cancel?type=a")), follow_redirects=True)
    assert "cancelled <small>2+</small>" in page.text
    assert "ready <small>1</small>" in browser.get("/jobs/mail/").text


def test_waiting_events_and_blocked_keys(database_url, monkeypatch):
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute(
            "INSERT INTO message_failures "
            "(consumer, stream, stream_id, topic, fields, reason, key, version, give_up_at) "
            "SELECT 'wallet', 't', '1-0', 't', '{}', 'gap', 'k', n, now() FROM generate_series(2, 4) n"
        )
        for limit, expected in ((3, "3+"), (4, "3")):
            monkeypatch.setattr("consumer.ledger.operator.operations._COUNTED_ROWS", limit)
            (key,) = Operations("wallet").blocked_keys(connection, 5)
            waiting = count_waiting_events(connection, "public", limit)["t", "wallet"]
            assert (f"{key.behind:,}", f"{waiting:,}") == (expected, expected)


@pytest.mark.long
def test_unpublished_events(database_url, redis_url, prefix, monkeypatch):
    monkeypatch.setattr("outbox.diagnostics.monitoring.MONITORING_COUNT_LIMIT", 2)
    with psycopg.connect(database_url) as connection:
        record(connection, *[Event(topic="t", type="e", payload={}) for _ in range(2)])
    settings = DashboardSettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix)
    page = log_in(client(sources=Sources.from_settings(settings, "public"))).get("/").text
    assert ("<strong>2+</strong>" in page, "2+ unpublished events" in page) == (True, True)
