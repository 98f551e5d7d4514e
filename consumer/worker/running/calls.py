"""The table of a worker's running handler calls.

The heartbeat, the crash record, the statistics and the log of slow calls follow its changes. `listing` and the test for
a standstill read it.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from consumer.handlers import Registered
from consumer.processing.calls.direct_jobs import CallListener
from consumer.processing.containment import deadlines
from consumer.processing.outcomes import Item
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from outbox import clock
from outbox.envelope import Envelope
from outbox.loggers import Logger

_log = Logger("consumer.worker")

#: Time after a handler's ``timeout_seconds`` before it should have ended.
_INTERRUPTED_SECONDS = 5.0
#: Longest interval between checks of the running calls.
_MAX_CHECK_SECONDS = 1.0
#: The table's key for the call in the worker's own thread.
_OWN_THREAD = object()


@dataclass(slots=True, eq=False)
class HandlerCall:
    """A running handler call.

    Attributes:
        event: That of the first item.
        started: By `clock.monotonic`.
        reported_seconds: Its duration when it was last logged.
    """

    handler: Registered
    items: Sequence[Item]
    event: Envelope
    started: float
    reported_seconds: float = 0.0

    @property
    def function(self) -> str:
        """The handler's name."""
        function = getattr(self.handler.function, "func", self.handler.function)  # unwraps functools.partial
        return str(getattr(function, "__qualname__", type(function).__qualname__))

    @property
    def grace_seconds(self) -> float:
        """The duration that ``timeout_seconds`` allows; 0 if that is not set."""
        timeout = self.handler.timeout_seconds
        return timeout + _INTERRUPTED_SECONDS if timeout else 0.0

    def __str__(self) -> str:
        more = f" and {len(self.items) - 1} more" if len(self.items) > 1 else ""
        return f"the handler of {self.event.type} ({self.function}, event {self.event.id}{more})"


class RunningCalls:
    """The handler calls in all of a worker's threads and tasks. Thread-safe.

    A call's limit is CONSUMER_STANDSTILL_SECONDS, or its `HandlerCall.grace_seconds` if that is longer. The first
    warning comes at half of the limit, and another each time the call's duration doubles.

    The deadline thread checks all calls together, so that a fast call costs no wake-up of its own. The checks end when
    the table is empty.

    Args:
        record_activity: Called when a call ends.
        shared: The worker's state is in shared memory, so its running deliveries are recorded there.
    """

    def __init__(
        self, context: WorkerContext, sizer: BatchSizer, record_activity: Callable[[], None], *, shared: bool
    ) -> None:
        self._consumer = context.consumer
        self._settings = context.settings
        self._state = context.state
        self._statistics = context.statistics
        self._sizer = sizer
        self._record_activity = record_activity
        self._shared = shared
        self._check_seconds = min(_MAX_CHECK_SECONDS, context.settings.standstill_seconds / 10)
        self._lock = threading.Lock()
        self._calls: dict[object, HandlerCall] = {}  # by the thread or task that makes them

    def all(self) -> list[HandlerCall]:
        """Return the running calls, the oldest first."""
        with self._lock:
            return list(self._calls.values())

    def record_own(self, items: Sequence[Item]) -> None:
        """Record the start of a call in the worker's own thread, or its end if `items` is empty."""
        self._record(_OWN_THREAD, items)
        if items:
            self._sizer.handler_started(items)
        if call := self._calls.get(_OWN_THREAD):
            self._state.heartbeat.enter_operation(str(call), call.grace_seconds)
        else:
            self._state.heartbeat.exit_operation()

    def listener(self) -> CallListener:
        """Return the equivalent of `record_own` for the calls of one other thread or task."""
        return partial(self._record, object())

    def report_oldest(self) -> None:
        """Name the oldest call of the other threads and tasks in the health checks."""
        if calls := self.all():
            self._state.heartbeat.record_other_operation(str(calls[0]), calls[0].started)
        else:
            self._state.heartbeat.exit_operation()

    def _record(self, caller: object, items: Sequence[Item]) -> None:
        """End the caller's previous call and begin that of `items`. Every kind of handler call is timed here."""
        if caller in self._calls:
            self._record_activity()  # first, so that the end of a slow call does not look like a standstill
        with self._lock:
            previous = self._calls.pop(caller, None)
            if self._shared:
                self._share(items)
            if items and (event := items[0].event) and (handler := items[0].handler):
                self._calls[caller] = HandlerCall(handler, items, event, clock.monotonic())
        if previous:
            self._report_end(previous)
        if items:
            with suppress(RuntimeError):  # the thread limit must not fail the event; the next call tries again
                deadlines.schedule(self._check, self._check_seconds)

    def _share(self, starting: Sequence[Item]) -> None:
        """Write the deliveries of the table's calls and of the starting one to the crash record."""
        calls = [call.items for call in self._calls.values()]
        if starting:
            calls.append(starting)
        deliveries = [item.delivery for items in calls for item in items]
        self._state.running(deliveries, concurrent=len(calls) > 1)

    def _report_end(self, call: HandlerCall) -> None:
        seconds = clock.monotonic() - call.started
        # Also covers a call that held the GIL, and so kept the deadline thread from noticing it.
        if seconds >= self._limit(call) / 2:
            level = logging.INFO if call.reported_seconds else logging.WARNING
            self._report(level, "handler_slow_ended", "ended after", call, seconds)
        self._statistics.record(call.items[0], seconds, self._consumer.handler_table.handlers)

    def _check(self) -> None:
        """In the deadline thread: update the heartbeat, and warn about slow calls."""
        calls = self.all()
        if not calls:
            return
        deadlines.schedule(self._check, self._check_seconds)
        now = clock.monotonic()
        self._update_heartbeat(slow_calls=sum(now - call.started > self._limit(call) for call in calls))
        warnings = {}
        for call in calls:
            seconds = now - call.started
            warn_after = 2 * call.reported_seconds or self._limit(call) / 2
            if seconds >= warn_after:
                call.reported_seconds = seconds
                warnings[call] = seconds
        if warnings:
            deadlines.in_thread("slow-handlers", partial(self._warn, warnings))

    def _update_heartbeat(self, slow_calls: int) -> None:
        """Keep the worker live, since it is not frozen, but not ready while calls over their limit fill every slot."""
        settings = self._settings
        slots = settings.handler_connections if self._consumer.is_transactional else settings.concurrency
        self._state.heartbeat.record_blocked(slow_calls >= min(slots, settings.concurrency))
        if _OWN_THREAD in self._calls:
            self._state.heartbeat.extend_operation(settings.standstill_seconds)

    def _warn(self, durations: dict[HandlerCall, float]) -> None:
        for call, seconds in durations.items():
            self._report(logging.WARNING, "handler_slow", "is still running after", call, seconds)

    def _limit(self, call: HandlerCall) -> float:
        return max(self._settings.standstill_seconds, call.grace_seconds)

    def _report(self, level: int, action: str, state: str, call: HandlerCall, seconds: float) -> None:
        consumer = self._consumer.name
        limit = self._limit(call)
        advice = ""
        # An INFO record follows a warning that gave the advice.
        if level >= logging.WARNING and not call.handler.timeout_seconds:
            advice = "; give it a timeout_seconds if it can hang or is expected to be slow"
        _log.log(
            level, "consumer %s: %s %s %.1f s%s", consumer, call, state, seconds, advice,
            extra={
                "action": action, "consumer": consumer, "handler": call.function, "event_type": call.event.type,
                "event_id": str(call.event.id), "seconds": round(seconds, 1), "limit_seconds": limit,
            },
        )  # fmt: skip
