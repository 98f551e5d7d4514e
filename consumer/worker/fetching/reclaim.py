"""Reclaim expired deliveries and isolate suspected poison messages.

A claim expires when it is not renewed for ``CONSUMER_CLAIM_SECONDS``, by the Redis clock.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.crashes.isolation import SUSPECT_AFTER
from consumer.worker.deliveries import SUSPECT, Deliveries
from consumer.worker.subscription import Subscription
from outbox import clock
from outbox.scheduler import Timer
from outbox.transport import Delivery, topic_of
from outbox.transport.types import READ_BYTES, bytes_of

#: Delay between reclaim scans, as a multiple of the last scan's duration. It limits the load from long pending lists to
#: about 2% of the server's time.
_SCAN_DELAY_FACTOR = 50.0


class Reclaimer:
    """Scans the group's pending deliveries, one page per stream at a time.

    Args:
        available: Returns the streams to scan.
    """

    def __init__(
        self,
        context: WorkerContext,
        subscription: Subscription,
        sizer: BatchSizer,
        deliveries: Deliveries,
        available: Callable[[], list[str]],
    ) -> None:
        self._context = context
        self._settings = context.settings
        self._subscription = subscription
        self._sizer = sizer
        self._deliveries = deliveries
        self._available = available
        rest_factor = 1.0  # by which a resting worker lengthens the interval between scans
        if not context.consumer.has_queues:
            rest_factor = self._settings.claim_seconds / 4 / self._settings.check_seconds
        self._next_scan = context.pace.timer(rest_factor)
        self._next_suspect = Timer()
        self._cursors: dict[str, str | None] = {}  # None once the current scan has completed the stream
        self._scan_seconds = 0.0  # spent in the current scan since it last found a delivery

    @property
    def due_at(self) -> float:
        """The monotonic time of the next scan."""
        return self._next_scan.due_at

    @property
    def is_suspect_overdue(self) -> bool:
        """Whether a suspected poison message has waited long enough to run although there is other work."""
        return self._next_suspect.is_due() and self._deliveries.has(SUSPECT)

    def reclaim(self, spent: Collection[str] = ()) -> list[Delivery]:
        """Add abandoned deliveries, and return those that are not suspects. Does nothing while a suspect waits.

        The scan of the `spent` topics continues in a later call.
        """
        if not (self._next_scan.is_due() and self._subscription.is_open) or self._deliveries.has(SUSPECT):
            return []
        self._subscription.retry_unreadable()
        found = self._scan(spent)
        # The highest delivery count runs last, because the others may only have been fetched with that event.
        suspects = sorted((d for d in found if d.count > SUSPECT_AFTER), key=lambda delivery: delivery.count)
        if suspects:
            self._recount([replace(suspect, count=suspect.count - 1) for suspect in suspects])
            self._deliveries.add(suspects, SUSPECT)
            self._next_suspect.reset(self._settings.claim_seconds / 2)
        others = [delivery for delivery in found if delivery.count <= SUSPECT_AFTER]
        self._deliveries.add(others)
        return others

    def next_suspect(self) -> list[Delivery]:
        """Return the next suspected poison message whose claim this worker still has, and count its delivery."""
        while True:
            first = self._deliveries.of(SUSPECT)[:1]
            if not (first and self._context.suspect_lock.acquire()):
                return []
            still_owned = self._recount(first)
            if still_owned:
                self._deliveries.put_back(first)
                return first
            self._deliveries.forget(first)

    def _scan(self, spent: Collection[str]) -> list[Delivery]:
        """Claim a page of each stream that the scan has not completed, up to READ_BYTES."""
        found = list[Delivery]()
        size = 0
        started = clock.monotonic()
        streams = [stream for stream in self._available() if self._cursors.get(stream, "") is not None]
        for stream in streams:
            if size < READ_BYTES and topic_of(stream) not in spent:
                cursor = self._cursors.get(stream)
                claim = self._subscription.claim(stream, self._settings.claim_seconds, self._sizer.count, cursor)
                self._cursors[stream] = claim.cursor if claim else None
                if claim:
                    found += claim.deliveries
                    size += bytes_of(claim.deliveries)
        if found:
            self._scan_seconds = 0.0
        else:
            self._scan_seconds = self._scan_seconds + clock.monotonic() - started
        if all(self._cursors.get(stream, "") is None for stream in streams):
            longest = max(self._settings.check_seconds, self._settings.claim_seconds / 4)
            delay = min(max(self._settings.check_seconds, self._scan_seconds * _SCAN_DELAY_FACTOR), longest)
            self._next_scan.reset(delay)
            self._cursors = {}
            self._scan_seconds = 0.0
        return found

    def _recount(self, deliveries: list[Delivery]) -> list[Delivery]:
        return self._context.transport.recount(self._context.consumer.name, self._context.name, deliveries)
