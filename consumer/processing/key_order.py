"""Track the `Order.KEY` keys that cannot advance during one run."""

from __future__ import annotations

from collections.abc import Iterable

from consumer.ledger import OrderingKey
from consumer.processing.outcomes import DEAD, HELD, PARKED, RETRY, Item, Outcome


class StoppedKeys:
    """The keys that have an unfinished item. Their later items are held or parked without a transaction."""

    def __init__(self) -> None:
        self._held: set[OrderingKey] = set()  # an event has no ledger row, so PostgreSQL would let later ones pass
        self._blocked: set[OrderingKey] = set()  # a leased event stays in the key's backlog

    def reset(self, items: Iterable[Item]) -> None:
        """Recompute the stopped keys from the items' current outcomes."""
        self._held, self._blocked = set(), set()
        for item in items:
            if item.outcome is not None:
                self.record(item)

    def record(self, item: Item) -> None:
        """Stop the item's key if the item is held, or if it was leased and remains in the key's backlog."""
        if item.outcome not in (HELD, RETRY, PARKED, DEAD) or (key := item.ordering_key) is None:
            return
        if item.leased_retry:
            self._blocked.add(key)
        elif item.outcome is HELD:
            self._held.add(key)

    def outcome_of(self, item: Item) -> Outcome | None:
        """Return the outcome of an item that must not run, or None."""
        if item.leased_retry is None:
            return HELD if self._held and item.ordering_key in self._held else None
        return PARKED if item.leased_retry.read_ahead_of in self._blocked else None
