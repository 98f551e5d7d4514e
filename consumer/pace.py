"""How much a worker takes at a time: into one read, and into one group, by how large and how quick the last was."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final

from consumer.processing.outcomes import Item
from outbox.transport import Delivery

#: The handlers that are called with one event take about so long at most in one group, by their pace in the last one.
_BATCH_SECONDS = 0.5
#: When they take so long nonetheless, the finished part is acknowledged; a job that has not started goes back to others.
_OVERRUN_SECONDS = 1.0
#: Jobs that are claimed at once take about this long together, by the mean of late.
_PREFETCH_SECONDS = 0.1
#: Weight of the last batch in that mean.
_LATE = 0.25
#: After the end of a process batches have a part of their size, and grow by an eighth each: the next such event takes less along.
_CAREFUL = 4
#: Deliveries are asked for by number, and what they have of bytes is not known before: so few at first, then at most four
#: times as many as the last time, and so many that all streams together bring about this much.
_FIRST_COUNT: Final = 16
READ_BYTES: Final = 16 << 20


class Pace:
    """Of one worker.

    Args:
        most: deliveries in one group, and in one read of a stream, whatever they are like.
        streams: how many are read at a time.
        careful: another process has just died of what may come now.
        jobs: it reads queues, where others can have what is not read.

    Attributes:
        count: how many deliveries to ask of each stream for.
        quick: so many are run in the time for one group.
    """

    def __init__(self, most: int, streams: int, *, careful: bool, jobs: bool) -> None:
        self._most, self._streams, self._jobs = most, streams, jobs
        self._trusted = max(1, most // (_CAREFUL if careful else 1))
        self.count = 1 if jobs else min(_FIRST_COUNT, most)
        self.quick = most
        self._job_seconds = 0.0  # mean of late; 0: not known
        self._began: float | None = None  # the first handler in the group that is called with one event
        self._has_run = False  # something of it
        self._patient = False  # however long it takes

    @property
    def batch(self) -> int:
        """How many deliveries to put into one group."""
        return min(self._trusted, self.quick)

    def has_read(self, found: Sequence[Delivery]) -> None:
        """See how many to ask for the next time."""
        if size := bytes_of(found):
            room = READ_BYTES * len(found) // size // self._streams
            # No more than go into a few groups: what would wait here for long, others can have.
            self.count = max(1, min(room, 4 * self.count, self._trusted, 4 * self.quick))

    def begin(self) -> None:
        """A group begins."""
        self._began, self._has_run = None, False

    def calls(self, items: Sequence[Item]) -> None:
        """A handler is about to be called with this, or none."""
        if self._began is None and items and items[0].is_single:
            self._began = time.monotonic()

    def has_run(self) -> None:
        """Something was started, and is over."""
        self._has_run = True

    @property
    def is_overrun(self) -> bool:
        """Whether no more is to be started in this group: acknowledgements are not delayed for long, and of jobs others are to have the rest."""
        if self._began is None or not self._has_run or self._patient:
            return False
        return time.monotonic() >= self._began + _OVERRUN_SECONDS

    def end(self, items: Sequence[Item], handler_seconds: float) -> None:
        """What has become of a group's items, and how long the handlers took that are called with one event.

        What it costs besides, and a call with many events, would only come more often if there were fewer in each."""
        ended = [item for item in items if item.outcome is not None]
        self._patient = self.is_overrun and not ended  # or what is rolled back each time would go round for ever
        self._trusted = min(self._most, self._trusted + self._trusted // 8 + 1)
        if ran := sum(item.is_single for item in ended):
            self.quick = max(1, int(ran * _BATCH_SECONDS / max(handler_seconds, 1e-6)))
        if self._jobs:
            late = max(1e-6, handler_seconds / max(1, len(ended)))
            self._job_seconds = late if not self._job_seconds else (1 - _LATE) * self._job_seconds + _LATE * late
            self.count = max(1, min(self.count, int(_PREFETCH_SECONDS / self._job_seconds)))


def bytes_of(deliveries: Iterable[Delivery]) -> int:
    """What their fields have together, without the names."""
    return sum(map(len, chain.from_iterable([delivery.fields.values() for delivery in deliveries])))
