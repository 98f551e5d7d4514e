"""Track an async handler call on the shared event loop, and enforce its timeout.

The deadline thread cancels the task of a call that times out. Cancellation cannot reach code that does not await, so
each step of the call's tasks is recorded: only a call that is itself blocking the loop is interrupted, and the time for
which other code blocks the loop does not count towards a call's grace period.
"""

from __future__ import annotations

import asyncio
import decimal
import math
import threading
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from typing import Any

from consumer.processing.aio.event_loop import selected_loop, task_factory
from consumer.processing.containment import deadlines, timeouts
from consumer.processing.containment.child_processes import ChildProcesses, call_processes
from outbox import clock

#: A step that lasts this long after the deadline is blocking the loop. Shorter ones may be a shared client's cleanup.
_BLOCKING_SECONDS = 0.1

timeouts.never_interrupt(__file__)


def copy_decimal_context() -> None:
    """Copy the one context variable that programs change in place, as in ``getcontext().prec = 4``."""
    decimal.setcontext(decimal.getcontext().copy())


class TrackedSteps(Coroutine[Any, Any, Any]):
    """Wraps a task's coroutine, and records in `AsyncCall.running` while one of its steps is executing.

    Attributes:
        owned: It must end with the call: the application started it.
    """

    owned = True
    is_tracked = True  # tells a second task factory on the same loop not to wrap it again

    def __init__(self, call: AsyncCall, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._call = call
        self._coroutine = coroutine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)  # asyncio and anyio inspect a task's coroutine

    def __await__(self) -> Generator[Any, Any, Any]:
        return self

    def __next__(self) -> Any:
        return self._step(self._coroutine.send, None)

    def send(self, value: Any) -> Any:
        return self._step(self._coroutine.send, value)

    def throw(self, error: Any, *_: Any) -> Any:
        return self._step(self._coroutine.throw, error)

    def close(self) -> None:
        self._coroutine.close()

    def _step(self, resume: Callable[[Any], Any], value: Any) -> Any:
        if processes := self._call.processes:
            return processes.run(self._record_step, resume, value)
        return self._record_step(resume, value)

    def _record_step(self, resume: Callable[[Any], Any], value: Any) -> Any:
        call = self._call
        outer = call.running  # an eager task starts within its creator's step
        call.thread = threading.get_ident()
        call.step_count += 1
        try:
            call.running = self
            return resume(value)
        finally:
            call.running = outer
            if call.expired:
                with call.lock:  # the deadline thread may be about to interrupt this step
                    timeouts.discard_interrupt()


class AsyncCall:
    """One call of an async handler, including the tasks that it starts.

    Args:
        overdue: Called from another thread if the call has timed out and cannot be interrupted.

    Attributes:
        running: The task that is executing now, if it belongs to this call.
        lock: Orders the deadline thread's actions with the end of a step and the end of the call.
        processes: None without a timeout, because observing them slows down every step.
    """

    def __init__(self, timeout_seconds: float | None, overdue: Callable[[], object]) -> None:
        self.timeout_seconds = timeout_seconds
        self.overdue = overdue
        self.deadline = clock.monotonic() + (timeout_seconds or math.inf)
        self.running: TrackedSteps | None = None
        self.thread = 0  # the thread that executed the latest step
        self.step_count = 0  # lets `_Enforcement` tell one long step from many short ones
        self.expired = False  # the deadline passed before the call ended
        self.ended = False
        self._cancelled = False  # `_cancel` has cancelled the task, which `run` must undo
        self.lock = threading.Lock()
        self.processes = None if timeout_seconds is None else ChildProcesses()

    async def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Await the coroutine in the current task.

        Raises:
            HandlerTimeout: The deadline passed, regardless of what the coroutine then returned or raised.
        """
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        self.loop = task.get_loop()
        token = task_factory.set(self._create_task)
        cause = None
        call_processes.set(self.processes)
        copy_decimal_context()
        calls = selected_loop().calls
        calls.add(self)
        if self.timeout_seconds is not None:
            deadlines.schedule(self._enforce, self.deadline - clock.monotonic())
        try:
            result = await TrackedSteps(self, coroutine)
        except BaseException as error:
            if not self.expired:
                raise
            cause = error
        finally:
            with self.lock:
                self.ended = True
            calls.discard(self)
            deadlines.cancel(self._enforce)
            task_factory.reset(token)
            if self._cancelled:
                task.uncancel()
        if self.expired and self.processes and self.timeout_seconds is not None:
            self.processes.report_others()
            raise timeouts.timeout_error(self.timeout_seconds) from cause
        return result

    def _enforce(self) -> None:
        _Enforcement(self).check()

    def expire(self) -> None:
        """Mark the call as timed out and cancel its task. The deadline thread calls this, holding `lock`."""
        self.expired = True
        self.cancel()

    def cancel(self) -> None:
        """From another thread: cancel the call's task, and kill the processes that it has started."""
        with suppress(RuntimeError):  # the application has closed its loop
            self.loop.call_soon_threadsafe(self._cancel)
        if self.processes:
            self.processes.kill()

    def _cancel(self) -> None:
        self._cancelled = not self.ended and self._task.cancel()

    def _create_task(self, create: Callable[[Any], asyncio.Task[Any]], coroutine: Any) -> asyncio.Task[Any]:
        if self.ended or not asyncio.iscoroutine(coroutine):
            return create(coroutine)
        return create(TrackedSteps(self, coroutine))


class _Enforcement:
    """Checks a call that has passed its deadline at every tick, until it ends. Runs in the deadline thread."""

    def __init__(self, call: AsyncCall) -> None:
        self._call = call
        self._checked_at = clock.monotonic()
        self._grace_remaining = timeouts.grace_seconds(call.timeout_seconds or 0.0)
        self._seen_step_count = -1  # the call's `step_count` at the last check
        self._interrupt_at = math.inf  # when to interrupt that step, if it is still running
        self._loop_responded = True  # false while other code may be blocking the loop

    def check(self) -> None:
        call = self._call
        now = clock.monotonic()
        with call.lock:
            if call.ended:
                return
            deadlines.schedule(self.check, timeouts.TICK_SECONDS)
            if not call.expired:
                call.expire()
            is_running = call.running is not None
            if self._seen_step_count != call.step_count:
                self._seen_step_count = call.step_count
                self._interrupt_at = now + _BLOCKING_SECONDS
            elif is_running and now >= self._interrupt_at and timeouts.interrupt(call.thread):
                self._interrupt_at = now + timeouts.REPEAT_SECONDS
        if is_running or self._loop_responded:
            self._grace_remaining -= now - self._checked_at
        self._checked_at = now
        if self._loop_responded:
            self._loop_responded = False
            with suppress(RuntimeError):  # the application has closed its loop
                call.loop.call_soon_threadsafe(self._respond)
        if self._grace_remaining <= 0:
            self._grace_remaining = math.inf
            deadlines.in_thread("handler watchdog", call.overdue)

    def _respond(self) -> None:
        self._loop_responded = True
