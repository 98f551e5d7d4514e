"""Read new deliveries from Redis. Prefetching lets Redis, PostgreSQL and the worker run concurrently."""

from __future__ import annotations

import sys
import threading
from collections import Counter, deque
from contextlib import suppress
from operator import attrgetter

from consumer.worker.batch_size import FETCH_BYTES, BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import PREFETCHED, Deliveries
from consumer.worker.subscription import Subscription
from outbox import clock
from outbox.errors import GroupLost, NodeUnavailable, StreamUnusable, TransportError
from outbox.loggers import Logger
from outbox.transport import Delivery, decode_ahead, topic_of
from outbox.transport.types import READ_BYTES, bytes_of

_log = Logger("consumer.worker")

#: Prefetch only while processing a fetch larger than this.
_PREFETCH_ABOVE = 100
#: Maximum entries in one reply, across all streams and regardless of recent sizes: each may be a megabyte. Measuring
#: them in a script instead would quadruple the load on Redis.
_PAGE = 96
#: Consecutive failed reads after which recreating the groups is evidently not the remedy.
_MAX_REOPENS = 2

_Read = tuple[list[str], int]  # streams, and the number of deliveries that each may still contribute to the round


class DeliveryReader:
    """Reads in pages, and prefetches while there is a backlog."""

    def __init__(
        self, context: WorkerContext, subscription: Subscription, sizer: BatchSizer, deliveries: Deliveries
    ) -> None:
        self._consumer = context.consumer
        self._transport = context.transport
        self._name = context.name
        self._stopping = context.stopping
        self._subscription = subscription
        self._sizer = sizer
        self._deliveries = deliveries
        self._prefetching: threading.Thread | None = None  # until its result is taken
        self._prefetch_error: Exception | None = None
        self._has_backlog = False  # the last read returned the full count
        self._active: set[str] = set()  # the streams whose last read returned deliveries
        self._latest = ""  # the stream of the last delivery
        self._failed_reads = 0
        # A read that stops early must starve no stream or queue, so the next one starts elsewhere.
        self._next_stream = 0
        self._queue_tried_at: dict[str, float] = {}  # by `clock.monotonic`. The least recently tried comes first
        self._unfinished: list[_Read] = []  # the rest of the current round

    def read(self, streams: list[str], wait: float) -> list[Delivery]:
        """Return prefetched or new deliveries, blocking for at most `wait` seconds.

        Raises:
            TransportError: Redis is unavailable, or reads keep failing although the groups were recreated.
        """
        try:
            found = self._take_prefetched() or self._read_from(streams, wait)
            self._has_backlog = len(found) >= self._largest_count(streams)
            self._record_active(streams, found)
            self._failed_reads = 0
            return found
        except (GroupLost, StreamUnusable) as error:
            self._failed_reads += 1
            if self._failed_reads > _MAX_REOPENS:
                raise
            if not isinstance(error, NodeUnavailable):  # `open` reports the streams of that node
                text = "consumer %s is recreating its consumer groups: %s"
                _log.warning(text, self._consumer.name, error, extra={"action": "group_lost"})
            self._subscription.open()
            return []

    def prefetch(self, streams: list[str], running: int, waiting: int) -> None:
        """Prefetch if there is a backlog and processing is fast enough that the deliveries will not wait long."""
        is_fast = running > _PREFETCH_ABOVE and not waiting
        if self._has_backlog and is_fast and streams and not (self._consumer.has_queues or self._prefetching):
            thread = threading.Thread(target=self._prefetch, args=(streams,), name="read-ahead", daemon=True)
            with suppress(RuntimeError):  # no thread available: the worker reads on demand
                thread.start()
                self._prefetching = thread  # only a started thread can be joined

    def wait_for_prefetch(self) -> None:
        """Thread-safe."""
        if thread := self._prefetching:
            thread.join()

    def _prefetch(self, streams: list[str]) -> None:
        try:
            self._deliveries.add(self._read_pages(streams, 0), PREFETCHED)
        except Exception as error:
            self._prefetch_error = error

    def _take_prefetched(self) -> list[Delivery]:
        """Return the prefetched deliveries as if they had just been read, or raise the error of that read."""
        self.wait_for_prefetch()
        error = self._prefetch_error
        self._prefetching = None
        self._prefetch_error = None
        if error:
            raise error
        return self._deliveries.forget(self._deliveries.of(PREFETCHED))

    def _read_from(self, streams: list[str], wait: float) -> list[Delivery]:
        """Read from all streams. If the read size is below the number of queues, try them round-robin first."""
        if not streams:  # other workers own all lanes
            self._stopping.wait(wait)
            return []
        if self._consumer.has_queues and self._largest_count(streams) < len(streams):
            for queue in sorted(streams, key=lambda each: self._queue_tried_at.get(each, 0.0)):
                self._queue_tried_at[queue] = clock.monotonic()
                found = self._transport.read(self._consumer.name, self._name, [queue], self._count([queue]), 0)
                if found:
                    return found
        return self._read_pages(streams, wait)

    def _record_active(self, streams: list[str], found: list[Delivery]) -> None:
        self._active.difference_update(streams)
        self._active.update(map(attrgetter("stream"), found))
        if found:
            self._latest = found[-1].stream

    def _count(self, streams: list[str]) -> int:
        """Return the count of a request, which all its streams share. It suits those that are likely to have work."""
        likely = streams
        if len(streams) > 1:
            likely = [stream for stream in streams if stream in self._active] or [self._latest]
        return min(self._sizer.count(topic_of(stream)) for stream in likely)

    def _largest_count(self, streams: list[str]) -> int:
        return max((self._sizer.count(topic_of(stream)) for stream in streams), default=1)

    def _read_pages(self, streams: list[str], wait: float) -> list[Delivery]:
        """Continue the current round, or start one. A round reads each stream up to the count of its source."""
        unfinished = self._unfinished
        self._unfinished = []
        current = set(streams)
        count = self._largest_count(streams)
        reads = [(each, min(left, self._count(each))) for each, left in unfinished if current.issuperset(each)]
        found = self._read_shared(reads, count, 0)
        if found:
            return found
        if len(streams) <= _PAGE:
            return self._read_shared([(streams, self._count(streams))], count, wait)
        self._next_stream = (self._next_stream + _PAGE) % len(streams)
        rotated = streams[self._next_stream :] + streams[: self._next_stream]
        parts = [rotated[at : at + _PAGE] for at in range(0, len(rotated), _PAGE)]
        found = self._read_shared([(part, self._count(part)) for part in parts], count, 0)
        if found or not wait:
            return found
        return self._read_shared([(streams, self._count(streams))], count, wait)  # all are empty, so block on them

    def _read_shared(self, first: list[_Read], count: int, wait: float) -> list[Delivery]:
        """Read one page for each set of streams, then pages of each stream that filled its share, up to READ_BYTES.

        If the largest `count` allows prefetching, stop after one fetch and leave the rest of the round to the next
        call: a prefetch overlaps with only one fetch, so the worker would wait for a larger read.
        """
        found = list[Delivery]()
        size = 0
        reads = deque(first)
        limit = max(count, self._sizer.batch) if count > _PREFETCH_ABOVE else sys.maxsize
        while reads and size < READ_BYTES:
            if len(found) >= limit:
                self._unfinished = list(reads)
                break
            streams, remaining = reads.popleft()
            share = min(remaining, limit - len(found), max(1, _PAGE // max(1, len(streams))))
            try:
                page = self._transport.read(self._consumer.name, self._name, streams, share, wait)
            except (TransportError, GroupLost, StreamUnusable):
                if not found:
                    raise
                break  # keep the claimed deliveries; the next read handles the error
            found += page
            size += bytes_of(page)
            if len(page) >= share:
                counts = Counter(map(attrgetter("stream"), page))
                taken = self._count(streams) - remaining + share  # by each stream that filled its share, in this round
                rests = [([stream], self._count([stream]) - taken) for stream in streams if counts[stream] >= share]
                reads.extend((each, rest) for each, rest in rests if rest > 0)
                # In a cluster, a blocking read ends with the first reply, although the others may have a backlog too.
                if wait and share < remaining:
                    silent = [stream for stream in streams if stream not in counts]
                    if len(silent) > 1:
                        reads.append((silent, remaining))
            wait = 0
        if size <= FETCH_BYTES:
            decode_ahead(found)  # in a prefetch, while the worker waits for PostgreSQL
        return found
