"""Adapt read and fetch sizes to the recent payload sizes and handler times of each source.

A fetch is a set of deliveries that are acknowledged together. Each handler call in it has its own transaction.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import Final

from consumer.processing.outcomes import Item
from consumer.worker.sources import deliveries_by_source, items_by_source
from outbox import clock
from outbox.transport import Delivery
from outbox.transport.types import READ_BYTES, bytes_of

#: Target time per fetch for single-event handlers, estimated from the previous fetch.
_BATCH_SECONDS = 0.5
#: After this time, a fetch's finished deliveries are acknowledged and its unstarted jobs are released.
_OVERRUN_SECONDS = 1.0
#: A delivery that has waited this long for a free handler is released to other workers, where order allows.
RELEASE_SECONDS = 1.0
#: Target total run time of jobs claimed together, estimated from a moving average.
_PREFETCH_SECONDS = 0.1
#: Weight of the latest fetch in that average.
_LATEST_WEIGHT = 0.25
#: Divisor of the fetch size after a crash, so that another crash affects fewer deliveries. The size then grows by an
#: eighth per fetch.
_CRASH_DIVISOR = 4
#: Handler times are unknown at first, so the count starts small and grows at most fourfold per read.
_FIRST_COUNT: Final = 16
#: Encoded size of a fetch. Its events are decoded together, and JSON can take 30 times its size as Python objects.
FETCH_BYTES: Final = 4 << 20


class BatchSizer:
    """Chooses one worker's read and fetch sizes.

    Args:
        maximum: Maximum deliveries per fetch and per read of a stream.
        streams: Returns the number of streams read together.
        after_crash: The previous process crashed, and the cause may be redelivered.
        jobs: The worker reads queues, where unread jobs remain available to other workers.
    """

    def __init__(self, maximum: int, streams: Callable[[], int], *, after_crash: bool, jobs: bool) -> None:
        self._maximum = maximum
        self._streams = streams
        self._jobs = jobs
        divisor = _CRASH_DIVISOR if after_crash else 1
        self._limit = max(1, maximum // divisor)  # grows back to the maximum
        self._default_count = 1 if jobs else min(_FIRST_COUNT, maximum)  # of the sources that `_counts` lacks
        self._counts: dict[str, int] = {}  # by source, like the next two
        self._timed_sizes: dict[str, int] = {}  # the deliveries that fit in a fetch's target time
        self._job_seconds: dict[str, float] = {}  # moving average
        self._first_call_at: float | None = None  # start of the fetch's first single-event handler
        self._has_finished_transaction = False  # in this fetch
        self._ignore_overrun = False  # the previous fetch overran without finishing a delivery

    @property
    def batch(self) -> int:
        """The maximum number of deliveries in the next fetch."""
        return min(self._limit, max(self._timed_sizes.values(), default=self._maximum))

    def count(self, source: str) -> int:
        """Return the number of deliveries to request from each stream of the source."""
        count = self._counts.get(source, self._default_count)
        return min(count, 4 * self._timed_size(source))  # read only a few fetches ahead, leaving the rest to others

    def set_counts(self, counts: Mapping[str, int], default: int) -> None:
        """Replace the counts by source. A pool of handlers calls this instead of `record_read` and `end`."""
        self._counts = dict(counts)
        self._default_count = default

    def fetch_size(self, fetched: Sequence[Delivery]) -> int:
        """Return how many of the fetched deliveries, which are grouped by source, fit in a fetch's time and size."""
        size = 0
        room = 1.0  # the unused share of the target time
        for source, deliveries in deliveries_by_source(fetched[: self._limit]).items():
            timed_size = self._timed_size(source)
            size += min(len(deliveries), int(room * timed_size))
            room -= len(deliveries) / timed_size
            if room <= 0:
                break
        fetch = fetched[:size]
        if bytes_of(fetch) <= FETCH_BYTES:
            return len(fetch)
        return max(1, sum(total <= FETCH_BYTES for total in accumulate(bytes_of([delivery]) for delivery in fetch)))

    def record_read(self, found: Sequence[Delivery]) -> None:
        """Update the size of each source's next read."""
        for source, deliveries in deliveries_by_source(found).items():
            room = READ_BYTES * len(deliveries) // max(1, bytes_of(deliveries)) // self._streams()
            self._counts[source] = max(1, min(room, 4 * self.count(source), self._limit))

    def begin(self) -> None:
        """Start a fetch."""
        self._first_call_at = None
        self._has_finished_transaction = False

    def handler_started(self, items: Sequence[Item]) -> None:
        """Start the timer at the fetch's first single-event handler call."""
        if self._first_call_at is None and items and items[0].is_single:
            self._first_call_at = clock.monotonic()

    def transaction_finished(self) -> None:
        """Record that a transaction has finished."""
        self._has_finished_transaction = True

    @property
    def is_overrun(self) -> bool:
        """Whether to end the fetch early, so that acknowledgements and unstarted jobs are not delayed."""
        return self.has_run_for(_OVERRUN_SECONDS)

    def has_run_for(self, seconds: float) -> bool:
        """Return whether the fetch's single-event handlers have taken this long, and ending it would leave progress."""
        if self._first_call_at is None or not self._has_finished_transaction or self._ignore_overrun:
            return False
        return clock.monotonic() >= self._first_call_at + seconds

    def end(self, items: Sequence[Item], time_limit: float = math.inf) -> None:
        """Update the sizes from the outcomes and durations of a fetch, which was allowed `time_limit` seconds."""
        finished = [item for item in items if item.outcome is not None]
        was_ended = self.is_overrun or self.has_run_for(time_limit)
        self._ignore_overrun = was_ended and not finished  # otherwise a slow rollback could repeat forever
        self._limit = min(self._maximum, self._limit + self._limit // 8 + 1)
        for source, own in items_by_source(finished).items():
            self._record_calls(source, own)

    def _record_calls(self, source: str, finished: Sequence[Item]) -> None:
        """Exclude per-fetch overhead and batch handlers, because smaller fetches would only incur them more often."""
        single_calls = [item.seconds for item in finished if item.is_single]
        seconds = max(sum(single_calls), 1e-6)
        if single_calls:
            self._timed_sizes[source] = max(1, int(len(single_calls) * _BATCH_SECONDS / seconds))
        else:  # the time of earlier single events must not keep batches small
            self._timed_sizes[source] = min(4 * self._timed_size(source), self._maximum)
        if self._jobs:
            latest = seconds / len(finished)
            average = (1 - _LATEST_WEIGHT) * self._job_seconds.get(source, latest) + _LATEST_WEIGHT * latest
            self._job_seconds[source] = average
            self._counts[source] = max(1, min(self.count(source), int(_PREFETCH_SECONDS / average)))

    def _timed_size(self, source: str) -> int:
        return self._timed_sizes.get(source, self._maximum)
