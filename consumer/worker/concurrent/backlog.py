"""The fetched items that have not started, and the order in which they may start.

Invariants:

* Of the items that share a key, only the earliest is ready or running.
* An item that is put back keeps its place, ahead of every item that arrived later.
"""

from __future__ import annotations

import heapq
import itertools
import time
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field

from consumer.processing.outcomes import Item


@dataclass(slots=True, order=True)
class Entry:
    """An item and its place in the backlog.

    Attributes:
        key: Entries with the same key run one at a time, in order. None if the item is unordered.
        is_isolated: It may have crashed a process, so nothing else runs at the same time.
        added_at: By `time.monotonic`.
    """

    number: int
    item: Item = field(compare=False)
    key: Hashable | None = field(compare=False)
    is_isolated: bool = field(compare=False)
    added_at: float = field(compare=False)


class Backlog:
    """Orders the waiting entries, so that only one per key is ready at a time. Not thread-safe.

    Attributes:
        transactional: A heap of the ready entries that need a database connection.
        direct: A heap of the ready jobs without a transaction.
    """

    def __init__(self) -> None:
        self.transactional: list[Entry] = []
        self.direct: list[Entry] = []
        self._successors: dict[Hashable, deque[Entry]] = {}  # has each key with a ready or running entry
        self._numbers = itertools.count()

    @property
    def ready(self) -> int:
        """The number of entries that could start now."""
        return len(self.transactional) + len(self.direct)

    def add(self, item: Item, is_isolated: bool = False) -> None:
        # Versioned events are correct in any order, but in parallel they would block or park each other.
        key = item.ordering_key or item.entity
        entry = Entry(next(self._numbers), item, key, is_isolated, time.monotonic())
        if key in self._successors:
            self._successors[key].append(entry)
            return
        if key is not None:
            self._successors[key] = deque()
        self.put_back(entry)

    def put_back(self, entry: Entry) -> None:
        """Make a started entry ready again."""
        heapq.heappush(self.direct if entry.item.needs_direct_call else self.transactional, entry)

    def finish(self, entry: Entry) -> None:
        """Make the next entry of a finished entry's key ready."""
        if entry.key is None:
            return
        if successors := self._successors[entry.key]:
            self.put_back(successors.popleft())
        else:
            del self._successors[entry.key]

    def remove_key(self, entry: Entry) -> list[Entry]:
        """Remove and return the entries that wait behind a started entry, which must have a key."""
        return list(self._successors.pop(entry.key))

    def clear(self) -> list[Entry]:
        """Remove and return all entries that have not started, in order. Running entries still block their keys."""
        entries = [*self.transactional, *self.direct]
        ready_keys = [entry.key for entry in entries if entry.key is not None]
        for successors in self._successors.values():
            entries += successors
            successors.clear()
        for key in ready_keys:
            del self._successors[key]
        self.transactional.clear()
        self.direct.clear()
        return sorted(entries)
