"""Keep a slow source of deliveries from holding up the others, without stopping it.

Each topic or queue is a source, and the events that wait in PostgreSQL are one more. A source that has used up its turn
sits out for as long as it ran, up to a limit, or until the others have no work. That wait is elapsed time, so all that
the others cost counts towards it, including reading, decoding and acknowledging the events that they ignore.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from consumer.ledger import LeasedRetry
from consumer.processing.outcomes import Item
from outbox import clock
from outbox.transport import Delivery, topic_of

#: The source of the deliveries that are leased from PostgreSQL. No topic has this name.
RETRIES: Final = ":retries"
#: The processing time after which a source lets the others go first.
_TURN_SECONDS = 0.25
#: The longest that a source sits out. With the turn that another has begun by then, it waits for about a second.
_MAX_SIT_OUT_SECONDS = 0.75


def source_of(delivery: Delivery) -> str:
    if isinstance(delivery, LeasedRetry):
        return RETRIES
    return topic_of(delivery.stream)


class Turns:
    """The time that each source has used of its turn, or the time at which it may have the next one."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._used_seconds = defaultdict[str, float](float)
        self._returns_at: dict[str, float] = {}  # by `clock.monotonic`, for the sources that sit out

    @property
    def spent(self) -> set[str]:
        """The sources that sit out."""
        return set(self._returns_at)

    def charge(self, items: Iterable[Item]) -> None:
        """Add finished items to their sources' turns. Calls that end while a source sits out do not prolong that."""
        durations = defaultdict[str, list[float]](list)
        for item in items:
            durations[source_of(item.delivery)].append(item.seconds)
        for source in durations.keys() - self.spent:
            calls = durations[source]
            self._used_seconds[source] += max(*calls, sum(calls) / self._concurrency)  # concurrent calls overlap
            if self._used_seconds[source] >= _TURN_SECONDS:
                seconds = min(self._used_seconds.pop(source), _MAX_SIT_OUT_SECONDS)
                self._returns_at[source] = clock.monotonic() + seconds

    def readmit_due(self) -> None:
        """Give a new turn to the sources that have sat out for long enough."""
        now = clock.monotonic()
        self._returns_at = {source: at for source, at in self._returns_at.items() if at > now}

    def readmit_next(self) -> None:
        """Call when no source that has a turn has work. Those start afresh, and the first that would return does so."""
        self._used_seconds.clear()
        if self._returns_at:
            first = min(self._returns_at, key=self._returns_at.__getitem__)
            del self._returns_at[first]
