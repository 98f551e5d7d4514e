"""Cached background queries, so that an unresponsive server blocks neither pages nor scrapes."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

import psycopg

from outbox import clock
from outbox.errors import OutboxError
from outbox.text.formatting import one_line

T = TypeVar("T")

#: Time after which a running query is reported as unresponsive, and for which a caller waits by default.
WAIT_SECONDS: Final = 1.5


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
    is_refreshing: bool


class BackgroundCache(Generic[T]):
    """A query whose result is refreshed in a background thread when a caller finds it stale.

    At most one refresh runs at a time.
    """

    def __init__(self, query: Callable[[], T], max_age_seconds: float) -> None:
        self._query = query
        self._max_age_seconds = max_age_seconds
        self._changed = threading.Condition()
        self._value: T | None = None
        self._succeeded_at = -math.inf
        self._finished_at = -math.inf
        self._started_at: float | None = None  # of the running refresh
        self._error: str | None = None
        self._is_expired = False

    def get(self, wait_seconds: float = WAIT_SECONDS) -> CachedResult[T]:
        """Return the latest result, waiting for a refresh until `wait_seconds` after it started."""
        with self._changed:
            if self._is_expired:  # a running refresh may have read the data before it changed
                self._wait(wait_seconds)
            now = clock.monotonic()
            if self._started_at is None and (self._is_expired or now - self._finished_at >= self._max_age_seconds):
                self._started_at = now
                self._is_expired = False
                threading.Thread(target=self._refresh, name="cached-query", daemon=True).start()
            self._wait(wait_seconds)
            now = clock.monotonic()
            error = self._error
            if self._started_at is not None and now - self._started_at >= WAIT_SECONDS:
                error = error or f"no response for {now - self._started_at:.0f} s"
            return CachedResult(self._value, now - self._succeeded_at, error, self._started_at is not None)

    def expire(self) -> None:
        """Make the next `get` start a new refresh, because the data has changed."""
        with self._changed:
            self._is_expired = True

    @property
    def cached(self) -> T | None:
        """The cached result, without waiting or refreshing."""
        return self._value

    def _wait(self, seconds: float) -> None:
        if self._started_at is not None:
            self._changed.wait_for(lambda: self._started_at is None, self._started_at + seconds - clock.monotonic())

    def _refresh(self) -> None:
        value = None
        error: str | None = "the query failed; see the log for details"
        try:
            value = self._query()
            error = None
        except (psycopg.Error, OutboxError) as failure:
            error = one_line(failure)
        finally:  # also after an unexpected error, or no refresh would start again
            with self._changed:
                self._finished_at = clock.monotonic()
                self._started_at = None
                self._error = error
                if error is None:
                    self._value = value
                    self._succeeded_at = self._finished_at
                self._changed.notify_all()
