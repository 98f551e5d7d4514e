"""Share a worker's time between its sources, by elastic round robin with a cap.

In a round, each source has one turn. The turn ends when the source has used its allowance of elapsed time, or has no
work. A source that used its whole allowance in the last round is due: it has its turn alone, and the one that has
waited longest goes first. The others are quiet. They share their reads and fetches, and spend their allowances in
intervals between the fetches of the due sources. Therefore, for any number of sources:

* A quiet source waits for about a second, the running call, and the work of other quiet sources.
* A due source waits for about a second, a quarter of a second for each further source, and one call of each.
* Beside slow calls, the sources with a backlog share three quarters of a second in each round, and each has a
  quarter of its own.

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
#: The longest allowance. The busy sources share its excess over the shortest, so that each further one prolongs a round
#: only by the shortest.
_MAX_TURN_SECONDS = 1.0
#: The time between two intervals for the quiet sources. Each interval costs at least a read.
_QUIET_SECONDS = 0.5


class Turns:
    """The rotation of the sources, and the time that each has used in this round.

    Attributes:
        spent: The sources that have used their allowance.
        is_interval: The due sources wait until the quiet ones have no work.
    """

    def __init__(self) -> None:
        self.spent: set[str] = set()
        self.is_interval = False
        self._rotation: list[str] = []  # the source that has waited longest comes first
        # The sources that were spent in the last round. They keep their places until their turns in this one end.
        self._due: set[str] = set()
        self._used_seconds: dict[str, float] = {}
        self._last_used_seconds: dict[str, float] = {}  # of the last round
        self._longest_calls: dict[str, float] = {}  # in seconds
        self._last_longest_calls: dict[str, float] = {}  # of the last round
        self._charged_until = clock.monotonic()
        self._quiet_asked_at = self._charged_until

    @property
    def not_quiet(self) -> set[str]:
        """The sources that a shared read must omit."""
        return self.spent | self._due

    def next_due(self, supplied: Collection[str]) -> str | None:
        """Return the source that must be asked for work before the others are, apart from the `supplied` ones."""
        if self.is_interval:
            return None
        return next((source for source in self._rotation if source in self._due and source not in supplied), None)

    def in_order(self, supplied: Collection[str]) -> list[str]:
        """Return those of the sources with fetched work that may run it now, in the order of their turns."""
        sources = [source for source in supplied if source not in self._rotation]
        not_quiet = self.not_quiet
        sources += [source for source in self._rotation if source in supplied and source not in not_quiet]
        due = self.next_due(())
        if due is not None and due in supplied:  # the rest wait for the end of its turn
            sources.append(due)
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

    def end_interval(self) -> None:
        """Call when the quiet sources have no work."""
        self.is_interval = False
        self._quiet_asked_at = clock.monotonic()

    def start_round(self) -> None:
        """Call when only the spent sources may have work."""
        self.end_interval()
        self._due = self.spent
        if self._due.issubset(self._rotation[-1:]):  # it has not waited for another, and none waits for it
            self._due = set()
        self.spent = set()
        self._last_used_seconds = self._used_seconds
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
        self.is_interval = bool(self._due) and now >= self._quiet_asked_at + _QUIET_SECONDS

    def _move_to_end(self, source: str) -> None:
        if source in self._rotation:
            self._rotation.remove(source)
        self._rotation.append(source)

    def _allowance(self, source: str) -> float:
        """Return the longest call of another source in this round or the last, within the limits of a turn."""
        calls = [*self._longest_calls.items(), *self._last_longest_calls.items()]
        longest = max((seconds for other, seconds in calls if other != source), default=0.0)
        if longest <= _TURN_SECONDS:
            return _TURN_SECONDS
        share = (_MAX_TURN_SECONDS - _TURN_SECONDS) / len(self._busy_with_quick_calls() | {source})
        return min(longest, _TURN_SECONDS + share)

    def _busy_with_quick_calls(self) -> set[str]:
        """Return the sources that a longer allowance would keep working, judged by this round and the last."""
        used = [*self._used_seconds.items(), *self._last_used_seconds.items()]
        calls = [*self._longest_calls.items(), *self._last_longest_calls.items()]
        busy = {source for source, seconds in used if seconds >= _TURN_SECONDS}
        slow = {source for source, seconds in calls if seconds >= _MAX_TURN_SECONDS}
        return busy - slow
