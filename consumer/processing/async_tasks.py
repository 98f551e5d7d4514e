"""End the tasks that an async handler has started together with its transaction."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine
from types import FrameType
from typing import Any, TypeVar

from consumer.handlers import Registered
from consumer.processing import timeouts
from consumer.processing.async_calls import AsyncCall, TrackedSteps
from consumer.processing.event_loop import has_ready_callbacks
from outbox.errors import HandlerMisuse

_T = TypeVar("_T")

#: Time allowed for a handler's leftover tasks to finish once they are cancelled.
_CANCEL_SECONDS = 5.0
#: Packages that start tasks on behalf of their caller.
_TASK_PACKAGES = sys.stdlib_module_names | {"anyio"}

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
            left = self.owned_tasks()
            for task in left:
                self._cancel_leftover(task)
            if left:
                await asyncio.wait(left, timeout=_CANCEL_SECONDS)
            for task in left:
                if task.done() and not task.cancelled():
                    task.exception()  # retrieved, so that asyncio does not log it
        if left:
            raise HandlerMisuse(
                f"the handler has left {len(left)} of its tasks running, which were cancelled: await them, use a "
                "TaskGroup, or start long-lived tasks in the consumer's lifespan"
            )
        return result

    def owned_tasks(self) -> list[asyncio.Task[Any]]:
        return [task for task, steps in self._tasks.items() if steps.owned and not task.done()]

    def _cancel_leftover(self, task: asyncio.Task[Any]) -> None:
        task.cancel()

    def _task_steps(self, coroutine: Coroutine[Any, Any, Any]) -> TrackedSteps:
        return TrackedSteps(self, coroutine)

    def _create_task(self, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        if self.ended or not asyncio.iscoroutine(coroutine):
            return asyncio.Task(coroutine, **options)
        steps = self._task_steps(coroutine)
        steps.owned = self._is_application(sys._getframe(1))
        task = asyncio.Task(steps, **options)
        self._tasks[task] = steps
        task.add_done_callback(self._tasks.pop)
        return task

    def _is_application(self, frame: FrameType | None) -> bool:
        """Return whether the application is starting a task, and not a library that may share it between handlers."""
        while frame is not None:
            module = str(frame.f_globals.get("__name__"))
            package = module.partition(".")[0]
            if module == "consumer.processing.event_loop" or (package in _TASK_PACKAGES and package != self._package):
                frame = frame.f_back
                continue
            return package == self._package or not any(
                directory in frame.f_code.co_filename for directory in ("/site-packages/", "/dist-packages/")
            )
        return False
