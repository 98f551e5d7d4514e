"""Log slow handler calls while they are still running."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from consumer.handlers import Registered
from consumer.processing.outcomes import Item
from outbox import clock
from outbox.envelope import Envelope
from outbox.loggers import Logger

_log = Logger("consumer.worker")

#: Time after a handler's ``timeout_seconds`` before it should have ended.
_INTERRUPTED_SECONDS = 5.0
_MAX_POLL_SECONDS = 1.0


@dataclass(slots=True, eq=False)
class HandlerCall:
    """A running handler call.

    Attributes:
        item, event: The first of the call's `events`.
        started: By `clock.monotonic`.
        reported_seconds: Its duration when it was last logged.
    """

    handler: Registered
    item: Item
    event: Envelope
    events: int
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
        more = f" and {self.events - 1} more" if self.events > 1 else ""
        return f"the handler of {self.event.type} ({self.function}, event {self.event.id}{more})"


class SlowHandlerLog:
    """Warns about handler calls that run for a long time.

    A call's limit is CONSUMER_STANDSTILL_SECONDS, or its `HandlerCall.grace_seconds` if that is longer. The first
    warning comes at half of the limit, and another each time the call's duration doubles.

    A thread polls the running calls, so that a fast call costs no wake-up. The thread exits when the worker is idle.

    Args:
        responding: Called at each poll, which proves that the process is not frozen, with the number of calls that
            have exceeded that limit.
    """

    def __init__(self, consumer: str, standstill_seconds: float, responding: Callable[[int], None]) -> None:
        self._consumer = consumer
        self._standstill_seconds = standstill_seconds
        self._responding = responding
        self._lock = threading.Lock()
        self._calls: set[HandlerCall] = set()
        self._polling = False

    def begin(self, call: HandlerCall) -> None:
        with self._lock:
            self._calls.add(call)
            if not self._polling:
                with suppress(RuntimeError):  # the thread limit must not fail the event; the next call tries again
                    threading.Thread(target=self._poll, name="slow-handlers", daemon=True).start()
                    self._polling = True

    def end(self, call: HandlerCall, seconds: float) -> None:
        with self._lock:
            self._calls.discard(call)
        # Also covers a call that held the GIL, and so kept the thread from logging it.
        if seconds >= self._limit(call) / 2:
            level = logging.INFO if call.reported_seconds else logging.WARNING
            self._report(level, "handler_slow_ended", "ended after", call, seconds)

    def running(self) -> list[HandlerCall]:
        with self._lock:
            return list(self._calls)

    def oldest(self) -> HandlerCall | None:
        with self._lock:
            return min(self._calls, key=lambda call: call.started, default=None)

    def _poll(self) -> None:
        pause = threading.Event()  # time.sleep fails under libfaketime, which applications use in their tests
        while not pause.wait(min(_MAX_POLL_SECONDS, self._standstill_seconds / 10)):
            with self._lock:
                calls = list(self._calls)
                if not calls:
                    self._polling = False
                    return
            self._responding(sum(clock.monotonic() - call.started > self._limit(call) for call in calls))
            for call in calls:
                seconds = clock.monotonic() - call.started
                warn_after = 2 * call.reported_seconds or self._limit(call) / 2
                if seconds >= warn_after:
                    call.reported_seconds = seconds
                    self._report(logging.WARNING, "handler_slow", "is still running after", call, seconds)

    def _limit(self, call: HandlerCall) -> float:
        return max(self._standstill_seconds, call.grace_seconds)

    def _report(self, level: int, action: str, state: str, call: HandlerCall, seconds: float) -> None:
        limit = self._limit(call)
        advice = ""
        # An INFO record follows a warning that gave the advice.
        if level >= logging.WARNING and not call.handler.timeout_seconds:
            advice = "; give it a timeout_seconds if it can hang or is expected to be slow"
        _log.log(
            level, "consumer %s: %s %s %.1f s%s", self._consumer, call, state, seconds, advice,
            extra={
                "action": action, "consumer": self._consumer, "handler": call.function, "event_type": call.event.type,
                "event_id": str(call.event.id), "seconds": round(seconds, 1), "limit_seconds": limit,
            },
        )  # fmt: skip
