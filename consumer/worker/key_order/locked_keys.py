"""Block the deliveries of a key in memory while another transaction locks the rows of its first one.

They cannot be parked in PostgreSQL: the first has no ledger row yet, so nothing there records its place.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from consumer.ledger import OrderingKey
from consumer.processing.decoding import decode
from consumer.processing.failures.policy import ProcessingLimits
from consumer.processing.outcomes import Item
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import BLOCKED, FETCHED, Deliveries
from consumer.worker.sources import claimed
from outbox.scheduler import Timer
from outbox.transport import Delivery
from outbox.transport.types import READ_BYTES, bytes_of

#: Blocked deliveries, and their bytes, at which the worker stops reading their streams.
_MAX_DELIVERIES = 10_000
_MAX_BYTES = 4 * READ_BYTES


class LockedKeys:
    """Decides which deliveries are BLOCKED, and when they are attempted again."""

    def __init__(self, context: WorkerContext, deliveries: Deliveries) -> None:
        self._consumer = context.consumer
        self._deliveries = deliveries
        self._keys: set[OrderingKey | None] = set()
        self._longest_seconds = context.settings.claim_seconds / 4
        self._first_seconds = min(context.settings.check_seconds, self._longest_seconds)
        self._delay = self._first_seconds  # doubles while keys are blocked again before `_backoff_expiry`
        self._next_attempt = Timer()
        self._backoff_expiry = Timer()

    @property
    def due_at(self) -> float:
        return self._next_attempt.due_at if self._keys else math.inf

    @property
    def full_streams(self) -> set[str]:
        """The streams that must not be read until their blocked deliveries have run."""
        if not self._keys:
            return set()
        blocked = self._deliveries.of(BLOCKED)
        if len(blocked) >= _MAX_DELIVERIES or bytes_of(blocked) >= _MAX_BYTES:
            return {delivery.stream for delivery in blocked}
        return set()

    def block(self, items: Collection[Item]) -> None:
        """Block new ordered items that are LOCKED, and the fetched deliveries of their keys."""
        if not self._keys:
            # Each attempt waits for the lock, which delays the other keys.
            if self._backoff_expiry.is_due():
                self._delay = self._first_seconds
            else:
                self._delay = min(2 * self._delay, self._longest_seconds)
            self._next_attempt.reset(self._delay)
            self._backoff_expiry.reset(self._delay + self._longest_seconds)
        self._keys.update(item.ordering_key for item in items)
        self._deliveries.block([item.delivery for item in items])
        self._deliveries.block([each for each in claimed(self._deliveries.of(FETCHED)) if self._is_locked(each)])

    def add(self, found: list[Delivery]) -> list[Delivery]:
        """Add new deliveries, and return those that are not blocked."""
        self._deliveries.add(found)
        if not self._keys:
            return found
        blocked = {id(each): each for each in found if self._is_locked(each)}
        self._deliveries.block(list(blocked.values()))
        return [each for each in found if id(each) not in blocked]

    def unblock_due(self) -> list[Delivery]:
        """Unblock and return all blocked deliveries, if an attempt is due."""
        if not (self._keys and self._next_attempt.is_due()):
            return []
        self._keys = set()
        due = self._deliveries.of(BLOCKED)
        self._deliveries.put_back(due)
        return due

    def _is_locked(self, delivery: Delivery) -> bool:
        return decode(delivery, self._consumer, ProcessingLimits()).ordering_key in self._keys
