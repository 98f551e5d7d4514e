"""Adapt read and fetch sizes to recent payload sizes and handler times.

A fetch is a set of deliveries that are acknowledged together. Each handler call in it has its own transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final

from consumer.processing.outcomes import Item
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

    Attributes:
        count: Deliveries to request per stream.
        timed_size: Deliveries that fit in a fetch's target time.
    """

    def __init__(self, maximum: int, streams: Callable[[], int], *, after_crash: bool, jobs: bool) -> None:
        self._maximum = maximum
        self._streams = streams
        self._jobs = jobs
        divisor = _CRASH_DIVISOR if after_crash else 1
        self._limit = max(1, maximum // divisor)  # grows back to the maximum
        self.count = 1 if jobs else min(_FIRST_COUNT, maximum)
        self.timed_size = maximum
        self._retry_limit = maximum  # from the time that the last retries took
        self._job_seconds = 0.0  # moving average; 0 if unknown
        self._first_call_at: float | None = None  # start of the fetch's first single-event handler
        self._has_finished_transaction = False  # in this fetch
        self._ignore_overrun = False  # the previous fetch overran without finishing a delivery

    @property
    def batch(self) -> int:
        """The maximum number of deliveries in the next fetch."""
        return min(self._limit, self.timed_size)

    @property
    def retry_count(self) -> int:
        """The number of retries to lease. They may be much slower than the new events that `count` is sized for."""
        return min(self.count, self._retry_limit)

    def fetch_size(self, fetched: Sequence[Delivery]) -> int:
        """Return how many of the fetched deliveries form the next fetch: `batch`, or fewer if they are large."""
        fetch = fetched[: self.batch]
        if bytes_of(fetch) <= FETCH_BYTES:
            return len(fetch)
        return max(1, sum(total <= FETCH_BYTES for total in accumulate(bytes_of([delivery]) for delivery in fetch)))

    def record_read(self, found: Sequence[Delivery]) -> None:
        """Update the size of the next read."""
        if size := bytes_of(found):
            room = READ_BYTES * len(found) // size // self._streams()
            # Read only a few fetches ahead, leaving the rest to other workers.
            self.count = max(1, min(room, 4 * self.count, self._limit, 4 * self.timed_size))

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
        if self._first_call_at is None or not self._has_finished_transaction or self._ignore_overrun:
            return False
        return clock.monotonic() >= self._first_call_at + _OVERRUN_SECONDS

    def end(self, items: Sequence[Item], handler_seconds: float) -> None:
        """Update the sizes from a fetch's outcomes and the time spent on single-event handlers.

        Per-fetch overhead and batch handlers are excluded, because smaller fetches would only incur them more often.
        """
        finished = [item for item in items if item.outcome is not None]
        self._ignore_overrun = self.is_overrun and not finished  # otherwise a slow rollback could repeat forever
        self._limit = min(self._maximum, self._limit + self._limit // 8 + 1)
        single_calls = sum(item.is_single for item in finished)
        if single_calls:
            self.timed_size = max(1, int(single_calls * _BATCH_SECONDS / max(handler_seconds, 1e-6)))
        elif finished:  # the time of earlier single events must not keep batches small
            self.timed_size = min(4 * self.timed_size, self._maximum)
        if finished and finished[0].leased_retry:
            self._retry_limit = 4 * self.timed_size if single_calls else self._maximum
        if self._jobs:
            latest = max(1e-6, handler_seconds / max(1, len(finished)))
            if self._job_seconds:
                self._job_seconds = (1 - _LATEST_WEIGHT) * self._job_seconds + _LATEST_WEIGHT * latest
            else:
                self._job_seconds = latest
            self.count = max(1, min(self.count, int(_PREFETCH_SECONDS / self._job_seconds)))
