"""Track the `Order.KEY` keys that cannot advance during one run."""

from __future__ import annotations

from collections.abc import Iterable

from consumer.ledger import OrderingKey
from consumer.processing.outcomes import LOCKED, PARKED, SET_ASIDE, Item, Outcome


class StoppedKeys:
    """The keys that have an unfinished item. Their later items are locked or parked without a transaction."""

    def __init__(self) -> None:
        # Keys with a locked new event. It has no ledger row, so PostgreSQL would let the key's later events pass it.
        self._locked: set[OrderingKey] = set()
        # Keys with a leased event that stays in the key's backlog.
        self._parked: set[OrderingKey] = set()

    def reset(self, items: Iterable[Item]) -> None:
        """Recompute the stopped keys from the items' current outcomes."""
        self._locked = set()
        self._parked = set()
        for item in items:
            if item.outcome is not None:
                self.record(item)

    def record(self, item: Item) -> None:
        """Stop the item's key if the item is locked, or if it was leased and remains in the key's backlog."""
        key = item.ordering_key
        if key is None or not (item.blocks_key or item.outcome is LOCKED):
            return
        if item.leased_retry:
            self._parked.add(key)
        elif item.outcome is LOCKED:
            self._locked.add(key)

    def outcome_of(self, item: Item) -> Outcome | None:
        """Return the outcome of an item that must not run, or None."""
        if item.leased_retry is None:
            if self._locked and item.ordering_key in self._locked:
                return LOCKED
        elif item.leased_retry.read_ahead_of in self._parked:
            return PARKED
        return None


def set_aside(items: Iterable[Item]) -> bool:
    """Mark unstarted new events of one key to be parked together. Return whether there were any."""
    marked = [item for item in items if item.is_runnable and not (item.outcome or item.leased_retry)]
    for item in marked:
        item.advance(SET_ASIDE)
    return bool(marked)
