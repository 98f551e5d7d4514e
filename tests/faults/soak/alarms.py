"""The opposite of the invariants: no alarm, refusal or open gap unless something was lost."""

from __future__ import annotations

import json
import math
import re
import subprocess
import time
from collections.abc import Iterator, Set
from pathlib import Path
from typing import TYPE_CHECKING

from tests.faults.soak.invariants import committed_events
from tests.support.waiting import eventually

if TYPE_CHECKING:
    from tests.faults.soak.run import Soak

#: Matches the log line of a relay or consumer that was refused because its database is a copy.
REFUSAL = re.compile(r"^.*action=(?:copy|relay)_refused\b.*$", re.MULTILINE)
_ACTION = re.compile(r"action=(\w+)")
_EVENT_ID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
#: Status problems that no fault may leave behind. `events-lost` is true of the dead letters that it counts.
_PROBLEMS = ("consumer-gap", "database-copy", "stale-relay")
#: A loss this shortly before a check also explains alarms after it, because each worker notices the loss by itself.
_NOTICE_SECONDS = 10.0


class Alarms:
    """Compares what the system reports with what the faults have destroyed.

    Args:
        log: The output of production's processes. Processes on copies have their own logs.

    Attributes:
        false: A description of each false alarm.
    """

    def __init__(self, soak: Soak, log: Path) -> None:
        self._soak, self._log = soak, log
        self._offset = log.stat().st_size  # earlier slices share the file
        self._checked_at = -math.inf
        self.false: list[str] = []

    def check(self) -> None:
        """Wait for backfills to finish, and classify the alarms since the last check. Call it after a recovery."""
        with self._soak.database.connect() as connection:
            committed = {event.id for event in committed_events(connection)}
        found = [*self._open_gaps(), *self._status_problems(), *self._dead_letters(committed)]
        with self._log.open("rb") as file:
            file.seek(self._offset)
            complete, newline, _ = file.read().rpartition(b"\n")
        self._offset += len(complete + newline)
        found += (line for line in complete.decode(errors="replace").splitlines() if self._is_false(line, committed))
        self._checked_at = time.monotonic()
        self.false += (alarm for alarm in found if alarm not in self.false)

    def _is_false(self, line: str, committed: Set[str]) -> bool:
        action = found[1] if (found := _ACTION.search(line)) else ""
        named = [name for name in self._soak.databases if f"consumer {name} " in line]
        if action == "events_lost":  # "ledger" shares the outbox's database
            return not self._has_lost_commits("ledger") or not committed.isdisjoint(_EVENT_ID.findall(line))
        if action in ("database_restored", "gap_backfilling"):
            return not any(map(self._has_lost_commits, named))
        if action in ("gap_needs_start", "gap_skipped"):  # true only of a late consumer
            return bool(named)
        return action == "gap_expired" or bool(REFUSAL.match(line))

    def _has_lost_commits(self, name: str) -> bool:
        """Whether a consumer's database has reverted since the last check."""
        return any(end > self._checked_at - _NOTICE_SECONDS for _, end in self._soak.databases[name].loss_windows)

    def _open_gaps(self) -> Iterator[str]:
        query = "SELECT stream, state, cause FROM public.consumer_gaps WHERE consumer = %s"
        for name, database in self._soak.databases.items():
            deadline = time.monotonic() + self._soak.stall_seconds
            with database.connect() as connection:
                while True:
                    gaps = connection.execute(query, (name,)).fetchall()
                    # A new consumer's gap is "skipped" until the relay has counted its events.
                    if all(state == "expired" for _, state, _ in gaps) or time.monotonic() > deadline:
                        break
                    time.sleep(0.1)
            yield from (f"consumer {name} has an open gap: {gap}" for gap in gaps)

    def _status_problems(self) -> list[str]:
        """Return the problems about loss that persist. A consumer's report in Redis lags behind its tables."""
        found: list[str] = []
        codes = _PROBLEMS if self._soak.database.loss_windows else (*_PROBLEMS, "events-lost")

        def is_clear() -> bool:
            problems = json.loads(self._soak.command("outbox", "status", "--json"))["problems"]
            found[:] = (f"outbox status: {each['what']}" for each in problems if each["code"] in codes)
            return set(found) <= set(self.false)  # do not wait for the same alarm at every check

        try:
            eventually(is_clear, self._soak.stall_seconds, ignoring=(subprocess.CalledProcessError,), poll_seconds=1)
        except AssertionError as error:
            return found or [f"outbox status fails: {error}"]
        return found

    def _dead_letters(self, committed: Set[str]) -> Iterator[str]:
        for name, database in self._soak.databases.items():
            for event_id in sorted(database.dead_letters(name, "lost", "lost_applied") & committed):
                yield f"consumer {name} has dead-lettered the committed event {event_id} as lost"
