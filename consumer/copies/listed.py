"""The keys that a snapshot has listed, in the runner's memory, so that an equal row costs the database no write."""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable
from typing import Final

#: `hash` never returns this.
_EMPTY: Final = -1


class ListedKeys:
    """A hash table with linear probing that stores only 64-bit hashes, and is at most half full.

    It takes 16 bytes per key, where a `set` of the keys would take about 90. A collision can only hide an extra row
    from one resync. It never makes a listed row seem extra.

    Args:
        capacity: The most keys that will be added.

    Attributes:
        count: The number of keys that were added.
    """

    def __init__(self, capacity: int) -> None:
        self._size = 2 * capacity + 1
        self._slots = array("q")  # allocated for the first key, because a fill adds none
        self.count = 0

    def add(self, keys: Collection[str]) -> None:
        if keys and not self.count:
            self._slots = array("q", [_EMPTY]) * self._size
        self.count += len(keys)
        for code in map(hash, keys):
            self._slots[self._place_of(code)] = code

    def others(self, keys: Iterable[str]) -> list[str]:
        """Return those of the keys that were not added."""
        if not self.count:
            return list(keys)
        return [key for key in keys if self._slots[self._place_of(hash(key))] == _EMPTY]

    def _place_of(self, code: int) -> int:
        """Return the slot that has this hash, or the empty one that would get it. A negative index wraps around."""
        place = code % self._size
        while (found := self._slots[place]) != _EMPTY and found != code:
            place -= 1
        return place
