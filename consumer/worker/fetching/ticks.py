"""Turn the due ticks of schedules into waiting jobs, which `retries` then leases.

Ticks are due by PostgreSQL's clock. They are checked only when the worker fetches, so a paused or refused consumer adds
none. A schedule also adds none until the job of its last tick has finished.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime, timedelta

from consumer.ledger.schedules import Schedules, StoredSchedule
from consumer.processing.outcomes import Item
from consumer.schedules import Progress, Schedule, leaves_out_ticks
from consumer.worker.context import WorkerContext
from outbox.envelope import rfc3339
from outbox.loggers import Logger
from outbox.scheduler import Timer

_log = Logger("consumer.worker")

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
        self._reported: dict[str, datetime] = {}  # by type, the tick that the schedule was last reported to wait for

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
        if row is None:
            progress = schedule.start(now)
            return self._advance(schedule, progress, progress, None, now)
        if row.has_run_ahead:
            self._gateway.query(self._queries.correct_due_times, schedule.type)
        old = row.progress
        tick, new = schedule.advance(old, now)
        if tick and row.is_busy:
            if not row.is_described or tick <= old.checked_until < old.next_tick:  # the status must show what waits
                waiting = min(tick, schedule.rule.after(old.checked_until))
                self._advance(schedule, old, replace(old, next_tick=waiting), None, now)
            return self._busy_seconds
        self._report_wait(schedule, new, now)
        if tick or not row.is_described or new.next_tick != old.next_tick or now - old.checked_until >= _RECHECK:
            return self._advance(schedule, old, new, tick, now)
        return (new.next_tick - now).total_seconds()

    def _report_wait(self, schedule: Schedule, progress: Progress, now: datetime) -> None:
        """Log once that ticks are left out, because `outbox status` may be unable to read this database."""
        if leaves_out_ticks(schedule.rule, progress, now) and self._reported.get(schedule.type) != progress.next_tick:
            self._reported[schedule.type] = progress.next_tick
            _log.warning(
                "the database's clock was set back: schedule %s waits until %s, so that no tick runs twice",
                schedule.type,
                rfc3339(progress.next_tick),
                extra={"action": "schedule_ahead"},
            )

    def _advance(self, schedule: Schedule, old: Progress, new: Progress, tick: datetime | None, now: datetime) -> float:
        """Store the progress, and return the seconds until the schedule needs another check."""
        if self._gateway.query(self._queries.advance, schedule, old, new, tick):
            return (new.next_tick - now).total_seconds()
        return 0.0  # another worker was first, but may have stopped short of this tick
