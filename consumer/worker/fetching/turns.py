"""Give each source of deliveries that has work an equal share of the worker's time.

Each topic or queue is a source, and the events that wait in PostgreSQL are one more. The method is deficit round robin:
a call cannot be cut short, so a source that overdraws its turn sits out until the others have used as much.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from consumer.ledger import LeasedRetry
from consumer.processing.outcomes import Item
from outbox.transport import Delivery, topic_of

#: The source of the deliveries that are leased from PostgreSQL. No topic has this name.
RETRIES: Final = ":retries"
#: The processing time after which a source lets the others go first.
_TURN_SECONDS = 0.25
#: The most that one call is charged, so that a long job does not stop its queue for as long again.
_MAX_SECONDS = 30.0


def source_of(delivery: Delivery) -> str:
    if isinstance(delivery, LeasedRetry):
        return RETRIES
    return topic_of(delivery.stream)


class Turns:
    """The time that each source has used in the current round."""

    def __init__(self, concurrency: int) -> None:
        self._max_seconds = concurrency * _MAX_SECONDS  # the items of a batch are charged one by one
        self._seconds = defaultdict[str, float](float)

    @property
    def spent(self) -> set[str]:
        """The sources that have used up their turn."""
        return {source for source, seconds in self._seconds.items() if seconds >= _TURN_SECONDS}

    def charge(self, items: Iterable[Item]) -> None:
        for item in items:
            source = source_of(item.delivery)
            used = self._seconds[source] + min(item.seconds, _MAX_SECONDS)
            self._seconds[source] = min(used, self._max_seconds)

    def start_round(self) -> None:
        """Call when only the spent sources may have work. At least one of them gets a new turn.

        A source without work saves no time for later.
        """
        least = min((self._seconds[source] for source in self.spent), default=0.0)
        for source, seconds in self._seconds.items():
            self._seconds[source] = max(0.0, seconds - least)
