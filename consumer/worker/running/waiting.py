"""The fetched items that have not started, and the order in which they may start.

Invariants:

* Of the items that share a key, only the earliest is ready, and only one chunk is running.
* New and leased items of a key do not wait for each other: the key's backlog in PostgreSQL orders them.
* An item that is put back keeps its place, ahead of every item that arrived later.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from itertools import count, takewhile

from consumer.processing.ordering.key_order import set_aside
from consumer.processing.outcomes import LOCKED, PARKED, Item
from outbox import clock
from outbox.loggers import Logger
from outbox.telemetry.repeats import Throttle

_log = Logger("consumer.worker")

_REMIND_SECONDS = 60.0


@dataclass(slots=True, order=True)
class Entry:
    """An item and its place among the waiting ones.

    Attributes:
        key: Entries with the same key run one at a time, in order. None if the item is unordered.
        is_isolated: It may have crashed a process, so nothing else runs at the same time.
        added_at: By `clock.monotonic`.
    """

    number: int
    item: Item = field(compare=False)
    key: Hashable | None = field(compare=False)
    is_isolated: bool = field(compare=False)
    added_at: float = field(compare=False)


class WaitingItems:
    """Orders the waiting entries, so that only one per key is ready at a time. Not thread-safe.

    Attributes:
        transactional: A heap of the ready entries that need a database connection.
        direct: A heap of the ready jobs without a transaction.
    """

    def __init__(self) -> None:
        self.transactional: list[Entry] = []
        self.direct: list[Entry] = []
        self._successors: dict[Hashable, deque[Entry]] = {}  # has each key with a ready or running entry
        self._locked: set[Hashable] = set()  # keys with a LOCKED item, until `remove_locked`
        self._numbers = count()
        self._hot_key_log = Throttle(_REMIND_SECONDS)

    @property
    def ready(self) -> int:
        """The number of entries that could start now."""
        return len(self.transactional) + len(self.direct)

    def add(self, item: Item, is_isolated: bool = False) -> None:
        # Versioned events are correct in any order, but in parallel they would block or park each other.
        key: Hashable | None
        if item.ordering_key:
            is_new = item.leased_retry is None
            key = (item.ordering_key, is_new)
        else:
            key = item.entity
        entry = Entry(next(self._numbers), item, key, is_isolated, clock.monotonic())
        if key in self._successors:
            self._successors[key].append(entry)
            return
        if key is not None:
            self._successors[key] = deque()
        self._make_ready(entry)

    def successors(self, entry: Entry) -> deque[Entry]:
        """Return the entries that wait behind a started one. The caller may take the first ones, to run after it."""
        return self._successors[entry.key]

    def end(self, finished: Sequence[Entry], unfinished: Sequence[Entry]) -> None:
        """End a chunk's entries: put the unfinished ones back, and make the next entry of each key ready."""
        for entry in reversed(unfinished):
            if entry.key is None:
                self._make_ready(entry)
            else:
                self._successors[entry.key].appendleft(entry)
        self._locked.update(entry.key for entry in finished if entry.item.outcome is LOCKED and entry.item.ordering_key)
        for key in {entry.key for entry in finished if entry.item.blocks_key}:
            items = [successor.item for successor in self._successors[key]]
            set_aside(items)
            for item in takewhile(lambda item: item.leased_retry and item.leased_retry.read_ahead_of, items):
                item.outcome = PARKED  # it was only read ahead, so its row is still parked
        for key in {entry.key for entry in (*finished, *unfinished)} - self._locked - {None}:
            if successors := self._successors[key]:
                self._make_ready(successors.popleft())
            else:
                del self._successors[key]

    def remove_locked(self) -> list[Entry]:
        """Remove and return the entries that wait behind a LOCKED item."""
        keys = self._locked
        self._locked = set()
        return [entry for key in keys for entry in self._successors.pop(key)]

    def set_aside_hot_keys(self, seconds: float) -> None:
        """Set aside the waiting items of each `Order.KEY` key whose next item has waited for `seconds`."""
        since = clock.monotonic() - seconds
        for successors in self._successors.values():
            if not successors or successors[0].added_at > since:
                continue
            key = successors[0].item.ordering_key
            if key and set_aside(successor.item for successor in successors) and self._hot_key_log.allows():
                text = "key %r of topic %s is hot: its events are parked as key_blocked, so that other keys can run"
                _log.info(text, key[1], key[0], extra={"action": "hot_key"})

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

    def _make_ready(self, entry: Entry) -> None:
        if entry.item.needs_direct_call:
            heapq.heappush(self.direct, entry)
        else:
            heapq.heappush(self.transactional, entry)
