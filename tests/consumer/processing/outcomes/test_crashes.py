"""Events that crash the worker or lose its connection."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Envelope, Retry
from consumer.ledger import LeasedRetry, Ledger
from consumer.processing.failures.policy import ProcessingLimits
from consumer.processing.processor import Processor
from consumer.worker import Worker
from outbox.errors import DatabaseUnavailable
from outbox.transport import Delivery
from tests.consumer.processing.outcomes.retries import (
    APPLIED,
    DEAD,
    DUPLICATE,
    RETRY,
    FailingHandler,
    failing,
    fails,
)
from tests.consumer.processing.outcomes.retries import start as start
from tests.support.failing_handlers import errors
from tests.support.memory_transport import MemoryTransport
from tests.support.wallet import (
    TOPIC,
    Database,
    again,
    deliveries,
    entry,
    wallet,
)


def test_event_over_max_deliveries_is_dead_lettered(database: Database, engine: sqlalchemy.Engine) -> None:
    fields = entry()
    processor = Processor(wallet(), engine)
    assert processor.process([Delivery(TOPIC, "1-0", fields, 6), Delivery(TOPIC, "2-0", entry(), 5)]) == [DEAD, APPLIED]
    reason, error, attempts = database.one("SELECT reason, error, attempts FROM public.dead_letters")
    assert (reason, attempts) == ("process_died", 5)
    assert error.startswith("process died")
    assert database.processed == {"applied": 1, "dead": 1}


@pytest.mark.long
def test_crashes_during_retries_are_counted(database: Database, engine: sqlalchemy.Engine) -> None:
    handler = FailingHandler(ValueError())
    processor = Processor(fails(handler), engine, limits=ProcessingLimits(max_deliveries=3))
    processor.process(deliveries(entry("bad"), entry("bad")))
    database.let_go()
    assert len(processor.gateway.lease(0, 10)[0]) == 2  # the process then dies
    for starts in (2, 3):
        found = [leased for _ in range(2) for leased in processor.gateway.lease(60, 10)[0]]
        assert [leased.starts for leased in found] == [starts] * 2
        database.connection.execute("UPDATE public.message_failures SET next_attempt_at = now()")  # the leases expire
    (one,), (two,) = processor.gateway.lease(60, 10)[0], processor.gateway.lease(60, 10)[0]  # each in isolation
    assert processor.process([one]) + processor.process([two]) == [DEAD, DEAD]
    assert database.dead == ["process_died"] * 2
    assert len(handler.started) == 2


def test_crash_is_recorded_against_the_running_event(database: Database, engine: sqlalchemy.Engine) -> None:
    processor = Processor(wallet(), engine, limits=ProcessingLimits(max_deliveries=3))
    fields = entry()
    assert processor.record_crash(Delivery(TOPIC, "1-0", fields, 1)).outcome is RETRY
    assert failing(database) == ("failed", 0, 1, 1)
    assert processor.record_crash(Delivery(TOPIC, "1-0", fields, 1)).outcome is DUPLICATE  # reported twice
    for starts in (2, 3):
        database.let_go()
        ((leased,), _) = processor.gateway.lease(60, 10)
        assert isinstance(leased, LeasedRetry)
        assert leased.starts == starts
        assert processor.record_crash(leased).outcome is (RETRY if starts == 2 else DEAD)
    assert database.dead == ["process_died"]
    assert database.one("SELECT attempts FROM public.dead_letters") == 3, (
        "the count must match that of a Redis delivery"
    )
    done = deliveries(entry())
    assert processor.process(done) == [APPLIED]
    assert processor.record_crash(done[0]).outcome is DUPLICATE  # it was committed before the process ended
    assert database.effects == 1


@pytest.mark.long
def test_lost_connections_are_limited_by_max_deliveries(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    def handler(event: Envelope, session: Session) -> None:
        session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))

    retry = Retry(attempts=100, retry_on=(sqlalchemy.exc.DBAPIError,))  # neither option applies
    processor = Processor(fails(handler, retry), engine, limits=ProcessingLimits(max_deliveries=3))
    assert processor.process(deliveries(entry(), entry("bad"), entry())) == [APPLIED, RETRY, APPLIED]
    assert failing(database) == ("failed", 0, 1, 1)
    message = database.one("SELECT error_class, error FROM public.message_failures")
    line = handler.__code__.co_firstlineno + 1
    expected_error = f"terminating connection due to administrator command (test_crashes.py:{line} in handler)"
    if psycopg.__version__.startswith("3.2."):  # some of these releases report only the closed connection
        assert message[0] in ("AdminShutdown", "OperationalError")
    else:
        assert message == ("AdminShutdown", f"AdminShutdown: {expected_error}")
    assert errors(caplog) == ["handler_failed"]
    assert again(processor, database) == [RETRY]
    assert again(processor, database) == [DEAD]
    assert (database.effects, database.dead) == (2, ["connection_lost"])
    assert database.one("SELECT error_class, error, attempts FROM public.dead_letters") == (*message, 3)


def test_outage_is_not_counted(database: Database, engine: sqlalchemy.Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    processor = Processor(fails(FailingHandler(ValueError()), Retry(attempts=2)), engine)
    processor.process(deliveries(entry("bad")))
    database.let_go()
    leased, _ = processor.gateway.lease(60, 10)

    def refused() -> Any:
        raise psycopg.OperationalError("connection refused")

    with monkeypatch.context() as patched:
        patched.setattr(engine, "connect", refused)
        for _ in range(3):
            with pytest.raises(DatabaseUnavailable):
                processor.process(leased)
    assert failing(database) == ("failed", 1, 1, 1)
    assert processor.process(leased) == [DEAD]


@pytest.mark.long
def test_requeued_copies_without_an_event_id_are_applied_once(database: Database, engine: sqlalchemy.Engine) -> None:
    """Dead letters that an older version could not decode have no event id. The third row has an unpaired field."""
    handler = FailingHandler(ValueError())
    processor = Processor(fails(handler), engine)
    fields = entry("bad")
    parts = [part for pair in fields.items() for part in pair]
    for some in (parts, parts, [*parts, b"odd"]):
        database.connection.execute(
            "INSERT INTO public.message_failures (consumer, stream, stream_id, topic, fields, reason) "
            "VALUES ('ledger', %s, '1-0', %s, %s, 'failed')",
            (TOPIC, TOPIC, some),
        )
    assert processor.process(processor.gateway.lease(60, 10)[0]) == [RETRY] * 3
    assert database.all("SELECT event_id::text FROM public.message_failures WHERE event_id IS NOT NULL") == [
        fields[b"id"].decode()
    ]
    handler.error = None
    assert again(processor, database) == [APPLIED, DUPLICATE, DUPLICATE]
    assert (database.effects, database.waiting, database.processed) == (1, {}, {"applied": 1})


@pytest.mark.long
def test_abandoned_lease_is_not_starved(
    database: Database, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A killed process held the lease, and other retries are always due."""
    monkeypatch.setattr("consumer.worker.fetching.retries._SUSPECTS_SECONDS", 0.0)
    monkeypatch.setattr("consumer.worker.fetching.retries._LEASE_SECONDS", 0.0)
    transport = MemoryTransport()
    broken = FailingHandler(ValueError())
    worker = start(fails(broken), transport, batch_size=2)
    transport.add(TOPIC, entry("bad"))
    assert worker.run_once() == {RETRY: 1}
    database.connection.execute("UPDATE public.message_failures SET starts = 1, next_attempt_at = now()")
    suspect = broken.started[0].id
    for _ in range(20):
        transport.add(TOPIC, entry("bad"))
        database.let_go()
        worker.run_once()
    assert [event.id for event in broken.started].count(suspect) > 1


@pytest.mark.long
def test_old_versions_are_scanned_incrementally(
    database: Database, database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.ledger.retention._PAGES_PER_SCAN", 2)
    database.connection.execute("""
        INSERT INTO public.entity_versions (consumer, topic, type, key, version, updated_at)
        SELECT 'ledger', 't', 'x', 'k' || n, 1, now() - CASE WHEN n % 2 = 0 THEN interval '9 days' ELSE '0' END
        FROM generate_series(1, 1000) n
    """)
    ledger, before = Ledger("ledger"), database.one("SELECT now() - interval '1 day'")
    with psycopg.connect(database_url, autocommit=True) as connection:
        first = ledger.cleanup.delete_expired(connection, before, 1000)
        assert 0 < first < 500
        deleted = [ledger.cleanup.delete_expired(connection, before, 40) for _ in range(40)]
        assert first + sum(deleted) == 500
        assert max(deleted) <= 40
        plan = connection.execute(
            "EXPLAIN SELECT ctid FROM public.entity_versions WHERE ctid >= '(2,0)'::tid AND ctid < '(4,0)'::tid"
        ).fetchall()
        assert "Tid Range Scan" in str(plan)
