"""Savepoints in an async handler whose tasks share the session."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession

from consumer import Envelope
from outbox.errors import HandlerMisuse
from tests.consumer.processing.aio.test_shared_loop import engine as engine
from tests.consumer.processing.invocation import Account, CallHandler, Entry, balance, credit
from tests.consumer.processing.invocation import call as call


def overlapping(write: str, end: str) -> Callable[[Envelope, AsyncSession], Awaitable[None]]:
    """Return a handler in which one task writes while another is waiting inside a savepoint."""

    async def handler(event: Envelope, session: AsyncSession) -> None:
        account = await session.get_one(Account, "A")
        opened, written = asyncio.Event(), asyncio.Event()

        async def with_savepoint() -> None:
            with suppress(LookupError, IntegrityError):
                async with session.begin_nested():
                    opened.set()
                    await written.wait()
                    if end == "exception":
                        raise LookupError
                    if end == "failed flush":
                        session.add_all([Entry(id=7, account="A"), Entry(id=7, account="A")])

        async def writer() -> None:
            await opened.wait()
            if write == "statement":
                await credit(event, session)
            elif write == "add":
                session.add(Entry(id=1, account="A"))
            elif write == "attribute":
                account.balance += 1
            written.set()

        await asyncio.gather(with_savepoint(), writer())

    return handler


@pytest.mark.parametrize("end", ["exception", "failed flush"])
@pytest.mark.parametrize("write", ["statement", "add", "attribute"])
def test_rollback_of_another_tasks_write_fails_the_event(write: str, end: str, call: CallHandler) -> None:
    with pytest.raises(HandlerMisuse, match="savepoint"):
        call(overlapping(write, end))


@pytest.mark.parametrize(
    ("write", "end", "expected"), [("statement", "commit", 1), ("attribute", "commit", 1), ("nothing", "exception", 0)]
)
def test_overlap_that_loses_nothing_is_allowed(
    write: str, end: str, expected: int, call: CallHandler, engine: sqlalchemy.Engine
) -> None:
    call(overlapping(write, end))
    assert balance(engine) == expected


def test_tasks_started_inside_a_savepoint_roll_back_with_it(call: CallHandler, engine: sqlalchemy.Engine) -> None:
    async def handler(event: Envelope, session: AsyncSession) -> None:
        with suppress(LookupError):
            async with session.begin_nested():
                await asyncio.gather(credit(event, session), asyncio.wait_for(credit(event, session), 60))
                raise LookupError
        await credit(event, session)

    call(handler)
    assert balance(engine) == 1


def test_tasks_may_roll_back_savepoints_that_only_await_the_session(
    call: CallHandler, engine: sqlalchemy.Engine
) -> None:
    async def handler(event: Envelope, session: AsyncSession) -> None:
        async def insert_once() -> None:
            with suppress(IntegrityError):
                async with session.begin_nested():
                    await session.execute(text("INSERT INTO accounts VALUES ('B', 0)"))
            await credit(event, session)

        await asyncio.gather(*(insert_once() for _ in range(5)))

    call(handler)
    assert balance(engine) == 5


def test_rollback_of_an_earlier_tasks_write_fails_the_event(call: CallHandler) -> None:
    async def handler(event: Envelope, session: AsyncSession) -> None:
        task = asyncio.ensure_future(credit(event, session))
        with suppress(LookupError):
            async with session.begin_nested():
                await task
                raise LookupError

    with pytest.raises(HandlerMisuse, match="savepoint"):
        call(handler)
