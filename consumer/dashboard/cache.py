"""Cached background queries, so that an unresponsive server does not block pages."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

import psycopg

from outbox import clock
from outbox.errors import OutboxError
from outbox.loggers import Logger
from outbox.text.formatting import one_line

T = TypeVar("T")

_log = Logger("consumer.dashboard.looks")

#: Time that a page waits for a running query.
WAIT_SECONDS: Final = 1.5
#: Samples retained per series, and their interval. A sample that arrives sooner replaces the newest one.
_SAMPLES, _SAMPLE_SECONDS = 120, 5.0


@dataclass(frozen=True, slots=True)
class CachedResult(Generic[T]):
    """A cached query result.

    Attributes:
        value: The last successful result, if any.
        age_seconds: The age of that result.
        error: The reason that no newer result is available.
    """

    value: T | None
    age_seconds: float
    error: str | None


class CachedQuery(Generic[T]):
    """A cached query that is refreshed in a background thread when a caller finds it stale.

    At most one refresh runs at a time.
    """

    def __init__(self, query: Callable[[], T], max_age_seconds: float) -> None:
        self._query, self._max_age_seconds = query, max_age_seconds
        self._changed = threading.Condition()
        self._value: T | None = None
        self._succeeded_at = self._finished_at = float("-inf")
        self._started_at: float | None = None
        self._error: str | None = None
        self._is_expired = False

    def get(self, wait_seconds: float = WAIT_SECONDS) -> CachedResult[T]:
        """Return the latest result, waiting for a refresh until `wait_seconds` after it started."""
        with self._changed:
            if self._is_expired:  # a running refresh may have read the data before it changed
                self._wait(wait_seconds)
            now = clock.monotonic()
            if self._started_at is None and (self._is_expired or now - self._finished_at >= self._max_age_seconds):
                self._started_at, self._is_expired = now, False
                threading.Thread(target=self._refresh, name="dashboard-query", daemon=True).start()
            self._wait(wait_seconds)
            now = clock.monotonic()
            error = self._error
            if self._started_at is not None and now - self._started_at >= WAIT_SECONDS:
                error = error or f"no response for {now - self._started_at:.0f} s"
            return CachedResult(self._value, now - self._succeeded_at, error)

    def expire(self) -> None:
        """Make the next `get` start a new refresh, because the data has changed."""
        with self._changed:
            self._is_expired = True

    @property
    def cached(self) -> T | None:
        """The cached result, without waiting or refreshing."""
        with self._changed:
            return self._value

    def _wait(self, seconds: float) -> None:
        if self._started_at is not None:
            self._changed.wait_for(lambda: self._started_at is None, self._started_at + seconds - clock.monotonic())

    def _refresh(self) -> None:
        value, error = None, None
        try:
            value = self._query()
        except (psycopg.Error, OutboxError) as failure:
            error = one_line(failure)
        except Exception:  # report the failure, or the refresh would never finish
            _log.exception(
                "a dashboard query failed; it is retried at the next refresh", extra={"action": "dashboard_look_failed"}
            )
            error = "the query failed; see the dashboard log for details"
        with self._changed:
            self._finished_at, self._started_at, self._error = clock.monotonic(), None, error
            if error is None:
                self._value, self._succeeded_at = value, self._finished_at
            self._changed.notify_all()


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
