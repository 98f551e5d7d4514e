"""Count and time a worker's handler calls by registered type, for the metrics and the dashboard."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Container

from consumer.handlers.table import CATCH_ALL
from consumer.processing.outcomes import CALLED, Item
from outbox import clock
from outbox.transport.workers import RECENT_MINUTES, HandlerTotals, sum_by_type


class HandlerStatistics:
    """A call only appends its duration, and `flush` does the arithmetic once per fetch. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._durations: defaultdict[str, list[float]] = defaultdict(list)  # seconds, since the last flush
        self._failures = Counter[str]()
        self._minutes: dict[int, dict[str, HandlerTotals]] = {}

    def record(self, item: Item, seconds: float, registered_types: Container[str]) -> None:
        """Count a call after its commit or rollback, and before a failure is stored. `item` is its first item."""
        if item.on_dead or item.event is None:  # the callback ran, not the handler
            return
        type = item.event.type
        # A producer can send any type. That of a job with an entry is the path of a task that was imported.
        if type not in registered_types and item.entry is None:
            type = CATCH_ALL
        has_succeeded = item.outcome is not None or item.stage is CALLED
        is_postponed = item.failure is not None and item.failure.requested_delay is not None
        with self._lock:
            self._durations[type].append(seconds)
            if not (has_succeeded or is_postponed):
                self._failures[type] += 1

    def flush(self) -> tuple[dict[str, list[float]], dict[str, int]]:
        """Add the calls since the last flush to `recent`, and return their durations and failure counts by type."""
        with self._lock:
            durations = dict(self._durations)
            failures = dict(self._failures)
            self._durations.clear()
            self._failures.clear()
            minute = self._advance()
            for type, seconds in durations.items():
                totals = HandlerTotals(type, len(seconds), failures.get(type, 0), sum(seconds), max(seconds))
                if type in minute:
                    totals += minute[type]
                minute[type] = totals
        return durations, failures

    def recent(self) -> list[HandlerTotals]:
        """Return the totals of this minute and the `RECENT_MINUTES` before it, with the most time first."""
        with self._lock:
            self._advance()
            totals = [each for minute in self._minutes.values() for each in minute.values()]
        return sum_by_type(totals)

    def _advance(self) -> dict[str, HandlerTotals]:
        """Drop the expired minutes, and return the totals of the current one."""
        now = int(clock.monotonic() // 60)
        if now not in self._minutes:
            self._minutes = {at: totals for at, totals in self._minutes.items() if now - at <= RECENT_MINUTES}
            self._minutes[now] = {}
        return self._minutes[now]
