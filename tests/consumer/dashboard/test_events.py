"""The search page, with real servers."""

from __future__ import annotations

import re
import uuid

import pytest

from consumer import Order, Reject
from consumer.dashboard import events
from consumer.ledger.operator.event_records import event_records, failed_events
from consumer.operations import dead_letters
from outbox.diagnostics import trace
from outbox.envelope.event_filter import EventFilter
from tests.consumer.dashboard.searching import act, consume, dashboard, outcomes
from tests.consumer.dashboard.searching import harness as harness
from tests.support.dashboard import UNSAFE_TEXT
from tests.support.forms import form
from tests.support.probing import refusing_port
from tests.support.relay_harness import RelayHarness


@pytest.mark.long
def test_key_page_shows_each_outcome_and_failures_before_a_requeue(harness: RelayHarness) -> None:
    (first,) = harness.write(1, key="123")
    consume(harness, "wallet", Reject("no such order"))
    act(harness, dead_letters.requeue)
    consume(harness, "wallet")
    consume(harness, "reports")
    (second,) = harness.write(1, key="123")
    consume(harness, "wallet", Reject("out of stock"))
    harness.write(1, key="1234")
    browser = dashboard(harness)
    form(browser.get("/consumers/"), "Pause reports").send(browser)
    page = dashboard(harness).get("/event?id=123").text
    assert list(outcomes(page)) == [second, first]
    assert outcomes(page)[first] == [
        ("done", "applied by reports"),
        ("past", "dead-lettered by wallet (rejected by the handler), 1 attempt: Reject: no such order"),
        ("past", "requeued for wallet"),
        ("done", "applied by wallet"),
    ]
    assert outcomes(page)[second] == [
        ("wrong", "not yet delivered to reports, which is paused"),
        ("wrong", "dead-lettered by wallet as number 2 (rejected by the handler), 1 attempt: Reject: out of stock"),
    ]
    assert ('href="/dead/wallet/2"' in page, "incomplete" in page, "Search older" in page) == (True, False, False)


@pytest.mark.long
@pytest.mark.parametrize("key", ["6F1C2A34-9B7E-4D11-8A55-0C3E5F7A9B21", "ff1c2a34-9b7e-7d11-8a55-0c3e5f7a9b21"])
def test_key_that_is_a_uuid_is_found(harness: RelayHarness, key: str) -> None:
    browser = dashboard(harness)
    assert "No event with this ID, key or correlation ID" in browser.get(f"/event?id={key}").text
    written = harness.write(1, key=key)
    page = browser.get(f"/event?id={key}").text
    assert (list(outcomes(page)), "transaction" in page) == (written, False)


@pytest.mark.long
def test_key_that_is_also_an_event_id_is_reached_from_the_event(harness: RelayHarness) -> None:
    order = uuid.uuid4()
    written = harness.write(1, id=order, key=str(order)) + harness.write(1, key=str(order))
    browser = dashboard(harness)
    assert f'href="/event?key={order}"' in browser.get(f"/event?id={order}").text
    assert list(outcomes(browser.get(f"/event?key={order}").text)) == written[::-1]


@pytest.mark.long
def test_event_that_blocks_a_key_is_listed_behind_many_newer_ones(harness: RelayHarness) -> None:
    first, *later = harness.write(trace.MAX_LISTED + 5, key="123")
    consume(harness, "wallet", Reject("no such order"), Order.KEY)
    found = outcomes(dashboard(harness).get("/event?id=123").text)
    assert list(found) == [*later[: -trace.MAX_LISTED - 1 : -1], first]
    assert found[later[-1]][0][1].startswith(f"parked by wallet behind event {first}")
    assert [state for state, _ in found[first]] == ["unknown", "wrong"]


@pytest.mark.long
def test_discarded_event_is_found_after_the_outbox_lost_it(harness: RelayHarness) -> None:
    (event_id,) = harness.write(1, key="123")
    consume(harness, "wallet", Reject("personal data"))
    act(harness, dead_letters.discard)
    harness.db.execute("DELETE FROM outbox")
    assert outcomes(dashboard(harness).get("/event?id=123").text)[event_id][1:] == [
        ("past", "dead-lettered by wallet (rejected by the handler), 1 attempt: Reject"),
        ("past", "discarded for wallet"),
    ]


@pytest.mark.long
def test_outcomes_come_from_further_databases(harness: RelayHarness, consumer_database_url: str) -> None:
    (event_id,) = harness.write(1, key="123")
    consume(harness, "wallet")
    consume(harness, "mailer", Reject("unknown recipient"), url=consumer_database_url)
    page = dashboard(harness, dashboard_consumer_databases=consumer_database_url).get("/event?id=123").text
    assert [state for state, _ in outcomes(page)[event_id]] == ["wrong", "done"]
    assert ("unknown recipient" in page, "incomplete" in page) == (True, False)
    page = dashboard(harness).get("/event?id=123").text
    reported, read = (text for _, text in outcomes(page)[event_id])
    assert reported.startswith("dead-lettered by mailer (Reject), as a worker last reported ")
    assert read == "applied by wallet"
    assert ("unknown recipient" in page, "incomplete" in page) == (False, False)


@pytest.mark.long
def test_events_are_shown_while_no_consumer_database_is_available(harness: RelayHarness) -> None:
    written = harness.write(1, key="123")
    harness.db.execute("DROP TABLE consumer_schema_version CASCADE")
    down = f"postgresql://127.0.0.1:{refusing_port()}/billing"
    page = dashboard(harness, dashboard_consumer_databases=down).get("/event?id=123").text
    assert (list(outcomes(page)), "/billing" in page) == (written, True)


@pytest.mark.long
def test_older_events_are_searched_on_request(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.diagnostics.read.search._PAGE", 2)
    monkeypatch.setattr(events, "_QUICK_SECONDS", -1)
    old, _, new = harness.write(1, key="123"), harness.write(5, key="other"), harness.write(1, key="123")
    browser = dashboard(harness)
    page = browser.get("/event?id=123").text
    assert (list(outcomes(page)), 'href="/event?key=123&amp;older=1"' in page) == (new, True)
    page = browser.get("/event?id=123&older=1").text
    assert (list(outcomes(page)), "Search older" in page) == (new + old, False)


@pytest.mark.long
def test_keys_and_errors_stay_text(harness: RelayHarness) -> None:
    key = UNSAFE_TEXT.partition("\x1b")[0]  # keys cannot contain control characters
    (event_id,) = harness.write(1, key=key)
    consume(harness, "wallet", Reject(UNSAFE_TEXT))
    act(harness, dead_letters.requeue)
    browser = dashboard(harness)
    for query in (key, event_id):
        page = browser.get("/event", query_string={"id": query}).text
        assert (event_id in page, "&lt;script&gt;" in page) == (True, True)
        assert not re.search("<script>alert|\u202e|\x1b", page)
    assert browser.get("/event?id=a%00").status_code == 400


@pytest.mark.long
def test_search_reads_only_the_failures_of_the_key(harness: RelayHarness) -> None:
    (event_id,) = harness.write(1, key="123")
    consume(harness, "wallet", Reject("no such order"))
    tables = {
        "dead_letters": ("stream, stream_id, attempts, error, fields", "'t', '1-0', 1, '', '{}'"),
        "message_failures": ("stream, stream_id, topic, fields", "'t', '1-0', 't', '{}'"),
        "failure_history": ("topic, attempts, failed_at, action", "'t', 1, now(), 'requeued'"),
    }
    for table, (columns, values) in tables.items():
        harness.db.execute(f"""
            INSERT INTO {table} (consumer, event_id, key, reason, {columns})
            SELECT 'wallet', gen_random_uuid(), 'k' || n, 'failed', {values} FROM generate_series(1, 5000) AS n
        """)  # noqa: S608
    harness.db.execute("ANALYZE")
    rows_read = "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables WHERE relname = ANY (%s)"
    with harness.connect() as connection:
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        assert failed_events(connection, "public", EventFilter(key="123"), 20) == [uuid.UUID(event_id)]
        assert event_records(connection, "public", [uuid.UUID(event_id)], [])
        assert connection.execute(rows_read, (list(tables),)).fetchall()[0][0] < 100
