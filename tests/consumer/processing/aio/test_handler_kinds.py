"""Async handlers, called in a transaction on a real connection."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import threading
import uuid
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_object_session
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, first_time_async
from consumer.processing.aio.event_loop import handler_loop
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from outbox import Event, record_async
from outbox.errors import HandlerMisuse, SettingsError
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


def test_pending_changes_are_flushed_and_committed(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    call(credit, event(5))
    call(credit, event(6))
    assert balance(engine) == 11


@pytest.mark.long
def test_database_error_is_attributed_to_its_event(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    async def handler(event: Envelope, session: AsyncSession) -> None:
        session.add(Entry(id=1, account="unknown"))

    with pytest.raises(IntegrityError):
        call(handler)
    assert idle_in_transaction(engine) == 0


@pytest.mark.long
def test_async_batch_handler(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    async def handler(events: list[Envelope[int]], session: AsyncSession) -> None:
        for each in events:
            await credit(each, session)

    call(handler, *(event(n) for n in range(5)), batch=True)
    assert balance(engine) == 10


@pytest.mark.long
def test_async_session_operations(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    seen: list[Any] = []

    async def handler(event: Envelope, session: AsyncSession) -> None:
        session.add_all([Entry(id=n, account="A") for n in range(1, 4)])
        await session.flush()
        seen.append((await session.execute(text("SELECT count(*) FROM entries"))).scalar_one())
        seen.append(await session.scalar(text("SELECT 7")))
        seen.append((await session.scalars(select(Entry.id).order_by(Entry.id))).all())
        account = await session.get(Account, "A")
        assert account is not None
        seen.append([entry.id for entry in await account.awaitable_attrs.entries])
        assert async_object_session(account) is session
        try:
            async with session.begin_nested():
                await session.execute(text("INSERT INTO entries VALUES (1, 'A')"))
        except IntegrityError:
            seen.append("refused")
        async with session.begin_nested():
            account.balance = 9
        await session.refresh(account)
        seen.append(account.balance)
        seen.append(await session.run_sync(lambda sync: sync.connection().execute(text("SELECT 8")).scalar_one()))
        seen.append([row.id async for row in await session.stream(select(Entry.id).order_by(Entry.id))])
        seen.append([row async for row in await session.stream_scalars(select(Entry.id).order_by(Entry.id))])
        await session.delete(await session.get_one(Entry, 3))
        seen.append(await session.merge(Entry(id=2, account="A")) in session)

    call(handler)
    assert seen == [3, 7, [1, 2, 3], [1, 2, 3], "refused", 9, 8, [1, 2, 3], [1, 2, 3], True]
    with Session(engine) as session:
        assert session.scalars(select(Entry.id).order_by(Entry.id)).all() == [1, 2]
        assert session.get_one(Account, "A").balance == 9


def test_events_and_keys_are_recorded_in_the_handler_transaction(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    fails = True

    async def handler(event: Envelope, session: AsyncSession) -> None:
        await record_async(session, Event(topic="mails", type="receipt.wanted", payload={}))
        assert await first_time_async(session, "webhooks", "evt_1")
        if fails:
            raise LookupError

    with pytest.raises(LookupError):
        call(handler)
    fails = False
    call(handler)
    with engine.connect() as connection:
        assert connection.execute(text("SELECT count(*) FROM outbox")).scalar_one() == 1


def test_handler_may_use_awaited_tasks_and_timeouts(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    async def handler(event: Envelope, session: AsyncSession) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(3):
                group.create_task(asyncio.sleep(0.01))
        with suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await asyncio.sleep(60)
        await credit(event, session)

    call(handler)
    assert balance(engine) == 1


@pytest.mark.long
def test_partly_consumed_generators_are_allowed(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    closed: list[int] = []

    async def numbers() -> AsyncIterator[int]:
        try:
            for number in range(10):
                yield number
        finally:
            closed.append(1)

    async def handler(event: Envelope, session: AsyncSession) -> None:
        async for _ in numbers():
            break
        gc.collect()

    call(handler)
    assert closed == [1]


def test_handler_runs_in_a_copy_of_the_thread_context(call: CallHandler) -> None:
    variable: contextvars.ContextVar[str] = contextvars.ContextVar("variable", default="none")
    seen: list[str] = []

    async def handler(event: Envelope, session: AsyncSession) -> None:
        seen.append(variable.get())
        variable.set("the handler's")

    variable.set("the thread's")
    call(handler)
    call(handler)
    assert seen == ["the thread's"] * 2
    assert variable.get() == "the thread's"


def test_threads_share_the_process_loop(call: CallHandler) -> None:
    loops: list[asyncio.AbstractEventLoop] = []

    async def handler(event: Envelope, session: AsyncSession) -> None:
        loops.append(asyncio.get_running_loop())

    call(handler)
    other = threading.Thread(target=call, args=(handler,))
    other.start()
    other.join(30)
    assert loops == [handler_loop()] * 2


def test_running_event_loop_does_not_count_against_events(engine: sqlalchemy.Engine) -> None:
    consumer = Consumer("kinds", topics=["accounts"])
    consumer.on("credited")(credit)
    processor = Processor(consumer, engine)

    async def run() -> list[Outcome | None]:
        with pytest.raises(SettingsError, match=r"await asyncio.to_thread\(worker.run\)"):
            processor.process([delivery("credited")])
        return await asyncio.to_thread(processor.process, [delivery("credited")])

    assert asyncio.run(run()) == [Outcome.APPLIED]
    assert balance(engine) == 1
    assert Failures(engine).waiting == []


@pytest.mark.parametrize("method", ["rollback", "reset", "invalidate"])
def test_async_session_discards_its_work(method: str, call: CallHandler, engine: sqlalchemy.Engine) -> None:
    async def handler(event: Envelope, session: AsyncSession) -> None:
        await credit(event, session)
        await session.commit()
        await credit(event, session)
        await session.flush()
        await getattr(session, method)()
        await credit(event, session)

    call(handler)
    assert balance(engine) == 2


def test_async_commit_is_deferred_until_the_handler_returns(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    async def handler(event: Envelope, session: AsyncSession) -> None:
        await credit(event, session)
        await session.commit()
        if event.payload == 5:
            raise LookupError

    with pytest.raises(LookupError):
        call(handler, event(5))
    call(handler, event(1))
    assert balance(engine) == 1


def test_leftover_tasks_are_cancelled(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    ended: list[str] = []

    async def background(session: AsyncSession) -> None:
        try:
            await asyncio.sleep(60)
        finally:
            ended.append("cancelled")
            await session.execute(text("SELECT 1"))
            await asyncio.sleep(0.01)
            ended.append("ended")

    async def handler(event: Envelope, session: AsyncSession) -> None:
        await credit(event, session)
        asyncio.get_running_loop().left = asyncio.create_task(background(session))  # type: ignore[attr-defined]
        await asyncio.sleep(0)

    with pytest.raises(HandlerMisuse, match="left 1 of its tasks running"):
        call(handler)
    assert ended == ["cancelled", "ended"]
    assert balance(engine) == 0
    call(credit)
    assert balance(engine) == 1


def test_handler_error_takes_precedence(call: CallHandler) -> None:
    async def handler(event: Envelope, session: AsyncSession) -> None:
        asyncio.get_running_loop().left = asyncio.create_task(asyncio.sleep(60))  # type: ignore[attr-defined]
        raise LookupError("its own")

    with pytest.raises(LookupError, match="its own"):
        call(handler)


@pytest.mark.parametrize("error", [asyncio.CancelledError, SystemExit, GeneratorExit])
def test_any_exception_fails_the_event(
    error: type[BaseException], call: CallHandler, engine: sqlalchemy.Engine
) -> None:
    async def handler(event: Envelope, session: AsyncSession) -> None:
        await credit(event, session)
        raise error

    with pytest.raises(HandlerMisuse, match=f"raised .*{error.__name__}"):
        call(handler)
    assert balance(engine) == 0
    call(credit)
    assert balance(engine) == 1


def test_psycopg_rollback_exception_fails_the_event(engine: sqlalchemy.Engine) -> None:
    consumer = Consumer("kinds", topics=["accounts"])

    @consumer.on("credited")
    async def handler(event: Envelope, session: AsyncSession) -> None:
        await credit(event, session)
        await session.flush()
        raise psycopg.Rollback

    assert Processor(consumer, engine).process([delivery("credited")]) == [Outcome.RETRY]
    assert (balance(engine), Failures(engine).waiting) == (0, [("Rollback", 1)])


def test_caught_database_error_is_reported(call: CallHandler) -> None:
    async def handler(event: Envelope, session: AsyncSession) -> None:
        await session.execute(text("UPDATE accounts SET balance = 1"))
        with suppress(IntegrityError):
            await session.execute(text("INSERT INTO accounts VALUES ('A', 0)"))

    with pytest.raises(HandlerMisuse, match="savepoint"):
        call(handler)


def add_taken(event: Envelope, session: Session) -> None:
    session.add(Account(id="A"))


async def add_taken_too(event: Envelope, session: AsyncSession) -> None:
    session.add(Account(id="A"))


def swallow_flush_error(event: Envelope, session: Session) -> None:
    session.add(Account(id="A"))
    with suppress(IntegrityError):
        session.flush()


async def swallow_it_too(event: Envelope, session: AsyncSession) -> None:
    session.add(Account(id="A"))
    with suppress(IntegrityError):
        await session.flush()


@pytest.mark.parametrize(
    ("handler", "expected_text"),
    [
        (add_taken, "UniqueViolation"), (add_taken_too, "UniqueViolation"),
        (swallow_flush_error, "PendingRollbackError"), (swallow_it_too, "PendingRollbackError"),
    ],
)  # fmt: skip
def test_flush_error_fails_only_its_own_event(handler: Any, expected_text: str, engine: sqlalchemy.Engine) -> None:
    runs: list[uuid.UUID] = []

    def credit_plainly(event: Envelope, session: Session) -> None:
        runs.append(event.id)
        session.get_one(Account, "A").balance += 1

    consumer = Consumer("kinds", topics=["accounts"])
    consumer.on("credited")(credit_plainly)
    consumer.on("failing")(handler)
    outcomes = Processor(consumer, engine).process([delivery("credited"), delivery("failing"), delivery("credited")])
    assert outcomes == [Outcome.APPLIED, Outcome.RETRY, Outcome.APPLIED]
    assert balance(engine) == 2
    assert len(runs) == 2
    with engine.connect() as connection:
        found = connection.execute(text("SELECT error_class, error, attempts FROM message_failures")).one()
    assert found.error_class == expected_text
    assert found.attempts == 1
