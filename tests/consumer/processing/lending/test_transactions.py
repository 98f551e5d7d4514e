"""Handlers' use of their transaction, and aborting."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker import Worker
from outbox.errors import DatabaseUnavailable
from outbox.telemetry import Claimed, Measurement
from tests.support.memory_transport import MemoryTransport
from tests.support.wallet import (
    APPLIED,
    DEAD,
    DUPLICATE,
    PARKED,
    RETRY,
    TOPIC,
    Database,
    Name,
    credit,
    deliveries,
    drain,
    entry,
    rename,
    wallet,
)

ROLLBACKS: dict[str, Callable[[Any], Any]] = {
    "driver's rollback": lambda session: session.connection().connection.driver_connection.rollback(),
    "driver's close": lambda session: session.connection().connection.driver_connection.close(),
    "raw rollback": lambda connection: connection.rollback(),
    "raw close": lambda connection: connection.close(),
}


@pytest.mark.parametrize("target", ROLLBACKS)
def test_rollback_in_a_handler_keeps_the_ledger_row(target: str, database: Database, engine: sqlalchemy.Engine) -> None:
    consumer, raw = wallet(), target.startswith("raw")

    @consumer.on("undone", raw=raw)
    def handler(event: Envelope, given: Any) -> None:
        insert = "INSERT INTO public.effects (consumer) VALUES ('ledger')"
        given.execute(insert if raw else text(insert))
        ROLLBACKS[target](given)
        given.execute(insert if raw else text(insert))

    processor = Processor(consumer, engine)
    batch = deliveries(entry(subject="A"), entry("undone", subject="B"), entry(subject="C"))
    assert processor.process(batch) == [APPLIED] * 3
    assert processor.process(batch) == [DUPLICATE] * 3
    assert database.effects == 3


COMMITS: dict[str, Callable[[Any], Any]] = {
    "session": lambda session: session.commit(),
    "driver": lambda session: session.connection().connection.driver_connection.commit(),
    "raw": lambda connection: connection.commit(),
}


@pytest.mark.core
@pytest.mark.parametrize("target", COMMITS)
def test_commit_in_a_handler_is_deferred_until_it_returns(
    target: str, database: Database, engine: sqlalchemy.Engine
) -> None:
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on("credited", raw=target == "raw")
    def handler(event: Envelope, given: Any) -> None:
        insert = "INSERT INTO public.effects (consumer) VALUES ('ledger')"
        for _ in range(2):
            given.execute(insert if target == "raw" else text(insert))
            COMMITS[target](given)
        if event.key == "B":
            raise RuntimeError("after commit()")

    batch = deliveries(*(entry(subject=key) for key in "ABC"))
    assert Processor(consumer, engine).process(batch) == [APPLIED, RETRY, APPLIED]
    assert (database.effects, database.processed) == (4, {"applied": 2, "waiting": 1})


def _batch_of_ten(
    database: Database, engine: sqlalchemy.Engine, handler: Any
) -> tuple[list[Outcome | None], Counter[str]]:
    """Three of ten events are duplicates; the sixth violates a unique constraint."""
    database.connection.execute("INSERT INTO public.names VALUES ('taken')")
    consumer = wallet()
    consumer.on("named")(handler)
    processor = Processor(consumer, engine)
    before = [entry() for _ in range(3)]
    processor.process(deliveries(*before))
    fresh = [entry() for _ in range(6)]
    batch = deliveries(*before[:2], *fresh[:3], entry("named", {"name": "taken"}), *fresh[3:], before[2])
    return processor.process(batch), database.processed


def test_integrity_error_caught_in_a_savepoint_is_allowed(database: Database, engine: sqlalchemy.Engine) -> None:
    def handler(event: Envelope, session: Session) -> None:
        try:
            with session.begin_nested():
                session.add(Name(name=event.payload["name"]))
        except IntegrityError:
            credit(event_with_amount(event), session)

    outcomes, processed = _batch_of_ten(database, engine, handler)
    assert outcomes == [DUPLICATE] * 2 + [APPLIED] * 7 + [DUPLICATE]
    assert (database.effects, processed) == (10, {"applied": 10})


def test_an_integrity_error_caught_without_a_savepoint_fails_that_event_only(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    def handler(event: Envelope, session: Session) -> None:
        credit(event_with_amount(event), session)
        with suppress(IntegrityError):
            session.execute(text("INSERT INTO public.names VALUES (:n)"), {"n": event.payload["name"]})

    outcomes, processed = _batch_of_ten(database, engine, handler)
    assert outcomes == [DUPLICATE] * 2 + [APPLIED] * 3 + [RETRY] + [APPLIED] * 3 + [DUPLICATE]
    assert (database.effects, processed) == (9, {"applied": 9, "waiting": 1})
    assert database.all("SELECT error_class FROM public.message_failures") == ["HandlerMisuse"]
    assert "in a savepoint" in caplog.text  # the remedy


def test_continuing_in_an_aborted_transaction_fails_the_event(database: Database, engine: sqlalchemy.Engine) -> None:
    def handler(event: Envelope, session: Session) -> None:
        try:
            session.add(Name(name=event.payload["name"]))
            session.flush()
        except IntegrityError:
            credit(event_with_amount(event), session)

    outcomes, processed = _batch_of_ten(database, engine, handler)
    assert outcomes == [DUPLICATE] * 2 + [APPLIED] * 3 + [RETRY] + [APPLIED] * 3 + [DUPLICATE]
    assert (database.effects, processed) == (9, {"applied": 9, "waiting": 1})


def event_with_amount(event: Envelope) -> Envelope:
    return Envelope(event.id, event.topic, event.type, b"", {"amount": "1.00"}, key=event.key)


def test_flush_error_is_attributed_to_its_event(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    started: list[str] = []
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on("named")
    def handler(event: Envelope, session: Session) -> None:
        started.append(event.payload["name"])
        session.add(Name(name=event.payload["name"]))

    database.connection.execute("INSERT INTO public.names VALUES ('b')")
    batch = deliveries(*(entry("named", {"name": name}, subject=name) for name in "abc"))
    assert Processor(consumer, engine).process(batch) == [APPLIED, RETRY, APPLIED]
    assert started == [*"abc"]
    failed = [r for r in caplog.records if getattr(r, "action", "") == "handler_failed"]
    assert [r.event_id for r in failed] == [batch[1].fields[b"id"].decode()]  # type: ignore[attr-defined]
    assert database.all("SELECT name FROM public.names ORDER BY name") == ["a", "b", "c"]


@pytest.mark.core
def test_message_content_is_never_executed_as_sql(database: Database, engine: sqlalchemy.Engine) -> None:
    """SQL in the type, key, field name or payload is inert in applied, dead-lettered and parked events."""
    injection = "x'); SELECT pg_sleep(3600)--\"; DROP TABLE accounts; --%s %(a)s {x} :y"
    consumer = wallet()
    consumer.on(injection, order=Order.LATEST)(rename)
    good = entry(injection, {"name": injection}, version=1, subject=injection, source="/x") | {
        injection.encode(): injection.encode()
    }
    batch = deliveries(
        good,
        entry(injection, {"name": injection}, subject=injection),  # without a version
        {injection.encode(): injection.encode()},
        entry(f"unknown{injection}", subject=injection),
        stream=TOPIC,
    )
    assert Processor(consumer, engine).process(batch) == [APPLIED, DEAD, DEAD, PARKED]
    assert database.one("SELECT id, name, version FROM public.accounts") == (injection, injection, 1)
    assert database.one("SELECT type, key, version FROM public.entity_versions") == (injection, injection, 1)
    assert (
        database.one("SELECT count(*) FROM public.dead_letters WHERE %s::bytea = ANY (fields)", injection.encode()) == 2
    )


def test_failures_do_not_log_payloads(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on("named")
    def handler(event: Envelope, session: Session) -> None:
        session.execute(text("INSERT INTO public.nowhere VALUES (:secret)"), {"secret": event.payload["secret"]})

    assert Processor(consumer, engine).process(deliveries(entry("named", {"secret": "S3cr3t"}))) == [RETRY]
    assert "UndefinedTable" in caplog.text
    assert all("S3cr3t" not in record.getMessage() for record in caplog.records)


@pytest.mark.long
def test_deliveries_deleted_while_pending_are_counted(database: Database, start: Callable[..., Worker]) -> None:
    """Covers the counting, which needs no Redis server."""
    transport, seen = MemoryTransport(), list[Measurement]()
    receipts = [transport.add(TOPIC, entry()) for _ in range(5)]
    transport.open("ledger", [TOPIC])
    transport.read("ledger", "crashed", [TOPIC], 5, 0)
    for receipt in receipts[:2]:
        transport.delete(TOPIC, receipt)
    drain(start(wallet(), transport, observer=seen.append), transport, deliveries=3)
    claims = [m for m in seen if isinstance(m, Claimed)]
    assert [sum(c.deliveries for c in claims), sum(c.missing for c in claims)] == [3, 2]
    assert database.effects == 3


def test_handler_duration_is_measured(database: Database, engine: sqlalchemy.Engine) -> None:
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on("credited")
    def slow(event: Envelope, session: Session) -> None:
        time.sleep(0.05)

    processor = Processor(consumer, engine)
    for number in (2, 1):
        began = time.monotonic()
        assert processor.process(deliveries(*[entry() for _ in range(number)], first=number)) == [APPLIED] * number
        assert 0.05 * number <= processor.handler_seconds <= time.monotonic() - began


def test_aborted_processor_begins_no_transaction(database: Database, engine: sqlalchemy.Engine) -> None:
    processor = Processor(wallet(), engine)
    processor.abort()
    with pytest.raises(DatabaseUnavailable):
        processor.process(deliveries(entry()))
    assert database.processed == {}
