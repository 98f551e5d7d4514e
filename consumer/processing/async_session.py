"""Run ``async def`` handlers: one event loop per thread, and an AsyncSession in the consumer's transaction.

The AsyncSession uses the transaction's blocking connection, so the loop pauses during each statement. No other handler
is delayed, because the loop runs one at a time.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache
from typing import Any, NoReturn

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from consumer.processing.sessions import most_derived
from outbox.errors import HandlerMisuse

#: Time allowed for a handler's leftover tasks to finish once they are cancelled.
_CANCEL_SECONDS = 5.0


class AsyncHandlerSession(AsyncSession):
    """An AsyncSession over a handler's Session."""

    async def execute(self, *arguments: Any, **options: Any) -> Any:
        """Execute a statement. The inherited method requires an async driver's cursor."""
        return await self.run_sync(lambda session: session.execute(*arguments, **options))

    async def exec(self, *arguments: Any, **options: Any) -> Any:
        """SQLModel's counterpart of `execute`."""
        return await self.run_sync(lambda session: session.exec(*arguments, **options))  # type: ignore[attr-defined]  # SQLModel only

    async def connection(self, *_: object, **__: object) -> NoReturn:
        raise HandlerMisuse(
            "an async handler's session has no AsyncConnection: execute with the session itself, or get the Connection "
            "with session.run_sync(lambda session: session.connection())"
        )


def async_session(classes: tuple[type, ...], session: Session) -> Any:
    """Wrap `session` in an AsyncSession that derives from `classes`."""
    return _async_class(classes)(sync_session_class=lambda **_: session)


@cache
def _async_class(classes: tuple[type, ...]) -> type:
    return type("AsyncHandlerSession", most_derived(AsyncHandlerSession, *classes), {})


class HandlerLoop:
    """This thread's event loop, created on first use."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._process = 0

    def task(self, call: Callable[[], Awaitable[object]]) -> asyncio.Task[object]:
        """Create the task for one handler call, to be passed to `run`."""
        if self._loop is None or self._process != os.getpid():  # a forked child must not share its parent's selector
            self._loop, self._process = asyncio.new_event_loop(), os.getpid()
        return self._loop.create_task(_without_leftovers(call), context=contextvars.copy_context())

    def run(self, task: asyncio.Task[object]) -> object:
        """Run the task to completion and return its result."""
        loop = task.get_loop()
        try:
            return loop.run_until_complete(task)
        finally:
            if asyncio.all_tasks(loop):  # they would resume during the next event's transaction
                self.close()

    def run_hook(self, hook: Callable[[], object], timeout_seconds: float | None) -> None:
        """Call a synchronous hook on the loop, and wait for the tasks that it starts."""

        async def call() -> None:
            hook()
            async with asyncio.timeout(timeout_seconds):
                await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

        self.run(self.task(call))

    def close(self) -> None:
        """Close the loop, abandoning any unfinished tasks."""
        if self._loop is not None:
            self._loop.close()
            self._loop = None


def cancel(task: asyncio.Task[object]) -> None:
    """Cancel a task from another thread."""
    with suppress(RuntimeError):  # its loop is closed
        task.get_loop().call_soon_threadsafe(task.cancel)


async def _without_leftovers(call: Callable[[], Awaitable[object]]) -> object:
    try:
        result = await call()
    finally:
        for _ in range(2):  # asyncio closes abandoned generators in tasks: one iteration creates them, one runs them
            await asyncio.sleep(0)
        left = asyncio.all_tasks() - {asyncio.current_task()}
        for task in left:
            task.cancel()
        if left:
            await asyncio.wait(left, timeout=_CANCEL_SECONDS)
        for task in left:
            if task.done() and not task.cancelled():
                task.exception()  # retrieved, so that asyncio does not log it
    if left:
        raise HandlerMisuse(
            f"the handler has left {len(left)} of its tasks running, which were cancelled: "
            "await them, or use a TaskGroup"
        )
    return result
