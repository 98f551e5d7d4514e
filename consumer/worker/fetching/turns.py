"""Share a worker's time between its sources, by elastic round robin with a cap.

In a round, each source has one turn. The turn ends when the source has used its allowance of elapsed time, or has no
work. The source that has waited longest goes first. A source that used its whole allowance in the last round has its
turn alone, and the others share their reads and fetches. Therefore, for any number of sources:

* A source with work waits for at most one turn and one call of each other source.
* Beside slow calls, a source with a backlog works for a second in each round.

With concurrency, the allowance applies to each slot, so a source that has only some of them keeps its turn for longer.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from consumer.processing.outcomes import Item
from consumer.worker.sources import deliveries_by_source, items_by_source
from outbox import clock
from outbox.transport import Delivery

#: The shortest allowance, which keeps the cost of changing turns small.
_TURN_SECONDS = 0.25
#: The longest allowance, which bounds the wait for a source of quick calls.
_MAX_TURN_SECONDS = 1.0


class Turns:
    """The rotation of the sources, and the time that each has used in this round.

    Attributes:
        spent: The sources that have used their allowance.
    """

    def __init__(self) -> None:
        self.spent: set[str] = set()
        self._rotation: list[str] = []  # the source that has waited longest comes first
        # The sources that were spent in the last round. They keep their places until their turns in this one end.
        self._due: set[str] = set()
        self._used_seconds: dict[str, float] = {}
        self._longest_calls: dict[str, float] = {}  # in seconds
        self._last_longest_calls: dict[str, float] = {}  # of the last round
        self._charged_until = clock.monotonic()

    def next_due(self, supplied: Collection[str]) -> str | None:
        """Return the source that must be asked for work before the others are, apart from the `supplied` ones."""
        return next((source for source in self._rotation if source in self._due and source not in supplied), None)

    def in_order(self, supplied: Collection[str]) -> list[str]:
        """Return those of the sources with fetched work that may run it now, in the order of their turns."""
        sources = [source for source in supplied if source not in self._rotation]
        for source in self._rotation:
            if source in supplied and source not in self.spent:
                sources.append(source)
            if source in self._due:  # the rest wait for the end of its turn
                break
        return sources

    def is_shared(self, sources: Iterable[str]) -> bool:
        """Return whether there are several sources, counting those that had work in this round or the last."""
        return len({*sources, *self._longest_calls, *self._last_longest_calls}) > 1

    def seconds_left(self, sources: Collection[str]) -> float:
        """Return the time until the first of these turns ends. A source that has the worker to itself has no limit."""
        if not self.is_shared(sources):
            return math.inf
        return min(self._allowance(source) - self._used_seconds.get(source, 0.0) for source in sources)

    def pass_over(self, source: str) -> None:
        """End the turn of a due source that has no work."""
        self._due.discard(source)
        self._move_to_end(source)

    def start_round(self) -> None:
        """Call when only the spent sources may have work."""
        self._due = self.spent.intersection(self._rotation[:-1])  # the last one has not waited for another
        self.spent = set()
        self._used_seconds = {}
        self._last_longest_calls = self._longest_calls
        self._longest_calls = {}

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Charge the time within the block to no source."""
        started = clock.monotonic()
        try:
            yield
        finally:
            self._charged_until += clock.monotonic() - started

    def charge(self, items: Iterable[Item], slots: int = 1) -> None:
        """Charge finished items, of which `slots` can run at once, and the rest of the time since the last charge."""
        groups = items_by_source(items)
        self._charge({source: [item.seconds for item in group] for source, group in groups.items()}, slots)

    def charge_reading(self, found: Iterable[Delivery]) -> None:
        """Charge the time since the last charge to deliveries that may not finish soon."""
        groups = deliveries_by_source(found)
        self._charge({source: [0.0] * len(group) for source, group in groups.items()}, 1)

    def _charge(self, calls: Mapping[str, Sequence[float]], slots: int) -> None:
        """Charge each source the seconds of its deliveries' calls, and each delivery an equal share of the overhead."""
        if not calls:
            return
        now = clock.monotonic()
        overhead = 0.0  # ending a lone source's turn sooner would only cost a read of the idle ones
        if self.is_shared(calls):
            overhead = max(0.0, now - self._charged_until - sum(map(sum, calls.values())) / slots)
        overhead_per_delivery = overhead / sum(map(len, calls.values()))
        self._charged_until = now
        for source, seconds in calls.items():
            self._longest_calls[source] = max(self._longest_calls.get(source, 0.0), *seconds)
        for source, seconds in calls.items():
            used = self._used_seconds.get(source, 0.0) + sum(seconds) / slots + overhead_per_delivery * len(seconds)
            self._used_seconds[source] = used
            # One long call ends the turn, or the source would take back the slot of that call.
            if max(used, self._longest_calls[source]) >= self._allowance(source):
                self.spent.add(source)
                self._due.discard(source)
            if source not in self._due:
                self._move_to_end(source)

    def _move_to_end(self, source: str) -> None:
        if source in self._rotation:
            self._rotation.remove(source)
        self._rotation.append(source)

    def _allowance(self, source: str) -> float:
        """Return the longest call of another source in this round or the last, within the limits of a turn."""
        calls = [*self._longest_calls.items(), *self._last_longest_calls.items()]
        longest = max((seconds for other, seconds in calls if other != source), default=0.0)
        return max(_TURN_SECONDS, min(longest, _MAX_TURN_SECONDS))
