"""Start a handler's timeout at a chosen point, so that it does not apply to the steps before."""

from __future__ import annotations

import time


class HandlerClock:
    """Replaces the `clock` module in `containment.timeouts`. It is stopped until `start` is called."""

    def __init__(self) -> None:
        self._stopped_at = time.monotonic()
        self._lag: float | None = None

    def start(self) -> None:
        if self._lag is None:
            self._lag = time.monotonic() - self._stopped_at

    def monotonic(self) -> float:
        return self._stopped_at if self._lag is None else time.monotonic() - self._lag
