"""Read new deliveries from Redis."""

from __future__ import annotations

import logging

from consumer.worker.batch_size import READ_BYTES, BatchSizer, bytes_of
from consumer.worker.context import WorkerContext
from consumer.worker.held import HeldDeliveries
from consumer.worker.subscription import Subscription
from outbox.errors import GroupLost, StreamUnusable, TransportError
from outbox.transport import Delivery, decode_ahead

_log = logging.getLogger("consumer.worker")


#: Prefetch only while processing a group larger than this.
_PREFETCH_ABOVE = 100
#: Maximum entries per stream in one reply, regardless of recent sizes: each may be a megabyte.
_PAGE = 256


class DeliveryReader:
    """Reads in pages, and prefetches while there is a backlog."""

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
            self._held.prefetcher.begin(lambda: self._read_pages(streams, count, 0))

    def _read_from(self, streams: list[str], wait: float) -> list[Delivery]:
        """Read from all streams. If the read size is below the number of queues, try them round-robin first."""
        read, name = self._transport.read, self._consumer.name
        if self._consumer.has_queues and self._sizer.count < len(streams):
            for _ in streams:
                streams.append(streams.pop(0))
                if found := read(name, self._name, streams[-1:], self._sizer.count, 0):
                    return found
        return self._read_pages(streams, self._sizer.count, wait)

    def _read_pages(self, streams: list[str], count: int, wait: float) -> list[Delivery]:
        """Read up to `count` deliveries per stream in pages, stopping after READ_BYTES."""
        found, size = list[Delivery](), 0
        while count > 0:
            try:
                page = self._transport.read(self._consumer.name, self._name, streams, min(count, _PAGE), wait)
            except (TransportError, GroupLost, StreamUnusable):
                if not found:
                    raise
                break  # keep the claimed deliveries; the next read handles the error
            decode_ahead(page)  # while it is in the CPU cache and another thread waits for PostgreSQL
            found += page
            size += bytes_of(page)
            if len(page) < min(count, _PAGE) or size > READ_BYTES:
                break
            count, wait = count - _PAGE, 0
        return found
