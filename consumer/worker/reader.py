"""Read new deliveries from Redis."""

from __future__ import annotations

import logging

from consumer.worker.batch_size import GROUP_BYTES, BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.held import HeldDeliveries
from consumer.worker.subscription import Subscription
from outbox.errors import GroupLost, StreamUnusable, TransportError
from outbox.transport import Delivery, decode_ahead
from outbox.transport.types import READ_BYTES, bytes_of

_log = logging.getLogger("consumer.worker")


#: Prefetch only while processing a group larger than this.
_PREFETCH_ABOVE = 100
#: Maximum streams per read of a backlog. Each returns at least one entry, which may be a megabyte.
_STREAMS_PER_READ = 32
#: Entries decoded at a time, so that a prefetch does not keep the GIL from the worker for long.
_DECODE_PAGE = 256


class DeliveryReader:
    """Reads within a size limit, and prefetches while there is a backlog."""

    def __init__(
        self, context: WorkerContext, subscription: Subscription, sizer: BatchSizer, held: HeldDeliveries
    ) -> None:
        self._consumer = context.consumer
        self._transport = context.transport
        self._name = context.name
        self._subscription = subscription
        self._sizer = sizer
        self._held = held
        self._has_backlog = False  # the last read returned the full count
        self._next_stream = 0  # where a read that stopped at READ_BYTES resumes

    def read(self, wait: float) -> list[Delivery]:
        """Return prefetched or new deliveries, blocking for at most `wait` seconds."""
        if self._subscription.usable is None:
            return []
        try:
            found = self._held.prefetcher.take() or self._read_from(self._subscription.readable, wait)
            self._has_backlog = len(found) >= self._sizer.count
            return found
        except (GroupLost, StreamUnusable) as error:
            _log.warning(
                "consumer %s is recreating its consumer groups: %s",
                self._consumer.name,
                error,
                extra={"action": "group_lost"},
            )
            self._subscription.open()
            return []

    def prefetch(self, batch: int, rest: int) -> None:
        """Prefetch if there is a backlog and processing is fast enough that the deliveries will not wait long."""
        if (
            self._has_backlog
            and not rest
            and batch > _PREFETCH_ABOVE
            and self._subscription.usable
            and not self._consumer.has_queues
        ):
            streams, count = list(self._subscription.readable), self._sizer.count
            self._held.prefetcher.begin(lambda: self._read_all(streams, count, 0))

    def _read_from(self, streams: list[str], wait: float) -> list[Delivery]:
        """Read from all streams. If the read size is below the number of queues, try them round-robin first."""
        read, name = self._transport.read, self._consumer.name
        if self._consumer.has_queues and self._sizer.count < len(streams):
            for _ in streams:
                streams.append(streams.pop(0))
                if found := read(name, self._name, streams[-1:], self._sizer.count, 0):
                    return found
        return self._read_all(streams, self._sizer.count, wait)

    def _read_all(self, streams: list[str], count: int, wait: float) -> list[Delivery]:
        """Read up to `count` deliveries per stream, and decode them if they fit in one group."""
        found = self._read_in_turns(streams, count) if len(streams) > _STREAMS_PER_READ else []
        if not found and (wait or len(streams) <= _STREAMS_PER_READ):
            found = self._transport.read(self._consumer.name, self._name, streams, count, wait)
        if bytes_of(found) <= GROUP_BYTES:
            for start in range(0, len(found), _DECODE_PAGE):  # in a prefetch, while the worker waits for PostgreSQL
                decode_ahead(found[start : start + _DECODE_PAGE])
        return found

    def _read_in_turns(self, streams: list[str], count: int) -> list[Delivery]:
        """Read a few streams at a time without blocking, stopping after READ_BYTES."""
        found, size = list[Delivery](), 0
        first = self._next_stream % len(streams)
        rotated = streams[first:] + streams[:first]
        for start in range(0, len(rotated), _STREAMS_PER_READ):
            some = rotated[start : start + _STREAMS_PER_READ]
            try:
                page = self._transport.read(self._consumer.name, self._name, some, count, 0)
            except (TransportError, GroupLost, StreamUnusable):
                if not found:
                    raise
                break  # keep the claimed deliveries; the next read starts here and handles the error
            self._next_stream += len(some)
            found += page
            size += bytes_of(page)
            if size >= READ_BYTES:
                break
        return found
