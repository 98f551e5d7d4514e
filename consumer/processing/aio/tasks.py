"""End the tasks that an async handler has started together with its transaction."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from consumer.handlers import Registered
from consumer.processing.aio.calls import AsyncCall, TrackedSteps
from consumer.processing.aio.event_loop import has_ready_callbacks
from consumer.processing.aio.task_ownership import is_application
from consumer.processing.containment import timeouts
from outbox.errors import HandlerMisuse

_T = TypeVar("_T")

#: Time allowed for a handler's leftover tasks to finish once they are cancelled.
_CANCEL_SECONDS = 5.0

timeouts.never_interrupt(__file__)


class OwningCall(AsyncCall):
    """An async call that knows which tasks the application has started in it."""

    def __init__(self, handler: Registered, overdue: Callable[[], object]) -> None:
        super().__init__(handler.timeout_seconds, overdue)
        function = getattr(handler.function, "func", handler.function)  # unwraps functools.partial
        self._package = str(getattr(function, "__module__", "")).partition(".")[0]
        self._tasks: dict[asyncio.Task[Any], TrackedSteps] = {}

    async def without_leftovers(self, call: Callable[[], Awaitable[_T]]) -> _T:
        """Await a handler, and cancel the tasks that it has left running.

        Raises:
            HandlerMisuse: There were such tasks, whose work would be missing from the transaction.
        """
        try:
            result = await call()
        finally:
            for _ in range(2):  # asyncio closes abandoned generators in tasks: one iteration creates, one runs them
                if has_ready_callbacks(self.loop):
                    await asyncio.sleep(0)
            leftovers = self.owned_tasks()
            for task in leftovers:
                task.cancel()
            if leftovers:
                await asyncio.wait(leftovers, timeout=_CANCEL_SECONDS)
            for task in leftovers:
                if task.done() and not task.cancelled():
                    task.exception()  # retrieved, so that asyncio does not log it
        if leftovers:
            raise HandlerMisuse(
                f"the handler has left {len(leftovers)} of its tasks running, which were cancelled: await them, use a "
                "TaskGroup, or start long-lived tasks in the consumer's lifespan"
            )
        return result

    def owned_tasks(self) -> list[asyncio.Task[Any]]:
        return [task for task, steps in self._tasks.items() if steps.owned and not task.done()]

    def _create_task(self, create: Callable[[Any], asyncio.Task[Any]], coroutine: Any) -> asyncio.Task[Any]:
        if self.ended or not asyncio.iscoroutine(coroutine):
            return create(coroutine)
        steps = TrackedSteps(self, coroutine)
        steps.owned = is_application(sys._getframe(1), self._package)
        task = create(steps)
        self._tasks[task] = steps
        task.add_done_callback(self._tasks.pop)
        return task
