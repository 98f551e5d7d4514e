"""Let synchronous code in a task wait without blocking the event loop.

Each step of the task runs in a greenlet. To wait, the code switches out of it, and the task awaits on its behalf. This
works at any depth, so it covers lazy loading and other statements that the handler does not await.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from greenlet import getcurrent, greenlet  # type: ignore[import-untyped]  # it ships no annotations

from consumer.processing import timeouts
from consumer.processing.async_calls import AsyncCall, Steps

timeouts.never_interrupt(__file__)


class SuspendableSteps(Steps):
    """A task's coroutine, whose synchronous code may call `wait`.

    Attributes:
        abandoned: Set this to end the task without resuming its code.
    """

    def __init__(self, call: AsyncCall, coroutine: Coroutine[Any, Any, Any]) -> None:
        super().__init__(call, coroutine)
        self.abandoned = False
        self._suspended: greenlet | None = None
        self._cancellation: BaseException | None = None

    def wait(self, future: asyncio.Future[Any], on_cancel: Callable[[], object] = lambda: None) -> None:
        """Suspend the task until the future is done.

        A cancellation calls `on_cancel` and is postponed, because SQLAlchemy would respond by closing the connection.
        """
        while not future.done():
            waiter = future.get_loop().create_future()  # cancelling the task cancels this, instead of `future`
            future.add_done_callback(partial(_wake, waiter))
            self._suspended = getcurrent()
            if error := self._driver.switch(next(waiter.__await__())):
                self._cancellation = error
                on_cancel()

    def take_cancellation(self) -> BaseException | None:
        """Return the postponed cancellation, unless `asyncio.timeout` has withdrawn it since."""
        error, self._cancellation = self._cancellation, None
        return error if error and (task := asyncio.current_task()) and task.cancelling() else None

    def _advance(self, resume: Callable[[Any], Any], value: Any) -> Any:
        if self.abandoned:
            raise asyncio.CancelledError
        self._driver = driver = getcurrent()
        suspended, self._suspended = self._suspended, None
        if suspended is not None:
            self._root.parent = driver
            return suspended.switch(value)
        self._root: greenlet = greenlet(self._resume)
        self._root.gr_context = driver.gr_context
        return self._root.switch(resume, value)

    def _resume(self, resume: Callable[[Any], Any], value: Any) -> Any:
        """Run the coroutine up to its next real suspension."""
        awaited = resume(value)
        if self.take_cancellation() and (task := asyncio.current_task()):
            task.cancel()  # repeat the request, without counting it twice
            task.uncancel()
        return awaited


def _wake(waiter: asyncio.Future[None], _: object) -> None:
    if not waiter.done():
        waiter.set_result(None)
