"""Decide which commits of a fetch wait for the disk, and track the others until a barrier has flushed them.

A commit need not wait if the barrier can tell afterwards whether it was lost, and if running its event again is
harmless. One flush then serves many events.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from consumer.processing.outcomes import APPLIED, CALLED, DUPLICATE, STALE, Item, Outcome
from outbox import clock

#: A commit waits for the disk if the last flush is this old. It bounds the work repeated after a PostgreSQL crash.
_FLUSH_SECONDS = 0.05
#: Shorter jobs share a flush. A longer one may have called another system, and gains little from sharing.
_SHORT_JOB_SECONDS = 0.002
#: The barrier only checks that a ledger row exists, which proves nothing about the other outcomes.
_VERIFIABLE = frozenset([APPLIED, DUPLICATE, STALE])


class Durability:
    """What one fetch has committed that may not be on disk.

    Args:
        durable: Whether every commit waits for the disk. None means that only those of long jobs do.
        owns_connection: If false, even a durable commit needs the barrier, which proves that it reached the ledger.
        is_delayed: That proof may wait until the acknowledgement; see `Barrier.confirm_delayed`.

    Attributes:
        unflushed: The items since the last barrier whose outcomes may not be on disk.
        needs_barrier: The fetch must end with a barrier.
    """

    def __init__(
        self, *, durable: bool | None, has_jobs: bool, owns_connection: bool = True, is_delayed: bool = False
    ) -> None:
        self._owns_connection = owns_connection
        self._always_ends_with_barrier = not (owns_connection or is_delayed)
        self._long_call_seconds = math.inf
        if durable:
            self._long_call_seconds = 0.0
        elif durable is None and has_jobs:
            self._long_call_seconds = _SHORT_JOB_SECONDS
        self._flushed_at = clock.monotonic()
        self.unflushed: list[Item] = []
        self.needs_barrier = False

    def must_wait(
        self, outcomes: Mapping[Item, Outcome], *, call_seconds: float, has_hooks: bool, is_last: bool
    ) -> bool:
        """Return whether a commit must wait for the disk.

        Args:
            is_last: No other transaction follows at once.
        """
        if has_hooks or call_seconds >= self._long_call_seconds:
            return True  # losing the commit would repeat external effects
        if is_last and not (self.needs_barrier or self._always_ends_with_barrier):
            return True  # this is cheaper than a barrier
        for item, outcome in outcomes.items():
            if item.stage is CALLED:
                return True  # the job ran without a transaction, and would run again
            if outcome not in _VERIFIABLE or item.leased_retry or item.reverted:
                return True  # the barrier could not tell that the commit was lost
        return clock.monotonic() - self._flushed_at >= _FLUSH_SECONDS

    def record_commit(self, outcomes: Mapping[Item, Outcome], *, waited: bool, called_handler: bool) -> None:
        """Note the items that a barrier must check before they are acknowledged."""
        if waited and called_handler:
            self._flushed_at = clock.monotonic()
        if self._always_ends_with_barrier:
            self.needs_barrier = True
        for item, outcome in outcomes.items():
            item.awaits_barrier = not self._owns_connection and item.is_checked_by_barrier
            # A duplicate writes nothing, and the row that it found may be another worker's unflushed commit.
            if not waited or (outcome is DUPLICATE and not item.leased_retry):
                self.unflushed.append(item)
                self.needs_barrier = True

    def record_barrier(self, *, checked_all: bool) -> None:
        """Note that no commit is unflushed. A barrier that checked only some items does not replace the last one."""
        self._flushed_at = clock.monotonic()
        self.unflushed = []
        self.needs_barrier = not checked_all
