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

from consumer.handlers import tasks
from consumer.testing.events import envelope
from outbox.envelope import Job


@contextmanager
def eager() -> Iterator[None]:
    """Within the block, ``delay``, ``enqueue`` and ``enqueue_async`` run the task before they return, in any thread.

    Its arguments are encoded and decoded as for a worker, and its exceptions propagate. Nothing is recorded. Retries,
    time-outs, ``run_at``, ``expires``, ``unique`` and the ``around`` wrapper do not apply.
    """
    tasks.runners.append(runner := _EagerRunner())
    try:
        yield
    finally:
        tasks.runners.remove(runner)


class _EagerRunner:
    def run(self, task: tasks.Task[..., Any], job: Job) -> None:
        if not inspect.iscoroutinefunction(task.handler):
            task.handler(task.arguments.typed(envelope(job)))
            return
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            pass
        else:  # the caller blocks its own loop
            with ThreadPoolExecutor(1) as thread:
                thread.submit(copy_context().run, self.run, task, job).result()
            return
        _to_sync(self.run_async)(task, job)

    async def run_async(self, task: tasks.Task[..., Any], job: Job) -> None:
        if inspect.iscoroutinefunction(task.handler):
            await task.handler(task.arguments.typed(envelope(job)))
        else:  # as in a worker, no event loop runs in its thread
            await asyncio.to_thread(self.run, task, job)


def _to_sync(function: Callable[..., Any]) -> Callable[..., Any]:
    if asgiref := sys.modules.get("asgiref.sync"):  # so that Django's async ORM uses the test's connection
        return asgiref.async_to_sync(function)  # type: ignore[no-any-return]  # an optional module
    return lambda *arguments: asyncio.run(function(*arguments))
