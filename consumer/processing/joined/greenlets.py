"""Run synchronous code that uses an async engine, in SQLAlchemy's greenlets on the event loop."""

from __future__ import annotations

import asyncio
import contextvars
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from typing import Any, TypeVar

import sqlalchemy

from consumer.processing.event_loop import handler_loop, is_on_loop, run_on_loop

_T = TypeVar("_T")

#: Time after which `repeat_on_loop` returns to its caller, which has checks that would block the loop.
_REPEAT_SECONDS = 0.05


def in_greenlet(work: Callable[..., _T], *arguments: Any) -> _T:
    """Call `work` on the event loop. A caller that is on the loop is already in a greenlet."""
    return work(*arguments) if is_on_loop() else run_on_loop(sqlalchemy.util.greenlet_spawn(work, *arguments))


def outside_loop(work: Callable[..., _T], *arguments: Any) -> _T:
    """Call a blocking function. From a greenlet on the event loop, that takes another thread."""
    return sqlalchemy.util.await_only(asyncio.to_thread(work, *arguments)) if is_on_loop() else work(*arguments)


def repeat_on_loop(work: Callable[[], bool]) -> None:
    """Call `work` for a short time, while it returns True. Each call has its own task and a copy of this context."""
    loop, context, deadline = handler_loop(), contextvars.copy_context(), time.monotonic() + _REPEAT_SECONDS
    finished: Future[None] = Future()
    tasks = []  # the loop keeps only weak references

    def start() -> None:
        tasks.append(loop.create_task(call(), context=context.copy()))

    async def call() -> None:
        try:
            if await sqlalchemy.util.greenlet_spawn(work) and time.monotonic() < deadline:
                start()
            else:
                finished.set_result(None)
        except BaseException as error:
            finished.set_exception(error)

    loop.call_soon_threadsafe(start)
    try:
        finished.result()
    finally:
        deadline = 0.0  # after KeyboardInterrupt, no further call may start


class TaskLock(AbstractContextManager[None]):
    """An asyncio lock for code in greenlets."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    def __enter__(self) -> None:
        sqlalchemy.util.await_only(self._lock.acquire())

    def __exit__(self, *_: object) -> None:
        self._lock.release()
