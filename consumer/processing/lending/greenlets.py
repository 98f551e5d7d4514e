"""Run synchronous code that uses an async engine, in SQLAlchemy's greenlets on the event loop."""

from __future__ import annotations

import asyncio
import contextvars
import queue
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from typing import Any, TypeVar

import sqlalchemy

from consumer.processing.aio.event_loop import handler_loop, is_on_loop, run_on_loop
from outbox import clock

_T = TypeVar("_T")

#: Time after which `repeat_on_loop` returns to its caller, which has checks that would block the loop.
_REPEAT_SECONDS = 0.05

#: Work for the thread that waits in `repeat_on_loop`. None ends its wait.
_Requests = queue.SimpleQueue[Callable[[], None] | None]
_requests: contextvars.ContextVar[_Requests] = contextvars.ContextVar("requests")


def in_greenlet(work: Callable[..., _T], *arguments: Any) -> _T:
    """Call `work` on the event loop. A caller that is on the loop is already in a greenlet."""
    if is_on_loop():
        return work(*arguments)
    return run_on_loop(sqlalchemy.util.greenlet_spawn(work, *arguments))


def outside_loop(work: Callable[..., _T], *arguments: Any) -> _T:
    """Call a blocking function. On the loop, hand it to the thread that waits in `repeat_on_loop`."""
    if not is_on_loop():
        return work(*arguments)
    future: Future[_T] = Future()

    def request() -> None:
        try:
            future.set_result(work(*arguments))
        except BaseException as error:
            future.set_exception(error)

    future.set_running_or_notify_cancel()
    _requests.get().put(request)  # not an executor, which the application may have exhausted
    return sqlalchemy.util.await_only(asyncio.wrap_future(future))


def repeat_on_loop(work: Callable[[], bool]) -> None:
    """Call `work` for a short time, while it returns True. Each call has its own task and a copy of this context."""
    loop = handler_loop()
    context = contextvars.copy_context()
    deadline = clock.monotonic() + _REPEAT_SECONDS
    requests: _Requests = queue.SimpleQueue()
    context.run(_requests.set, requests)
    tasks: list[asyncio.Task[None]] = []  # only the latest, because a task's context keeps its sessions in memory

    def start() -> None:
        tasks[:] = [loop.create_task(call(), context=context.copy())]
        tasks[0].add_done_callback(end)

    async def call() -> None:
        if await sqlalchemy.util.greenlet_spawn(work) and clock.monotonic() < deadline:
            finished = tasks[0]
            start()
            finished.remove_done_callback(end)

    def end(_task: asyncio.Task[None]) -> None:
        requests.put(None)

    loop.call_soon_threadsafe(start)
    try:
        while request := requests.get():
            request()
    finally:
        deadline = 0.0  # after KeyboardInterrupt, no further call may start
    tasks[0].result()


class TaskLock(AbstractContextManager[None]):
    """A fair lock for code in greenlets on one event loop. A free lock costs no call of asyncio."""

    def __init__(self) -> None:
        self._is_held = False
        self._waiters: deque[asyncio.Future[None]] = deque()

    def __enter__(self) -> None:
        if self._is_held:
            sqlalchemy.util.await_only(self._wait())
        self._is_held = True

    def __exit__(self, *_: object) -> None:
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.cancelled():
                waiter.set_result(None)  # the lock stays held, and now belongs to that task
                return
        self._is_held = False

    async def _wait(self) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            await waiter
        except BaseException:
            waiter.cancel()
            if not waiter.cancelled():  # it had already been given the lock
                self.__exit__()
            raise
