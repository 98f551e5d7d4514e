"""Reclaim expired deliveries and isolate suspected poison messages.

A claim expires when it is not renewed for ``CONSUMER_CLAIM_SECONDS``, by the Redis clock.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import SUSPECT, Deliveries
from consumer.worker.subscription import Subscription
from consumer.worker.suspects import SUSPECT_AFTER
from outbox import clock
from outbox.scheduler import Timer
from outbox.transport import Delivery, topic_of
from outbox.transport.types import READ_BYTES, bytes_of

#: Delay between reclaim scans, as a multiple of the last scan's duration. It limits the load from long pending lists to
#: about 2% of the server's time.
_SCAN_DELAY_FACTOR = 50.0
#: The cursor of a stream whose scan has not begun.
_START = ""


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
        self._next_scan = context.pace.timer()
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

    def reclaim(self, skipped: Collection[str] = ()) -> list[Delivery]:
        """Add abandoned deliveries, and return those that are not suspects. Does nothing while a suspect waits.

        A scan ends without the `skipped` topics, so that they do not delay the next one. A later call scans them.
        """
        has_work = self._next_scan.is_due() or bool(self._cursors)
        if not (has_work and self._subscription.is_open) or self._deliveries.has(SUSPECT):
            return []
        self._subscription.retry_unreadable()
        found = self._scan(skipped)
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

    def _scan(self, skipped: Collection[str]) -> list[Delivery]:
        """Claim a page of each stream that the scan has not completed, up to READ_BYTES."""
        found = list[Delivery]()
        size = 0
        started = clock.monotonic()
        is_due = self._next_scan.is_due()
        streams = [stream for stream in self._available() if is_due or stream in self._cursors]
        unstarted = [stream for stream in streams if stream not in self._cursors]
        for stream in self._subscription.unclaimable(unstarted, self._settings.claim_seconds):
            self._cursors[stream] = None
        for stream in streams:
            cursor = self._cursors.setdefault(stream, _START)
            if cursor is not None and size < READ_BYTES and topic_of(stream) not in skipped:
                count = self._sizer.count(topic_of(stream))
                claim = self._subscription.claim(stream, self._settings.claim_seconds, count, cursor or None)
                self._cursors[stream] = claim.cursor if claim else None
                if claim:
                    found += claim.deliveries
                    size += bytes_of(claim.deliveries)
        if found:
            self._scan_seconds = 0.0
        else:
            self._scan_seconds = self._scan_seconds + clock.monotonic() - started
        unfinished = [stream for stream in streams if self._cursors[stream] is not None]
        if all(topic_of(stream) in skipped for stream in unfinished):
            self._cursors = {stream: self._cursors[stream] for stream in unfinished}
            if is_due:
                self._plan_next_scan()
        return found

    def _plan_next_scan(self) -> None:
        longest = max(self._settings.check_seconds, self._settings.claim_seconds / 4)
        delay = min(max(self._settings.check_seconds, self._scan_seconds * _SCAN_DELAY_FACTOR), longest)
        resting_seconds = delay if self._context.consumer.has_queues else longest
        self._next_scan.reset(delay, resting_seconds)
        self._scan_seconds = 0.0

    def _recount(self, deliveries: list[Delivery]) -> list[Delivery]:
        return self._context.transport.recount(self._context.consumer.name, self._context.name, deliveries)
