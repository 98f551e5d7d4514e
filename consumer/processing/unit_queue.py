"""The units of one fetch that have yet to run."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence

from consumer.processing.durability import Durability
from consumer.processing.ordering.key_order import StoppedKeys, set_aside
from consumer.processing.outcomes import CALLED, Item
from consumer.processing.planning import Part, Unit, plan
from outbox import clock


class UnitQueue:
    """Holds the units of the `items` that have no outcome, from the first call of `plan`."""

    def __init__(self, items: list[Item], stopping: Callable[[], bool]) -> None:
        self._items = items
        self._stopping = stopping
        self._units: deque[Unit] = deque()
        self._calling: tuple[Unit, float] | None = None  # the unit in the application's code, and since when
        self._detaching = threading.Lock()
        self.stopped_keys = StoppedKeys()

    @property
    def is_empty(self) -> bool:
        return not self._units

    @property
    def first(self) -> Item:
        return self._units[0][0]

    @property
    def is_splitting(self) -> bool:
        """Whether the next unit is a part of a failed batch."""
        return bool(self._units) and isinstance(self._units[0], Part)

    def plan(self) -> None:
        self.stopped_keys.reset(self._items)
        self._units = deque(plan([item for item in self._items if item.outcome is None]))

    def has_work(self) -> bool:
        """Whether to run the next unit. A stop request does not keep a handler's result from being recorded."""
        if not self._units:
            return False
        item = self.first
        return item.failure is not None or item.stage is CALLED or not self._stopping()

    def pop(self) -> Unit:
        return self._units.popleft()

    def push(self, units: Sequence[Unit]) -> None:
        """Make `units` run next."""
        self._units.extendleft(reversed(units))

    def following(self) -> Unit | None:
        """Return the next unit, if its transaction may begin in the round trip of the current unit's COMMIT."""
        if not self._units:
            return None
        unit = self._units[0]
        if unit[0].needs_direct_call or unit[0].needs_admission:  # both precede the transaction
            return None
        return unit

    def stop_key(self, unit: Unit) -> None:
        """If the unit is unfinished, keep the later items of its key from running."""
        last = unit[-1]
        self.stopped_keys.record(last)
        same_key = (item for item in self._items if item.ordering_key == last.ordering_key)
        if last.blocks_key and not last.leased_retry and set_aside(same_key):
            self.plan()

    def call_detachable(self, unit: Unit, call: Callable[[], object]) -> None:
        """Call the application's code. Meanwhile, this thread touches no item outside `unit`, so `detach` may."""
        self._calling = unit, clock.monotonic()
        try:
            call()
        finally:
            with self._detaching:
                self._calling = None

    def detach(self, seconds: float, durability: Durability) -> list[Item] | None:
        """From another thread: if a call has taken `seconds`, remove the other items from the run and return them.

        Their outcomes may not be durable yet. Return None if there is no such call, if it shares an ordering key, or
        if it is a probe, whose result decides about the others.
        """
        with self._detaching:
            if self._calling is None:
                return None
            unit, started = self._calling
            if clock.monotonic() - started < seconds:
                return None
            if isinstance(unit, Part) and unit.probed:
                return None
            staying = set(unit)
            others = [item for item in self._items if item not in staying]
            key = unit[0].ordering_key
            if key and any(item.ordering_key == key for item in others):
                return None
            self._items[:] = unit
            durability.unflushed = []
            self._units.clear()
            return others
