"""Track an async handler call on the shared event loop, and enforce its timeout.

At the deadline, a watchdog thread cancels the call's task. Cancellation cannot reach code that does not await, so each
step of the call's tasks is recorded: only a call that is itself blocking the loop is interrupted, and the time for
which other code blocks the loop does not count towards a call's grace period.
"""

from __future__ import annotations

import asyncio
import math
import queue
import threading
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from typing import Any

from consumer.processing.aio.event_loop import selected_loop, task_factory
from consumer.processing.calls.wrapper import copy_decimal_context
from consumer.processing.containment import timeouts
from consumer.processing.containment.child_processes import ChildProcesses, call_processes
from outbox import clock
from outbox.posix import register_at_fork

#: A step that lasts this long after the deadline is blocking the loop. Shorter ones may be a shared client's cleanup.
_BLOCKING_SECONDS = 0.1

timeouts.never_interrupt(__file__)


class TrackedSteps(Coroutine[Any, Any, Any]):
    """Wraps a task's coroutine, and records in `AsyncCall.running` while one of its steps is executing.

    Attributes:
        owned: It must end with the call: the application started it, or it has used the handler's Session.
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
        return self.send(None)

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
            return self._advance(resume, value)
        finally:
            call.running = outer
            if call.expired:
                with call.lock:  # the watchdog may be about to interrupt this step
                    timeouts.discard_interrupt()

    def _advance(self, resume: Callable[[Any], Any], value: Any) -> Any:
        return resume(value)


class AsyncCall:
    """One call of an async handler, including the tasks that it starts.

    Args:
        overdue: Called from another thread if the call has timed out and cannot be interrupted.

    Attributes:
        running: The task that is executing now, if it belongs to this call.
        lock: Orders the watchdog's actions with the end of a step and the end of the call.
        processes: None without a timeout, because observing them slows down every step.
    """

    def __init__(self, timeout_seconds: float | None, overdue: Callable[[], object]) -> None:
        self.timeout_seconds = timeout_seconds
        self.overdue = overdue
        self.deadline = clock.monotonic() + (timeout_seconds or math.inf)
        self.running: TrackedSteps | None = None
        self.thread = 0  # the thread that executed the latest step
        self.step_count = 0  # lets the watchdog tell one long step from many short ones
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
            _watchdog.add(self)
        try:
            result = await self._steps(coroutine)
        except BaseException as error:
            if not self.expired:
                raise
            cause = error
        finally:
            with self.lock:
                self.ended = True
            calls.discard(self)
            _watchdog.calls.discard(self)
            task_factory.reset(token)
            if self._cancelled:
                task.uncancel()
        if self.expired and self.processes and self.timeout_seconds is not None:
            self.processes.report_others()
            raise timeouts.timeout_error(self.timeout_seconds) from cause
        return result

    def expire(self) -> None:
        """Mark the call as timed out and cancel its task. The watchdog calls this at the deadline, holding `lock`."""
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

    def _steps(self, coroutine: Coroutine[Any, Any, Any]) -> TrackedSteps:
        return TrackedSteps(self, coroutine)

    def _create_task(self, create: Callable[[Any], asyncio.Task[Any]], coroutine: Any) -> asyncio.Task[Any]:
        if self.ended or not asyncio.iscoroutine(coroutine):
            return create(coroutine)
        return create(TrackedSteps(self, coroutine))


class _Enforcement:
    """The watchdog's state for one call that has passed its deadline."""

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
            timeouts.call_hook(call.overdue)

    def _respond(self) -> None:
        self._loop_responded = True


class _Watchdog:
    """One thread for the deadlines of all async calls. It starts on first use."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.calls: set[AsyncCall] = set()
        self._started = False
        # The thread sleeps until the earliest deadline that it saw, so only an earlier one needs to wake it.
        self._wakes_at = math.inf
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()

    def add(self, call: AsyncCall) -> None:
        if not self._started:
            threading.Thread(target=self._monitor, name="async handler watchdog", daemon=True).start()
            self._started = True
        self.calls.add(call)
        if call.deadline < self._wakes_at:
            self._wakes_at = call.deadline
            self._wake.put(None)

    def _monitor(self) -> None:
        expired: dict[AsyncCall, _Enforcement] = {}
        while True:
            self._wakes_at = math.inf  # a call that is added during the scan causes another scan
            calls = self.calls.copy()
            now = clock.monotonic()
            expired = {call: expired.get(call) or _Enforcement(call) for call in calls if call.deadline <= now}
            for enforcement in expired.values():
                enforcement.check()
            wakes_at = min((call.deadline for call in calls if call not in expired), default=math.inf)
            if expired:
                wakes_at = min(wakes_at, now + timeouts.TICK_SECONDS)
            self._wakes_at = wakes_at
            del calls  # do not keep finished calls alive while sleeping
            with suppress(queue.Empty):
                sleep_seconds = None if wakes_at == math.inf else max(0.0, wakes_at - clock.monotonic())
                self._wake.get(timeout=sleep_seconds)


_watchdog = _Watchdog()
register_at_fork(after_in_child=_watchdog.reset)
