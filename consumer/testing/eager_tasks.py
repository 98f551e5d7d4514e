"""Run the calls of tasks at once, without a server."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any

from sqlalchemy.orm import Session, scoped_session

from consumer.handlers import enqueueing, tasks
from consumer.processing.wrapper import running_loop
from consumer.testing.events import envelope
from outbox.envelope import Job


@contextmanager
def eager() -> Iterator[None]:
    """Within the block, ``delay``, ``enqueue`` and ``enqueue_async`` run the task and record nothing, in any thread.

    A call that would commit with a synchronous SQLAlchemy Session runs when that commits, and any other at once.

    Its arguments are encoded and decoded as for a worker, and its exceptions propagate. Retries,
    timeouts, ``run_at``, ``expires``, ``unique`` and the ``around`` wrapper do not apply.
    """
    tasks.eager_modes.append(mode := _EagerMode())
    try:
        yield
    finally:
        tasks.eager_modes.remove(mode)


class _EagerMode:
    def run(self, task: tasks.Task[..., Any], job: Job, database: object, session: object) -> None:
        def call(ending: enqueueing.Ending = "commit") -> None:
            if ending == "commit":
                with _own_session(database):
                    self._call(task, job)

        session = session() if isinstance(session, scoped_session) else session
        if isinstance(session, Session) and session.is_active:
            if not session.in_transaction():  # as recording the job would
                session.begin()
            enqueueing.after_transaction(session, call)
        else:
            call()

    def _call(self, task: tasks.Task[..., Any], job: Job) -> None:
        if not inspect.iscoroutinefunction(task.handler):
            task.handler(task.arguments.typed(envelope(job)))
            return
        if running_loop():  # the caller blocks its own loop
            with ThreadPoolExecutor(1) as thread:
                thread.submit(copy_context().run, self._call, task, job).result()
            return
        _to_sync(self.run_async)(task, job)

    async def run_async(self, task: tasks.Task[..., Any], job: Job) -> None:
        if inspect.iscoroutinefunction(task.handler):
            await task.handler(task.arguments.typed(envelope(job)))
        else:  # as in a worker, no event loop runs in its thread
            await asyncio.to_thread(self._call, task, job)


@contextmanager
def _own_session(database: object) -> Iterator[None]:
    """Give the task a scoped session of its own, as a worker does, so that it cannot commit the caller's changes."""
    if (scoped := enqueueing.scoped_of(database)) is None:
        yield
        return
    callers = scoped()
    scoped.registry.clear()
    try:
        yield
    finally:
        scoped.remove()
        scoped.registry.set(callers)


def _to_sync(function: Callable[..., Any]) -> Callable[..., Any]:
    if asgiref := sys.modules.get("asgiref.sync"):  # so that Django's async ORM uses the test's connection
        return asgiref.async_to_sync(function)  # type: ignore[no-any-return]  # an optional module
    return lambda *arguments: asyncio.run(function(*arguments))
