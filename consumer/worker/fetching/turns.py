"""Keep a slow source of deliveries from holding up the others, without stopping it.

Each topic or queue is a source, and the events that wait in PostgreSQL are one more. A source that has used up its turn
sits out for a fixed time, or until the others have no work. That wait is elapsed time, so all that the others cost
counts towards it, including reading, decoding and acknowledging the events that they ignore.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple

from consumer.ledger import LeasedRetry
from consumer.processing.outcomes import Item
from outbox import clock
from outbox.transport import Delivery, topic_of

#: The source of the deliveries that are leased from PostgreSQL. No topic has this name.
RETRIES: Final = ":retries"
#: The processing time after which a source lets the others go first.
_TURN_SECONDS = 0.25
#: How long a source sits out. With the turn that another has begun by then, it waits for about a second.
_SIT_OUT_SECONDS = 0.75


def source_of(delivery: Delivery) -> str:
    if isinstance(delivery, LeasedRetry):
        return RETRIES
    return topic_of(delivery.stream)


class _SitOut(NamedTuple):
    """Ordered by the length of the turn that caused it. `ends_at` is by `clock.monotonic`."""

    turn_seconds: float
    ends_at: float


class Turns:
    """The time that each source has used of its turn, or the time at which it may have the next one."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._used_seconds = defaultdict[str, float](float)
        self._sit_outs: dict[str, _SitOut] = {}

    @property
    def spent(self) -> set[str]:
        """The sources that sit out."""
        return set(self._sit_outs)

    def charge(self, items: Iterable[Item]) -> None:
        """Add finished items to their sources' turns. Calls that end while a source sits out do not prolong that."""
        durations = defaultdict[str, list[float]](list)
        for item in items:
            durations[source_of(item.delivery)].append(item.seconds)
        for source in durations.keys() - self.spent:
            calls = durations[source]
            self._used_seconds[source] += max(*calls, sum(calls) / self._concurrency)  # concurrent calls overlap
            if self._used_seconds[source] >= _TURN_SECONDS:
                turn_seconds = self._used_seconds.pop(source)
                self._sit_outs[source] = _SitOut(turn_seconds, clock.monotonic() + _SIT_OUT_SECONDS)

    def readmit_due(self) -> None:
        """Give a new turn to the sources that have sat out for long enough."""
        now = clock.monotonic()
        self._sit_outs = {source: sit_out for source, sit_out in self._sit_outs.items() if sit_out.ends_at > now}

    def start_round(self) -> None:
        """Call when only the sources that sit out may have work. The one whose last turn was shortest returns early.

        A quick source thus fills the whole time for which a slow one sits out. Sources without work get a whole turn.
        """
        self._used_seconds.clear()
        if self._sit_outs:
            quickest = min(self._sit_outs, key=self._sit_outs.__getitem__)
            del self._sit_outs[quickest]
