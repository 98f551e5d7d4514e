"""Handler timeouts on a real connection and within batches."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import threading
import time
import uuid
from contextlib import suppress
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Retry
from consumer.processing.containment import timeouts
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.runtime.slots import allocate_slots
from consumer.runtime.threads import WorkerPool
from consumer.settings import ConsumerSettings
from outbox.errors import HandlerTimeout
from outbox.postgres import connections
from tests.consumer.processing.handler_clock import HandlerClock
from tests.consumer.processing.invocation import (
    Account,
    CallHandler,
    Entry,
    Failures,
    balance,
    credit,
    delivery,
    event,
    idle_in_transaction,
)
from tests.consumer.processing.invocation import call as call
from tests.consumer.processing.invocation import engine as engine
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import RelayHarness, drain
from tests.support.waiting import eventually, fault_seconds


def sleeps_in_sql(event: Envelope, session: Session) -> None:
    session.execute(text("SELECT pg_sleep(60)"))


def sleeps_in_raw_sql(event: Envelope, connection: psycopg.Connection[Any]) -> None:
    connection.execute("SELECT pg_sleep(60)")


def spins(event: Envelope, session: Any) -> None:
    while True:
        pass


def spins_in_calls(event: Envelope, session: Any) -> None:
    while True:
        sum(range(1000))


def waits_repeatedly(event: Envelope, session: Any) -> None:
    while True:
        threading.Event().wait(0.01)


def swallows(event: Envelope, session: Session) -> None:
    with suppress(BaseException):
        spins(event, session)


def swallows_sql(event: Envelope, session: Session) -> None:
    for _ in range(3):
        with suppress(Exception), session.begin_nested():
            sleeps_in_sql(event, session)


async def awaits(event: Envelope, session: AsyncSession) -> None:
    await asyncio.sleep(60)


async def spins_async(event: Envelope, session: AsyncSession) -> None:
    while True:
        pass


async def sleeps_in_async_sql(event: Envelope, session: AsyncSession) -> None:
    await session.execute(text("SELECT pg_sleep(60)"))


async def in_a_task(event: Envelope, session: AsyncSession) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(spins_async(event, session))


async def flushes_late(event: Envelope, session: AsyncSession) -> None:
    session.add(Entry(id=1, account="A"))
    await session.execute(text("SELECT pg_sleep(60)"))


SLOW = {
    handler.__name__: handler
    for handler in (
        sleeps_in_sql, spins, spins_in_calls, waits_repeatedly, swallows, swallows_sql, awaits, spins_async,
        sleeps_in_async_sql, in_a_task, flushes_late,
    )
}  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("handler", SLOW.values(), ids=SLOW.keys())
@pytest.mark.usefixtures("late_statement_timeout")
def test_slow_handler_times_out(handler: Any, call: CallHandler, engine: sqlalchemy.Engine) -> None:
    with pytest.raises(HandlerTimeout, match=r"timeout_seconds=0\.1$"):
        call(handler, timeout_seconds=0.1)
    eventually(lambda: idle_in_transaction(engine) == 0)  # the server notices a closed connection with a delay
    call(credit, timeout_seconds=30)
    assert balance(engine) == 1


@pytest.mark.usefixtures("late_statement_timeout")
def test_raw_and_batch_handlers_time_out(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    with pytest.raises(HandlerTimeout):
        call(sleeps_in_raw_sql, raw=True, timeout_seconds=0.1)
    with pytest.raises(HandlerTimeout):
        call(
            lambda events, session: sleeps_in_sql(events[0], session), event(), event(), batch=True, timeout_seconds=0.1
        )
    call(credit)
    assert balance(engine) == 1


@pytest.mark.long
def test_handler_within_its_timeout_succeeds(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    def handler(event: Envelope, session: Session) -> None:
        session.get_one(Account, "A").balance += 1

    for _ in range(10):
        call(handler, timeout_seconds=30)
        call(credit, timeout_seconds=30)
    assert balance(engine) == 20


def test_error_before_the_deadline_propagates(call: CallHandler) -> None:
    def handler(event: Envelope, session: Session) -> None:
        raise LookupError("its own")

    with pytest.raises(LookupError, match="its own"):
        call(handler, timeout_seconds=30)


@pytest.mark.long
def test_a_handler_may_clean_up_when_it_is_interrupted(
    call: CallHandler, clock: HandlerClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.processing.aio.calls._BLOCKING_SECONDS", 60)  # a stall would look like blocking
    cleaned: list[str] = []

    async def handler(event: Envelope, session: AsyncSession) -> None:
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(0.01)
            cleaned.append("async")

    def plain(event: Envelope, session: Session) -> None:
        try:
            clock.start()
            spins(event, session)
        finally:
            time.sleep(0.01)
            cleaned.append("plain")

    for each in (handler, plain):
        with pytest.raises(HandlerTimeout):
            call(each, timeout_seconds=0.05)
    assert cleaned == ["async", "plain"]


@pytest.mark.long
def test_uninterruptible_handler_is_overdue(
    call: CallHandler, clock: HandlerClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "_GRACE_SECONDS", 0.1)
    lock, names = threading.Lock(), list[str]()
    lock.acquire()

    def overdue() -> None:
        names.append(threading.current_thread().name)
        lock.release()

    def handler(event: Envelope, session: Session) -> None:
        clock.start()
        lock.acquire(timeout=60)

    with pytest.raises(HandlerTimeout):
        call(handler, timeout_seconds=0.05, overdue=overdue)
    assert names == ["handler watchdog"]


@pytest.mark.long
@pytest.mark.usefixtures("late_statement_timeout")
def test_interrupted_handler_is_not_overdue(call: CallHandler) -> None:
    notified: list[int] = []
    for handler in (sleeps_in_sql, spins, awaits):
        with pytest.raises(HandlerTimeout):
            call(handler, timeout_seconds=0.05, overdue=lambda: notified.append(1))
    assert notified == []


@pytest.mark.long
def test_forked_process_has_its_own_watchdog_and_loop(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    """Otherwise the child would consume its parent's loop wake-ups and wait for a missing thread."""
    loops: list[asyncio.AbstractEventLoop] = []

    async def handler(event: Envelope, session: AsyncSession) -> None:
        loops.append(asyncio.get_running_loop())
        await credit(event, session)

    call(handler, timeout_seconds=30)
    engine.dispose()
    child = os.fork()
    if child == 0:
        code = 1
        with suppress(BaseException):
            signal.alarm(60)
            try:
                call(awaits, timeout_seconds=0.05)
            except HandlerTimeout:
                call(handler, timeout_seconds=30)
                code = int(loops[0] is loops[1])
        os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    call(handler, timeout_seconds=30)
    assert loops[0] is loops[1]
    assert balance(engine) == 3


@pytest.mark.long
@pytest.mark.parametrize("slow", [spins, awaits, sleeps_in_sql, sleeps_in_async_sql])
@pytest.mark.usefixtures("late_statement_timeout")
def test_timeout_fails_only_its_own_event(slow: Any, engine: sqlalchemy.Engine) -> None:
    consumer = Consumer("kinds", topics=["accounts"])
    consumer.on("credited", order=Order.ANY)(credit)
    consumer.on("slow", order=Order.ANY, timeout_seconds=0.05)(slow)
    processor = Processor(consumer, engine)
    batch = [delivery("credited"), delivery("slow"), delivery("credited")]
    assert processor.process(batch) == [Outcome.APPLIED, Outcome.RETRY, Outcome.APPLIED]
    assert balance(engine) == 2
    assert Failures(engine).waiting == [("HandlerTimeout", 1)]
    assert processor.process(batch) == [Outcome.DUPLICATE] * 3


@pytest.mark.long
def test_interrupted_handlers_leave_no_lost_or_partial_effects(
    database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Timeouts and shutdowns interrupt handlers of every kind in four threads, with network latency.

    Retries complete every event, and five later events are applied normally.
    """
    chance, started, mismatches = random.Random(80), list[uuid.UUID](), list[str]()
    delay, number = fault_seconds(0.01, 0.1), round(fault_seconds(60, 300))
    consumer = Consumer("kinds", topics=["accounts"], retry=Retry(1000, 0.05, 0.05))
    slow: set[str] = set()
    limit = {"order": Order.ANY, "timeout_seconds": 0.5 + 10 * delay}  # ample for a few queries on a busy machine

    def steps(event: Envelope) -> list[str]:
        """Queries and their expected results. The first call of a slow event gets enough to time out."""
        started.append(event.id)
        time.sleep(chance.uniform(0, delay))
        too_many = round(limit["timeout_seconds"] / delay)  # and few enough to end before the process would exit
        is_slow = str(event.id) in slow and started.count(event.id) == 1
        return [f"{event.id} {n}" for n in range(too_many if is_slow else chance.choice((1, 1, 2)))]

    def answered(sent: str, got: object) -> None:
        if got != sent:
            mismatches.append(f"{sent}: {got}")

    @consumer.on("plain", **limit)
    def plain(event: Envelope, session: Session) -> None:
        session.execute(text("INSERT INTO effects VALUES (:id, :payload)"), {"id": event.id, "payload": event.payload})
        for sent in steps(event):
            answered(sent, session.scalar(text("SELECT :sent"), {"sent": sent}))
        session.get_one(Account, event.key, with_for_update=True).balance += event.payload

    @consumer.on("raw", raw=True, **limit)
    def raw(event: Envelope, connection: psycopg.Connection[Any]) -> None:
        connection.execute("UPDATE accounts SET balance = balance + %s WHERE id = %s", (event.payload, event.key))
        for sent in steps(event):
            row = connection.execute("SELECT %s::text", (sent,)).fetchone()
            answered(sent, row and row[0])
        connection.execute("INSERT INTO effects VALUES (%s, %s)", (event.id, event.payload))

    @consumer.on("async", **limit)
    async def asynchronous(event: Envelope, session: AsyncSession) -> None:
        insert = text("INSERT INTO effects VALUES (:id, :payload)")
        await session.execute(insert, {"id": event.id, "payload": event.payload})
        for sent in steps(event):
            async with session.begin_nested():
                answered(sent, await session.scalar(text("SELECT :sent"), {"sent": sent}))
            await asyncio.sleep(0)
        (await session.get_one(Account, event.key, with_for_update=True)).balance += event.payload

    with RelayHarness(database_url, redis_url, prefix) as harness, Proxy(port_of(database_url)) as proxy:
        proxy.delay_seconds = delay
        harness.db.execute("CREATE TABLE accounts (id text PRIMARY KEY, balance integer)")
        harness.db.execute(
            "INSERT INTO accounts SELECT 'k' || i, 0 FROM generate_series(0, 19) i UNION VALUES ('A', 0)"
        )
        harness.db.execute("CREATE TABLE effects (event_id uuid, amount integer)")
        for n in range(number):
            written = harness.write(type=("plain", "raw", "async")[n % 3], payload=1, key=f"k{n % 20}")
            if n % 4 == 0:
                slow.update(written)
        relay = harness.relay()
        drain(relay)
        settings = ConsumerSettings(
            database_url=through(proxy, database_url), redis_url=redis_url, key_prefix=prefix, batch_size=5,  # type: ignore[arg-type]
            block_seconds=0.05, check_seconds=0.05, claim_seconds=10,
        )  # fmt: skip

        def applied() -> int:
            return int(harness.one("SELECT count(*) FROM effects"))

        def sessions(state: str = "%") -> int:
            return int(
                harness.one(
                    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() "
                    "AND application_name LIKE '%%consumer kinds' AND state LIKE %s",
                    state,
                )
            )

        engines, create_engine = list[sqlalchemy.Engine](), connections.engine

        def record_engine(*arguments: Any, **options: Any) -> sqlalchemy.Engine:
            engines.append(create_engine(*arguments, **options))
            return engines[-1]

        def checked_out() -> int:
            return sum(engine.pool.checkedout() for engine in engines)  # type: ignore[attr-defined]  # a QueuePool

        monkeypatch.setattr(connections, "engine", record_engine)
        for last in (number // 3, 2 * number // 3, number):  # interrupt two runs
            worker_pool = WorkerPool(
                [consumer], allocate_slots([consumer.name]), settings.model_copy(update={"concurrency": 4})
            )
            thread = threading.Thread(target=worker_pool.run)
            thread.start()
            try:
                eventually(lambda: applied() >= last, 60)  # noqa: B023
                if last == number:
                    harness.write(5, type="async", payload=50)
                    drain(relay)
                    eventually(lambda: applied() == number + 5)
                    eventually(lambda: not harness.one("SELECT count(*) FROM message_failures"))
                    eventually(lambda: harness.redis.xpending(harness.key(), "kinds")["pending"] == 0)
                    eventually(lambda: not sessions("idle in%") and not checked_out())
            finally:
                worker_pool.stop()
                thread.join(30)
            assert not thread.is_alive()
            assert checked_out() == 0
            eventually(lambda: not sessions())
        assert mismatches == []
        assert len(started) > 1.1 * (number + 5), "many calls must have been interrupted"
        assert harness.one("SELECT balance FROM accounts WHERE id = 'A'") == 250
        assert harness.one("SELECT sum(balance) FROM accounts") == number + 250
        assert set(harness.effects().values()) == {1}
        assert harness.one("SELECT count(*), count(*) FILTER (WHERE outcome = 'applied') FROM processed_messages") == (
            number + 5, number + 5,
        )  # fmt: skip
        assert harness.dead() == 0
