"""Rows locked by a frozen process do not stall a consumer."""

from __future__ import annotations

import logging
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import text

from consumer import Consumer, Envelope, Order
from consumer.ledger import Connection, DeadLetter, Entity, Ledger
from consumer.ledger.processed import ProcessedMessages
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.postgres import connections
from tests.support import loop_clock
from tests.support.failing_handlers import bad, errors, three
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually
from tests.support.wallet import TOPIC, Database, deliveries, entry, rename, wallet

APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome


@contextmanager
def frozen(url: str) -> Iterator[tuple[Ledger, Connection]]:
    """Yield another worker's ledger and a connection whose transaction stays open."""
    with psycopg.connect(url) as connection:
        yield Ledger("ledger"), connection


@pytest.fixture
def start(start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch) -> Callable[..., Worker]:
    """Create workers with long claims and a short lock timeout."""
    monkeypatch.setattr("consumer.worker.connections._LOCK_WAIT_SECONDS", 0.05)
    return partial(start, claim_seconds=3600)


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_rows_locked_by_a_frozen_process_do_not_block_other_events(
    end: str, database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    batch = three("credited")
    processor = Processor(wallet(), engine, lock_wait_seconds=0.1)
    with frozen(database.url) as (ledger, connection):
        ledger.processed.insert(connection, [uuid.UUID(batch[1].fields[b"id"].decode())])
        assert processor.process(batch) == [APPLIED, LOCKED, APPLIED]
        assert processor.process(deliveries(entry(), first=9)) == [APPLIED]
        assert processor.process(batch[1:2]) == [LOCKED]
        getattr(connection, end)()
    assert processor.process(batch[1:2]) == [DUPLICATE if end == "commit" else APPLIED]
    assert database.effects == (3 if end == "commit" else 4)
    assert [r.action for r in caplog.records if r.levelno >= logging.WARNING] == ["ledger_held"]  # type: ignore[attr-defined]


@pytest.mark.parametrize("new", [True, False], ids=["a new key", "a known key"])
def test_locked_version_does_not_block_other_keys(
    new: bool, database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    processor = Processor(wallet(), engine, lock_wait_seconds=0.1)
    if not new:
        assert processor.process(deliveries(entry("renamed", {"name": "first"}, version=1))) == [APPLIED]
    batch = deliveries(
        entry(),
        entry("renamed", {"name": "second"}, version=2),
        entry("renamed", {"name": "other"}, version=1, subject="B"),
    )
    with frozen(database.url) as (ledger, connection):
        ledger.versions.lock(connection, [Entity(TOPIC, "renamed", "A")])
        assert processor.process(batch) == [APPLIED, LOCKED, APPLIED]
    assert processor.process(batch) == [DUPLICATE, APPLIED, DUPLICATE]
    assert errors(caplog) == []


def test_locked_dead_letter_does_not_block_other_events(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    batch = deliveries(entry(), entry(data=b"{"), entry())
    processor = Processor(wallet(), engine, lock_wait_seconds=0.1)
    with frozen(database.url) as (ledger, connection):
        ledger.dead_letters.insert(connection, [DeadLetter(batch[1], None, "undecodable", "", 1)])
        assert processor.process(batch) == [APPLIED, LOCKED, APPLIED]
    assert errors(caplog) == []
    assert processor.process(batch) == [DUPLICATE, DEAD, DUPLICATE]


def test_cancelled_lock_wait_does_not_block_other_events(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    """A role's statement_timeout raises the same error, but on a busy machine it also cancels other statements."""
    batch = three("credited")
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE %s = ANY (pg_blocking_pids(pid))"
    with ThreadPoolExecutor(1) as pool, frozen(database.url) as (ledger, connection):
        ledger.processed.insert(connection, [uuid.UUID(batch[1].fields[b"id"].decode())])
        outcomes = pool.submit(Processor(wallet(), engine, lock_wait_seconds=3600).process, batch)

        def cancel_until_done():  # a wait that shares the previous commit's round trip is repeated on its own
            database.connection.execute(cancel, [connection.info.backend_pid])
            return outcomes.done()

        eventually(cancel_until_done)
        assert outcomes.result(60) == [APPLIED, LOCKED, APPLIED]
    assert errors(caplog) == []


@pytest.fixture
def lock_timeouts(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The lock timeout of each single-event claim, in seconds."""
    insert_one, timeouts = ProcessedMessages.insert_one, list[float]()

    def recording_claim(*arguments: Any) -> Any:
        timeouts.append(arguments[-1])
        return insert_one(*arguments)

    monkeypatch.setattr(ProcessedMessages, "insert_one", recording_claim)
    return timeouts


def test_many_locked_rows_do_not_each_cost_the_full_lock_timeout(
    database: Database, engine: sqlalchemy.Engine, lock_timeouts: list[float]
) -> None:
    batch = deliveries(*(entry() for _ in range(20)))
    processor = Processor(wallet(), engine, lock_wait_seconds=0.1)
    with frozen(database.url) as (ledger, connection):
        ledger.processed.insert(connection, [uuid.UUID(delivery.fields[b"id"].decode()) for delivery in batch[:19]])
        assert processor.process(batch) == [LOCKED] * 19 + [APPLIED]
    assert 0 < sum(lock_timeouts) / len(lock_timeouts) < 0.03


def test_lock_timeout_halves_while_a_row_stays_locked(
    database: Database, engine: sqlalchemy.Engine, lock_timeouts: list[float]
) -> None:
    batch = deliveries(entry())
    processor = Processor(wallet(), engine, lock_wait_seconds=0.08)
    with frozen(database.url) as (ledger, connection):
        ledger.processed.insert(connection, [uuid.UUID(batch[0].fields[b"id"].decode())])
        for _ in range(3):
            assert processor.process(batch) == [LOCKED]
    assert lock_timeouts == [0.08, 0.04, 0.02]


def test_locked_parked_version_does_not_block_its_predecessor(database: Database, engine: sqlalchemy.Engine) -> None:
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("renamed", order=Order.NEXT)(rename)
    processor = Processor(consumer, engine, lock_wait_seconds=3600)
    first, second, third = (entry("renamed", {"name": f"{n}"}, version=n) for n in (1, 2, 3))
    assert processor.process(deliveries(second, third)) == [PARKED, PARKED]
    database.let_go()
    leased, _ = processor.gateway.lease(60, 1)
    with frozen(database.url) as (ledger, connection):
        ledger.retries.lock(connection, leased)
        assert processor.process(deliveries(first, first=9)) == [APPLIED]
    assert processor.process(leased) == [APPLIED]
    assert processor.process(processor.gateway.lease(60, 10)[0]) == [APPLIED]
    assert database.waiting == {}


def test_release_does_not_wait_for_locked_rows(database: Database, engine: sqlalchemy.Engine) -> None:
    processor = Processor(wallet(), engine, lock_wait_seconds=3600)
    assert processor.process(deliveries(entry("unknown"), entry("unknown"))) == [PARKED, PARKED]
    database.let_go()
    leased, _ = processor.gateway.lease(60, 10)
    with frozen(database.url) as (ledger, connection):
        ledger.retries.lock(connection, leased[:1])
        processor.gateway.release(leased)
    assert [row.id for row in processor.gateway.lease(60, 10)[0]] == [leased[1].id]


def test_claim_waits_for_a_concurrent_commit(database: Database, engine: sqlalchemy.Engine) -> None:
    batch = deliveries(entry(), entry())
    processor = Processor(wallet(), engine, lock_wait_seconds=3600)
    with frozen(database.url) as (ledger, connection):
        ledger.processed.insert(connection, [uuid.UUID(batch[0].fields[b"id"].decode())])
        pid = connection.info.backend_pid
        wait = "SELECT count(*) FROM pg_stat_activity WHERE %s = ANY (pg_blocking_pids(pid))"

        def commits_when_waited_for() -> None:
            eventually(lambda: database.one(wait, pid))
            connection.commit()

        thread = threading.Thread(target=commits_when_waited_for)
        thread.start()
        assert processor.process(batch) == [DUPLICATE, APPLIED]
        thread.join()


@pytest.mark.parametrize("lock_timeout", ["0", "7s"])
@pytest.mark.parametrize("order", list(Order))
def test_handlers_keep_their_own_lock_timeout(lock_timeout: str, order: Order, database: Database) -> None:
    seen: list[str] = []

    def handler(event: Envelope, session: Any) -> None:
        seen.append(session.execute(text("SHOW lock_timeout")).scalar())

    engine = connections.engine(f"{database.url}?options=-c%20lock_timeout%3D{lock_timeout}", "handlers")
    batch = deliveries(entry("bad", version=1), entry("bad", version=2), entry(data=b"{"))
    processor = Processor(bad(handler, order=order), engine)
    assert processor.process(batch) == [APPLIED, APPLIED, DEAD]
    assert processor.process(deliveries(entry("bad", version=3))) == [APPLIED], "its version has a row already"
    assert seen == [lock_timeout] * 3
    engine.dispose()


@pytest.mark.long
def test_ledger_lock_timeout_never_applies_to_handlers(database: Database) -> None:
    """The timeout is restored for any join order, which the genetic optimizer varies, even if no row is new."""
    ledger, ids, entities = Ledger("ledger"), [uuid7()], [Entity(TOPIC, "renamed", "A")]
    for seed in range(10):
        with psycopg.connect(database.url, options=f"-c geqo_threshold=2 -c geqo_seed={seed / 10}") as connection:
            connection.execute("SET lock_timeout = '7s'")
            for fresh in (1, 0):
                assert len(ledger.processed.insert(connection, ids)) == fresh
                assert connection.execute("SHOW lock_timeout").fetchone() == ("7s",), (seed, fresh)
                assert len(ledger.versions.lock(connection, entities)) == 1
                assert connection.execute("SHOW lock_timeout").fetchone() == ("7s",), (seed, fresh)
            connection.rollback()


@pytest.mark.long
def test_parked_and_locked_deliveries_do_not_become_suspects(database: Database, start: Callable[..., Worker]) -> None:
    transport = MemoryTransport()
    held = entry()
    transport.add(TOPIC, entry("unknown"))
    transport.add(TOPIC, held)
    worker = start(wallet(), transport, claim_seconds=0.05)
    with frozen(database.url) as (ledger, connection):
        ledger.processed.insert(connection, [uuid.UUID(held[b"id"].decode())])
        for _ in range(6):
            eventually(lambda: worker.run_once()[LOCKED])
    counts = [each.deliveries for each in transport.pending_entries("ledger", {TOPIC: 10})[TOPIC]]
    assert counts == [1]
    assert database.waiting == {"no_handler": 1}


@pytest.mark.long
def test_locked_deliveries_do_not_cause_a_busy_loop(database: Database, start: Callable[..., Worker]) -> None:
    transport = MemoryTransport()
    held = entry()
    transport.add(TOPIC, held)
    worker = start(wallet(), transport)
    with frozen(database.url) as (ledger, connection):
        ledger.processed.insert(connection, [uuid.UUID(held[b"id"].decode())])
        assert worker.run_once() == {LOCKED: 1}
        assert [worker.run_once() for _ in range(10)] == [{}] * 10
        transport.add(TOPIC, entry())
        assert worker.run_once() == {APPLIED: 1}


@pytest.mark.long
def test_locked_retries_do_not_cause_a_busy_loop(database: Database, start: Callable[..., Worker]) -> None:
    transport = MemoryTransport()
    consumer = wallet()
    worker = start(consumer, transport, check_seconds=60, block_seconds=0.001)
    transport.add(TOPIC, entry("renamed at last", {"name": "new"}, version=1))
    assert worker.run_once() == {PARKED: 1}
    consumer.on("renamed at last", order=Order.LATEST)(rename)
    with frozen(database.url) as (ledger, connection):
        ledger.versions.lock(connection, [Entity(TOPIC, "renamed at last", "A")])
        database.let_go()
        loop_clock.advance(60)
        eventually(lambda: worker.run_once() == {LOCKED: 1})
        assert [worker.run_once() for _ in range(10)] == [{}] * 10
    loop_clock.advance(60)
    eventually(lambda: worker.run_once() == {APPLIED: 1})
