"""Fetch the deliveries of an `Order.KEY` consumer in stream order.

Invariant: a worker accepts an entry only if, in one snapshot of the pending list, it already owns every earlier entry.
Entries that are no longer pending have a durable ledger row. So by the time it runs an event, each earlier event of the
key is applied or in the key's backlog (`consumer.ledger.key_backlog`).

This is true for each worker separately, and the ledger row lets only one of them run an event. Order therefore survives
lost replies, Redis data loss, and a frozen worker that resumes after its lane has moved.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from itertools import takewhile

from consumer.ledger import LeasedRetry
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import BLOCKED, FETCHED, FINISHED, PREFETCHED, RUNNING, Deliveries
from consumer.worker.key_order.lanes import LaneOwnership
from consumer.worker.key_order.locked_keys import LockedKeys
from consumer.worker.restores.gaps import GapTracker
from consumer.worker.sources import claimed
from consumer.worker.subscription import Subscription
from consumer.worker.suspects import SUSPECT_AFTER
from outbox.transport import Delivery, PendingEntry, topic_of
from outbox.transport.types import READ_BYTES, bytes_of

#: Maximum pending entries taken over per stream at a time.
_PAGE = 256
#: Poll interval while a suspected poison message waits for the running deliveries.
_SUSPECT_POLL_SECONDS = 0.02


class Sequencer:
    """Replaces `Reclaimer`: it takes over the pending entries of its own lanes, however recently they were delivered.

    Args:
        available: Returns the streams to scan.

    Attributes:
        awaits_isolation: A suspected poison message is next. Fetch nothing else until it has been returned.

    Raises:
        SettingsError: The transport cannot list pending entries.
    """

    def __init__(
        self,
        context: WorkerContext,
        subscription: Subscription,
        sizer: BatchSizer,
        deliveries: Deliveries,
        gaps: GapTracker,
        lanes: LaneOwnership,
        locked: LockedKeys,
        wait_for_prefetch: Callable[[], None],
        available: Callable[[], list[str]],
    ) -> None:
        self._context = context
        self._group = context.consumer.name
        self._name = context.name
        self._subscription = subscription
        self._sizer = sizer
        self._deliveries = deliveries
        self._gaps = gaps
        self._lanes = lanes
        self._locked = locked
        self._wait_for_prefetch = wait_for_prefetch
        self._available = available
        self._transport = context.transport
        self._behind: set[str] = set()  # streams that may have pending entries that this worker does not own
        self._next_scan = context.pace.timer()
        self._resting_scan_seconds = context.settings.claim_seconds / 4
        self.awaits_isolation = False

    @property
    def due_at(self) -> float:
        """The monotonic time at which a blocking read must end."""
        return min(self._next_scan.due_at, self._lanes.timer.due_at, self._locked.due_at)

    def run_due(self) -> None:
        """Rebalance the lanes if that is due."""
        if not self._lanes.timer.is_due():
            return
        before = self._lanes.streams
        self._wait_for_prefetch()
        self._lanes.rebalance({each.stream for each in claimed(self._deliveries.of(PREFETCHED, FETCHED, RUNNING))})
        # A lane's next owner takes them from the pending list, as soon as the running ones have finished.
        self._deliveries.release(FETCHED, BLOCKED, only=self._is_of_another_lane)
        gained = self._lanes.streams - before
        if gained:
            self._behind |= gained
            self._next_scan.trigger()
            self._gaps.poll_soon()  # the previous owner may have begun a backfill

    def select(self, streams: list[str]) -> list[str]:
        """Return those of the streams from which this worker may read new entries."""
        selected = self._lanes.streams - self._behind - self._locked.full_streams
        return [stream for stream in streams if stream in selected]

    def admit(self, found: list[Delivery]) -> list[Delivery]:
        """Return the deliveries that may run now, and release those that follow an entry that is not owned.

        Raises:
            TransportError: Redis failed. The deliveries stay pending, and a later scan takes them over.
        """
        if not found:
            return found
        by_stream: dict[str, dict[str, Delivery]] = defaultdict(dict)
        for delivery in found:
            by_stream[delivery.stream][delivery.receipt] = delivery
        owned = self._receipts()
        admitted = list[Delivery]()
        counts = {name: len(owned[name]) + len(new) for name, new in by_stream.items() if name in self._lanes.streams}
        for stream, entries in self._transport.pending_entries(self._group, counts).items():
            new = by_stream[stream]
            known = owned[stream]
            for receipt, owner, _ in entries:
                if receipt in new and owner == self._name:
                    admitted.append(new.pop(receipt))
                elif receipt not in known:
                    break
        out_of_order = [delivery for new in by_stream.values() for delivery in new.values()]
        if out_of_order:
            self._behind.update(delivery.stream for delivery in out_of_order)
            self._next_scan.trigger()
            self._deliveries.release_unowned(out_of_order)
        return admitted

    def reclaim(self, skipped: Collection[str] = ()) -> list[Delivery]:
        """Return the blocked deliveries, or add and return the next pending entries, if either is due.

        The entries of the `skipped` topics are left for a later call.
        """
        self.awaits_isolation = False
        unblocked = self._locked.unblock_due()
        if unblocked:
            return unblocked
        if not (self._next_scan.is_due() and self._subscription.is_open):
            return []
        self._wait_for_prefetch()
        if self._deliveries.has(PREFETCHED):  # they would look abandoned, so they are admitted first
            return []
        self._subscription.retry_unreadable()
        streams = self._lanes.streams.intersection(self._available()) - self._locked.full_streams
        owned = self._receipts()
        found = list[Delivery]()
        self._next_scan.reset(self._context.settings.check_seconds, self._resting_scan_seconds)
        counts = {stream: len(owned[stream]) + _PAGE for stream in sorted(streams)}
        listed = self._transport.pending_entries(self._group, counts)
        for stream, entries in listed.items():
            start = next((n for n, entry in enumerate(entries) if entry.receipt not in owned[stream]), len(entries))
            if start == len(entries):
                self._behind.discard(stream)
                continue
            self._behind.add(stream)
            self._next_scan.trigger()
            if topic_of(stream) in skipped:
                continue
            cursor = entries[start - 1].receipt if start else None
            page = entries[start : start + self._sizer.count(topic_of(stream))]
            count = _count_unsuspected(page, owned[stream])
            if count:
                if bytes_of(found) < READ_BYTES:
                    found += self._claim(stream, cursor, count)
            elif not found:
                found = self._claim_suspect(stream, cursor)
                break
        return self._locked.add(self.admit([each for each in found if each.receipt not in owned[each.stream]]))

    def _is_of_another_lane(self, delivery: Delivery) -> bool:
        return delivery.stream not in self._lanes.streams and not isinstance(delivery, LeasedRetry)

    def _claim_suspect(self, stream: str, cursor: str | None) -> list[Delivery]:
        """Claim one entry once it can run in isolation. Only then does its delivery count."""
        if not self._deliveries.has(FETCHED, RUNNING) and self._context.suspect_lock.acquire():
            return self._claim(stream, cursor, 1)
        self.awaits_isolation = True
        self._context.stopping.wait(_SUSPECT_POLL_SECONDS)
        return []

    def _claim(self, stream: str, cursor: str | None, count: int) -> list[Delivery]:
        claim = self._subscription.claim(stream, 0, count, cursor)
        if claim:
            return claim.deliveries
        self._next_scan.reset(self._context.settings.check_seconds, self._resting_scan_seconds)
        return []

    def _receipts(self) -> dict[str, set[str]]:
        """Return the receipts of the deliveries that this worker owns, by stream."""
        receipts = defaultdict[str, set[str]](set)
        for delivery in claimed(self._deliveries.of(FETCHED, RUNNING, BLOCKED, FINISHED)):
            receipts[delivery.stream].add(delivery.receipt)
        return receipts


def _count_unsuspected(entries: Sequence[PendingEntry], owned: Collection[str]) -> int:
    """Count the leading entries that are neither owned nor, after one more delivery, suspected poison messages."""
    return sum(
        1 for _ in takewhile(lambda each: each.receipt not in owned and each.deliveries < SUSPECT_AFTER, entries)
    )
