"""Start a handler's timeout at a chosen point, so that it does not apply to the steps before."""

from __future__ import annotations

import time
from collections.abc import Callable
from types import SimpleNamespace

from consumer.processing.containment import deadlines, timeouts


class HandlerClock:
    """The clock of `containment.timeouts`. Until `start` is called, it is stopped and holds back the deadlines."""

    def __init__(self) -> None:
        self._stopped_at = time.monotonic()
        self._lag: float | None = None
        self._held: dict[Callable[[], object], float] = {}

    def install(self, replace: Callable[[object, str, object], None] = setattr) -> None:
        replace(timeouts, "clock", self)
        # The deadline thread has its own clock, and outlives the test.
        gated = vars(deadlines) | {"schedule": self._schedule, "cancel": self._cancel}
        replace(timeouts, "deadlines", SimpleNamespace(**gated))

    def start(self) -> None:
        if self._lag is None:
            self._lag = time.monotonic() - self._stopped_at
            for function, seconds in self._held.copy().items():
                deadlines.schedule(function, seconds)

    def monotonic(self) -> float:
        return self._stopped_at if self._lag is None else time.monotonic() - self._lag

    def _schedule(self, function: Callable[[], object], seconds: float) -> None:
        if self._lag is None:
            self._held[function] = seconds
        else:
            deadlines.schedule(function, seconds)

    def _cancel(self, function: Callable[[], object]) -> None:
        self._held.pop(function, None)
        deadlines.cancel(function)
