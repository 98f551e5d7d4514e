"""A page that repeats its request by itself neither burdens the database nor changes a confirmation."""

import psycopg
import pytest

from consumer.dashboard.database import ConsumerDatabases
from consumer.dashboard.sources import Sources
from outbox.doctor import Finding
from tests.support.dashboard import client, empty_trace, events_by_key, log_in, snapshot
from tests.support.waiting import eventually

WAITING = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def test_doctor_does_not_repeat_a_check_that_fails_on_an_available_server_at_each_refresh():
    runs = []

    def findings():
        runs.append(None)
        return [Finding("database-unavailable", "error", "canceling statement due to statement timeout")]

    browser = log_in(client(sources=Sources(snapshot, list, findings, empty_trace, events_by_key)))
    for _ in range(5):
        assert "statement timeout" in browser.get("/doctor").text
    assert len(runs) == 2


@pytest.mark.long
@pytest.mark.parametrize("path", ["/dead/wallet/", "/dead/wallet/1", "/dead/wallet/discard", "/consumers/wallet/"])
def test_page_that_times_out_leaves_no_query_on_the_server(dead_letters, database_url, redis_url, monkeypatch, path):
    browser = log_in(client(database_url, redis_url))
    assert browser.get(path).status_code == 200
    # The cached names would otherwise be read again, and wait for the lock too.
    monkeypatch.setattr(ConsumerDatabases, "locate", lambda databases, name: databases.default)
    for module in ("dead_letters", "failure_actions", "consumers"):
        monkeypatch.setattr(f"consumer.dashboard.{module}.QUERY_TIMEOUT_SECONDS", 0.2)
    with psycopg.connect(database_url) as migration:
        migration.execute("LOCK dead_letters, message_failures")
        assert "did not respond" in browser.get(path).text
        eventually(lambda: dead_letters.execute(WAITING).fetchone() == (0,))


@pytest.mark.long
def test_status_that_times_out_leaves_no_query_on_the_server(dead_letters, database_url, redis_url, monkeypatch):
    monkeypatch.setattr("outbox.diagnostics.rates.RESPONSE_TIMEOUT_SECONDS", 0.5)
    browser = log_in(client(database_url, redis_url, sources=None))
    with psycopg.connect(database_url) as migration:
        migration.execute("LOCK outbox")
        assert "did not respond" in browser.get("/topics").text
        eventually(lambda: dead_letters.execute(WAITING).fetchone() == (0,))


@pytest.mark.long
def test_confirmation_is_never_reloaded(dead_letters, database_url, redis_url, monkeypatch):
    monkeypatch.setattr(ConsumerDatabases, "errors", lambda databases, name=None: ["no response for 2 s"])
    browser = log_in(client(database_url, redis_url))
    assert "retry.js" in browser.get("/dead/wallet/").text
    page = browser.get("/dead/wallet/discard").text
    assert "Discard 3 dead letters" in page
    assert "retry.js" not in page
