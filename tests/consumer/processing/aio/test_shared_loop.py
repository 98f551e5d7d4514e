"""Async handlers in several worker threads, each with its own transaction, on one event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import select, text
from sqlalchemy.ext.asyncio import AsyncSession

from consumer import Consumer, Envelope
from consumer.processing.aio.event_loop import run_on_loop
from consumer.processing.containment import timeouts
from consumer.testing import Rehearsal
from outbox import Event
from outbox.errors import HandlerMisuse, HandlerTimeout
from outbox.postgres import connections
from tests.consumer.processing.invocation import Account, Base, CallHandler, balance, credit
from tests.consumer.processing.invocation import call as call
from tests.support.waiting import eventually

Start = Callable[..., Future[None]]


@pytest.fixture
def engine(database_url: str) -> Iterator[sqlalchemy.Engine]:
    made = connections.engine(database_url, "kinds", pool_size=4)
    Base.metadata.create_all(made)
    with made.begin() as connection:
        connection.execute(text("INSERT INTO accounts VALUES ('A', 0)"))
    yield made
    made.dispose()


@pytest.fixture
def start(call: CallHandler) -> Iterator[Start]:
    """Calls a handler in another thread."""
    with ThreadPoolExecutor(4) as pool:
        yield lambda handler, **options: pool.submit(call, handler, **options)


def is_waiting_for_lock(engine: sqlalchemy.Engine) -> bool:
    with engine.connect() as connection:
        query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        return bool(connection.scalar(text(query)))


LOCK = select(Account).with_for_update()
Statement = Callable[[AsyncSession, Account], Awaitable[object]]


async def stream(session: AsyncSession, account: Account) -> None:
    assert [row async for row in await session.stream_scalars(LOCK)]


async def savepoint(session: AsyncSession, account: Account) -> None:
    async with session.begin_nested():
        account.balance = 7


#: Each waits for the row lock, either itself or through the autoflush of a change to the account.
ENTRY_POINTS: dict[str, Statement] = {
    "execute": lambda session, _: session.execute(LOCK),
    "scalar": lambda session, _: session.scalar(LOCK),
    "scalars": lambda session, _: session.scalars(LOCK),
    "get": lambda session, _: session.get(Account, "A", with_for_update=True),
    "refresh": lambda session, account: session.refresh(account, with_for_update=True),
    "merge": lambda session, _: session.merge(Account(id="B")),
    "delete": lambda session, account: session.delete(account),
    "flush": lambda session, _: session.flush(),
    "commit": lambda session, _: session.commit(),
    "run_sync": lambda session, _: session.run_sync(lambda sync: sync.connection().execute(LOCK)),
    "awaitable_attrs": lambda _, account: account.awaitable_attrs.entries,
    **{function.__name__: function for function in (stream, savepoint)},
}


@pytest.mark.long
@pytest.mark.parametrize("statement", ENTRY_POINTS.values(), ids=ENTRY_POINTS.keys())
def test_waiting_for_a_row_lock_does_not_block_its_holder(
    statement: Statement, start: Start, engine: sqlalchemy.Engine
) -> None:
    locked = threading.Event()

    async def holder(event: Envelope, session: AsyncSession) -> None:
        await session.execute(LOCK)
        locked.set()
        await asyncio.to_thread(eventually, lambda: is_waiting_for_lock(engine))

    async def waiter(event: Envelope, session: AsyncSession) -> None:
        account = await session.get_one(Account, "A")
        account.balance = 5
        await statement(session, account)

    first = start(holder, timeout_seconds=30)
    assert locked.wait(30)
    second = start(waiter, timeout_seconds=30)
    assert (first.result(), second.result()) == (None, None)


@pytest.mark.parametrize("how", ["timeout", "wait_for"])
def test_cancellation_cancels_the_statement(how: str, call: CallHandler, engine: sqlalchemy.Engine) -> None:
    async def sleep(session: AsyncSession) -> None:
        if how == "wait_for":
            await asyncio.wait_for(session.execute(text("SELECT pg_sleep(600)")), 0.05)
        async with asyncio.timeout(0.05):
            await session.execute(text("SELECT pg_sleep(600)"))

    async def handler(event: Envelope, session: AsyncSession) -> None:
        with pytest.raises(TimeoutError):
            await session.execute(text("SELECT 1"))  # sends SAVEPOINT, which must not be cancelled
            await sleep(session)
        await session.rollback()
        await credit(event, session)

    call(handler, timeout_seconds=60)
    assert balance(engine) == 1


@pytest.mark.long
def test_timeout_and_leftovers_do_not_affect_other_handlers(
    start: Start, call: CallHandler, engine: sqlalchemy.Engine
) -> None:
    started, proceed = threading.Event(), threading.Event()

    async def patient(event: Envelope, session: AsyncSession) -> None:
        task = asyncio.create_task(asyncio.to_thread(proceed.wait, 60))
        started.set()
        await task
        await credit(event, session)

    async def spin(event: Envelope, session: AsyncSession) -> None:
        while True:
            pass

    async def leave_statement(event: Envelope, session: AsyncSession) -> None:
        asyncio.create_task(session.execute(text("SELECT pg_sleep(600)")))  # noqa: RUF006 - the fault under test

    other = start(patient)
    assert started.wait(30)
    with pytest.raises(HandlerTimeout):
        call(spin, timeout_seconds=0.02)
    with pytest.raises(HandlerMisuse, match=r"left [12] of its tasks"):  # psycopg 3.2.3 waits in a task of its own
        call(leave_statement)
    proceed.set()
    other.result()
    assert balance(engine) == 1


LIBRARY = """
import asyncio

async def run(callback):
    await callback()

def start(callback):
    return asyncio.create_task(run(callback))
"""


def start_in_library(callback: Callable[[], Any]) -> asyncio.Task[Any]:
    """Await a callback in a task of a client library."""
    library: dict[str, Any] = {"__name__": "httpx.client"}
    exec(compile(LIBRARY, "/lib/site-packages/httpx/client.py", "exec"), library)  # noqa: S102 - a constant
    return library["start"](callback)


@pytest.mark.long
def test_handler_that_blocks_the_loop_is_overdue(call: CallHandler, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "_GRACE_SECONDS", 0.1)
    lock = threading.Lock()
    lock.acquire()

    async def handler(event: Envelope, session: AsyncSession) -> None:
        lock.acquire(timeout=600)

    with pytest.raises(HandlerTimeout):
        call(handler, timeout_seconds=0.05, overdue=lock.release)
    assert run_on_loop(asyncio.sleep(0, "running")) == "running"


def test_library_task_continues_between_rehearsals() -> None:
    """A rehearsal on SQLite runs the loop in the test's thread, so the task changes threads."""
    app, tasks, ticks = Consumer("kinds", topics=["t"]), list[asyncio.Task[Any]](), list[int]()

    async def background() -> None:
        while True:
            await asyncio.sleep(0.001)
            ticks.append(threading.get_ident())

    @app.on("e")
    async def handler(event: Envelope, session: object) -> None:
        tasks.append(start_in_library(background))

    Rehearsal(app).deliver(Event(topic="t", type="e", payload=1))
    eventually(lambda: tasks[0].done() or set(ticks) - {threading.get_ident()})
    assert not tasks[0].done()
    tasks[0].get_loop().call_soon_threadsafe(tasks[0].cancel)
