"""Turn the due ticks of schedules into waiting jobs, which `retries` then leases.

Ticks are due by PostgreSQL's clock. They are checked only when the worker fetches, so a paused or refused consumer adds
none. A schedule also adds none until the job of its last tick has finished.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from datetime import datetime, timedelta

from consumer.ledger.schedules import Schedules, StoredSchedule
from consumer.processing.outcomes import Item
from consumer.schedules import Schedule
from consumer.worker.context import WorkerContext
from outbox.scheduler import Timer

#: Maximum interval between checks. It bounds the effect of a clock change, and how far back a changed schedule begins.
_RECHECK = timedelta(seconds=60)


class Ticker:
    """Checks the schedules when a tick is due. Makes no queries for a consumer that has none."""

    def __init__(self, context: WorkerContext) -> None:
        self._schedules = context.consumer.schedules
        self._gateway = context.gateway
        self._queries = Schedules(context.consumer.name, context.settings.schema_name)
        self._busy_seconds = context.settings.check_seconds
        self._timer = Timer(0.0 if self._schedules else math.inf)

    @property
    def due_at(self) -> float:
        """The monotonic time of the next check."""
        return self._timer.due_at

    def check_after(self, items: Iterable[Item]) -> None:
        """Check at once if a tick's job is among these finished items, because missed ticks may be waiting for it."""
        types = {item.event.type for item in items if item.leased_retry and item.event}
        if any(schedule.type in types for schedule in self._schedules):
            self._timer.trigger()

    def run_due(self) -> bool:
        """Check the schedules if that is due, and return whether it was."""
        if not self._timer.is_due():
            return False
        timer = Timer(math.inf)
        timer.trigger(_RECHECK.total_seconds())
        now, stored = self._gateway.query(self._queries.load)
        for schedule in self._schedules:
            timer.trigger(self._check(schedule, stored.get(schedule.type), now))
        self._timer = timer  # after an error, the check stays due
        return True

    def _check(self, schedule: Schedule, row: StoredSchedule | None, now: datetime) -> float:
        """Add the schedule's due job, and return the seconds until it needs another check."""
        since = row.checked_until if row else now  # a new schedule has missed no ticks
        tick, until = schedule.due(since, now)
        if tick and row and row.is_busy:
            if not row.is_described:
                self._gateway.query(self._queries.advance, schedule, since, since, None)
            return self._busy_seconds
        next_tick = schedule.rule.after(until)
        is_current = row and row.is_described and not tick and row.next_tick == next_tick and now - since < _RECHECK
        if is_current or self._gateway.query(self._queries.advance, schedule, since, until, tick):
            return (next_tick - now).total_seconds()
        return 0.0  # another worker was first, but may have stopped short of this tick
