"""The dashboard's cached queries, and the history of their results."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator, Mapping

from outbox import clock
from outbox.diagnostics.cache import BackgroundCache, T
from outbox.loggers import Logger

_log = Logger("consumer.dashboard.looks")

#: Samples retained per series, and their interval. A sample that arrives sooner replaces the newest one.
_SAMPLES, _SAMPLE_SECONDS = 120, 5.0


class CachedQuery(BackgroundCache[T]):
    """A `BackgroundCache` that writes unexpected errors to the dashboard's log."""

    def _refresh(self) -> None:
        try:
            super()._refresh()
        except Exception:
            _log.exception(
                "a dashboard query failed; it is retried at the next refresh", extra={"action": "dashboard_look_failed"}
            )


class History:
    """Recent samples for sparklines, kept in memory."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Mapping[str, float]]] = deque(maxlen=_SAMPLES)
        self._lock = threading.Lock()

    def add(self, values: Mapping[str, float], at: float | None = None) -> None:
        """Record a value per series name. `at` is monotonic time in seconds."""
        now = clock.monotonic() if at is None else at
        with self._lock:
            if len(self._samples) > 1 and now - self._samples[-2][0] < _SAMPLE_SECONDS:
                self._samples.pop()
            self._samples.append((now, values))

    def series(self, name: str) -> Iterator[tuple[float, float]]:
        """Return (time, value) pairs, oldest first."""
        with self._lock:
            samples = list(self._samples)
        return ((at, values[name]) for at, values in samples if name in values)
