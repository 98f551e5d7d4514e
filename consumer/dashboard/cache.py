"""Cached background queries, so that an unresponsive server does not block pages."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

import psycopg

from outbox.errors import OutboxError
from outbox.text.formatting import one_line

T = TypeVar("T")

_log = logging.getLogger("consumer.dashboard.looks")

#: Time that a page waits for a running query.
PATIENCE_SECONDS: Final = 1.5


@dataclass(frozen=True, slots=True)
class Seen(Generic[T]):
    """A cached query result.

    Attributes:
        answer: The last successful result, if any.
        age_seconds: The age of that result.
        error: The reason that no newer result is available.
    """

    answer: T | None
    age_seconds: float
    error: str | None


class CachedQuery(Generic[T]):
    """A cached query that is refreshed in a background thread when a caller finds it stale.

    At most one refresh runs at a time.
    """

    def __init__(self, question: Callable[[], T], fresh_seconds: float) -> None:
        self._question, self._fresh_seconds = question, fresh_seconds
        self._changed = threading.Condition()
        self._answer: T | None = None
        self._answered_at = self._ended_at = float("-inf")
        self._began_at: float | None = None
        self._error: str | None = None

    def newest(self, patience_seconds: float = PATIENCE_SECONDS) -> Seen[T]:
        """Return the latest result, waiting for a refresh until `patience_seconds` after it started."""
        with self._changed:
            now = time.monotonic()
            if self._began_at is None and now - self._ended_at >= self._fresh_seconds:
                self._began_at = now
                threading.Thread(target=self._ask, name="dashboard-look", daemon=True).start()
            if self._began_at is not None:
                self._changed.wait_for(lambda: self._began_at is None, max(0, self._began_at + patience_seconds - now))
            now = time.monotonic()
            error = self._error
            if self._began_at is not None and now - self._began_at >= PATIENCE_SECONDS:
                error = error or f"there has been no answer for {now - self._began_at:.0f} s"
            return Seen(self._answer, now - self._answered_at, error)

    @property
    def last(self) -> T | None:
        """The cached result, without waiting or refreshing."""
        with self._changed:
            return self._answer

    def _ask(self) -> None:
        answer, error = None, None
        try:
            answer = self._question()
        except (psycopg.Error, OutboxError) as failure:
            error = one_line(failure)
        except Exception:  # report the failure, or the refresh would never finish
            _log.exception("a look failed", extra={"action": "dashboard_look_failed"})
            error = "the look failed, and the log of the dashboard says why"
        with self._changed:
            self._ended_at, self._began_at, self._error = time.monotonic(), None, error
            if error is None:
                self._answer, self._answered_at = answer, self._ended_at
            self._changed.notify_all()


class History:
    """Recent samples for sparklines, held in memory.

    Args:
        points: Samples retained per series.
        every_seconds: The sample interval. A sample that arrives sooner replaces the newest one.
    """

    def __init__(self, points: int = 120, every_seconds: float = 5.0) -> None:
        self._every_seconds = every_seconds
        self._samples: deque[tuple[float, Mapping[str, float]]] = deque(maxlen=points)
        self._lock = threading.Lock()

    def add(self, numbers: Mapping[str, float], at: float | None = None) -> None:
        """Record a value per series name. `at` is monotonic time in seconds."""
        now = time.monotonic() if at is None else at
        with self._lock:
            if len(self._samples) > 1 and now - self._samples[-2][0] < self._every_seconds:
                self._samples.pop()
            self._samples.append((now, numbers))

    def of(self, name: str) -> Iterator[tuple[float, float]]:
        """Return (time, value) pairs, oldest first."""
        with self._lock:
            samples = list(self._samples)
        return ((at, numbers[name]) for at, numbers in samples if name in numbers)
