"""Keep the deliveries of a key in memory while its first one is HELD.

They cannot be parked in PostgreSQL: the first has no ledger row yet, so nothing there records its place.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from consumer.ledger import LeasedRetry, OrderingKey
from consumer.processing.outcomes import HELD, Item, ProcessingLimits, decode
from consumer.worker.context import WorkerContext
from consumer.worker.held import HeldDeliveries
from outbox.scheduler import Timer
from outbox.transport import Delivery
from outbox.transport.types import READ_BYTES, bytes_of

#: Deferred deliveries, and their bytes, at which the worker stops reading their streams.
_MAX_DELIVERIES, _MAX_BYTES = 10_000, 4 * READ_BYTES


class DeferredKeys:
    """Defers the deliveries of blocked keys, in `HeldDeliveries.deferred`. `timer` is the time of the next attempt."""

    def __init__(self, context: WorkerContext, held: HeldDeliveries) -> None:
        self._consumer, self._held = context.consumer, held
        self._keys: set[OrderingKey] = set()
        self._longest_seconds = context.settings.claim_seconds / 4
        self._first_seconds = self._delay = min(context.settings.check_seconds, self._longest_seconds)
        self._backoff_expiry = Timer()
        self.timer = Timer()

    @property
    def full_streams(self) -> set[str]:
        """The streams that must not be read until their deferred deliveries have run."""
        deferred = self._held.deferred
        is_full = len(deferred) >= _MAX_DELIVERIES or bytes_of(deferred) >= _MAX_BYTES
        return {delivery.stream for delivery in deferred} if is_full else set()

    def defer(self, items: Sequence[Item]) -> None:
        """Defer the ordered items that are HELD, and the fetched deliveries of their keys."""
        blocked = {
            key for item in items if item.outcome is HELD and not item.leased_retry and (key := item.ordering_key)
        }
        if not blocked:
            return
        if not self._held.deferred:
            # Each attempt waits for the lock, which delays the other keys.
            is_repeated = not self._backoff_expiry.is_due()
            self._delay = min(2 * self._delay, self._longest_seconds) if is_repeated else self._first_seconds
            self.timer.reset(self._delay)
            self._backoff_expiry.reset(self._delay + self._longest_seconds)
            self._keys = set()
        self._keys |= blocked
        # An unstarted item precedes a HELD one if PostgreSQL lost its commit.
        unfinished = {
            id(item.delivery): item.delivery
            for item in items
            if item.outcome in (HELD, None) and not item.leased_retry and item.ordering_key in blocked
        }
        self._held.deferred = [*unfinished.values(), *self._held.deferred]
        self._held.fetched = self.filter([each for each in self._held.fetched if id(each) not in unfinished])

    def filter(self, deliveries: list[Delivery]) -> list[Delivery]:
        """Defer the deliveries of deferred keys, and return the others."""
        if not self._held.deferred:
            return deliveries
        others, later, limits = list[Delivery](), list[Delivery](), ProcessingLimits()
        for each in deliveries:
            key = None if isinstance(each, LeasedRetry) else decode(each, self._consumer, limits).ordering_key
            (later if key in self._keys else others).append(each)
        self._held.deferred = [*self._held.deferred, *later]
        return others

    def take_due(self) -> list[Delivery]:
        """Return all deferred deliveries, each key in order, if an attempt is due."""
        if not self.timer.is_due():
            return []
        due, self._held.deferred = self._held.deferred, []
        return due

    def release_unless_in(self, streams: Collection[str]) -> None:
        """Release the deferred deliveries of other streams, whose new owner takes them from the pending list."""
        if lost := [delivery for delivery in self._held.deferred if delivery.stream not in streams]:
            self._held.deferred = [delivery for delivery in self._held.deferred if delivery.stream in streams]
            self._held.release(lost)
