"""Fetch the deliveries of an `Order.KEY` consumer in stream order.

Invariant: a worker accepts an entry only if, in one snapshot of the pending list, it already holds every earlier entry.
Entries that are no longer pending have a durable ledger row. So by the time it runs an event, each earlier event of the
key is applied or in the key's backlog (`consumer.ledger.key_backlog`).

This holds for each worker separately, and the ledger row lets only one of them run an event. Order therefore survives
lost replies, Redis data loss, and a frozen worker that resumes after its lane has moved.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from itertools import chain, takewhile
from typing import cast

from consumer.processing.processor import Processor
from consumer.worker.batch_size import BatchSizer
from consumer.worker.claims import log_deleted
from consumer.worker.context import WorkerContext
from consumer.worker.crash_recovery import SUSPECT_AFTER
from consumer.worker.deferred import DeferredKeys
from consumer.worker.held import HeldDeliveries, pending_in_redis
from consumer.worker.lanes import LaneOwnership
from consumer.worker.subscription import Subscription
from outbox.errors import GroupLost, SettingsError, StreamUnusable
from outbox.scheduler import Timer
from outbox.telemetry import Claimed
from outbox.transport import Delivery, OrderedTransport, PendingEntry
from outbox.transport.redis.replies import is_refusal
from outbox.transport.types import READ_BYTES, bytes_of

#: Maximum pending entries taken over per stream at a time.
_PAGE = 256
#: Poll interval while a suspected poison message waits for the running deliveries.
_SUSPECT_POLL_SECONDS = 0.02


class Sequencer:
    """Replaces `Reclaimer`: it takes over the pending entries of its own lanes, however recently they were delivered.

    Attributes:
        timer: When the pending lists are next scanned.
        awaits_isolation: A suspected poison message is next. Fetch nothing else until it has been returned.

    Raises:
        SettingsError: The transport cannot list pending entries.
    """

    def __init__(
        self,
        context: WorkerContext,
        processor: Processor,
        subscription: Subscription,
        sizer: BatchSizer,
        held: HeldDeliveries,
    ) -> None:
        self._context, self._group, self._name = context, context.consumer.name, context.name
        self._subscription, self._sizer, self._held = subscription, sizer, held
        if not hasattr(context.transport, "pending_entries"):
            raise SettingsError(f"consumer {self._group}: Order.KEY needs a transport with a pending_entries method")
        self._transport = cast(OrderedTransport, context.transport)
        # During an outage the lease is left to expire, because other workers may still reach Redis.
        self.lanes = LaneOwnership(context, processor, lambda: bool(held.fetched) and subscription.usable is not None)
        self.deferred = DeferredKeys(context, held)
        self._behind: set[str] = set()  # streams that may have pending entries that this worker does not hold
        self.timer = Timer()
        self.awaits_isolation = False
        subscription.selected = set()

    @property
    def due_at(self) -> float:
        """The monotonic time at which a blocking read must end."""
        retry_at = self.deferred.timer.due_at if self._held.deferred else self.timer.due_at
        return min(self.timer.due_at, self.lanes.timer.due_at, retry_at)

    def run_due(self) -> None:
        """Rebalance the lanes if that is due."""
        if self.lanes.timer.is_due():
            before = self.lanes.streams
            unfinished = pending_in_redis([*self._held.fetched, *self._held.prefetcher.wait()])
            self.lanes.rebalance({delivery.stream for delivery in unfinished})
            self.deferred.release_unless_in(self.lanes.streams)
            if gained := self.lanes.streams - before:
                self._behind |= gained
                self.timer.trigger()
                self._subscription.gaps_timer.trigger()  # the previous owner may have begun a backfill
        self._select()

    def admit(self, found: list[Delivery]) -> list[Delivery]:
        """Return the deliveries that may run now, and release those that follow an entry that is not held.

        Raises:
            TransportError: Redis failed. The deliveries stay pending, and a later scan takes them over.
        """
        if not found:
            return found
        by_stream: dict[str, dict[str, Delivery]] = defaultdict(dict)
        for delivery in found:
            by_stream[delivery.stream][delivery.receipt] = delivery
        held, admitted = self._receipts(), list[Delivery]()
        counts = {name: len(held[name]) + len(new) for name, new in by_stream.items() if name in self.lanes.streams}
        for stream, entries in self._transport.pending_entries(self._group, counts).items():
            new, known = by_stream[stream], held[stream]
            for receipt, owner, _ in entries:
                if receipt in new and owner == self._name:
                    admitted.append(new.pop(receipt))
                elif receipt not in known:
                    break
        if early := [delivery for new in by_stream.values() for delivery in new.values()]:
            self._behind.update(delivery.stream for delivery in early)
            self.timer.trigger()
            self._select()
            self._held.release(early)
        return self.deferred.filter(admitted)

    def reclaim(self) -> list[Delivery]:
        """Return the deferred deliveries or the next pending entries, if either is due."""
        self.awaits_isolation = False
        if deferred := self.deferred.take_due():
            return deferred
        # Prefetched entries would look abandoned, so they are admitted first.
        if not self.timer.is_due() or self._subscription.usable is None or self._held.prefetcher.wait():
            return []
        if len(self._subscription.usable) < len(self._subscription.streams):
            self._subscription.open()
        streams = self.lanes.streams.intersection(self._subscription.available) - self.deferred.full_streams
        held, found = self._receipts(), list[Delivery]()
        self.timer.reset(self._context.settings.check_seconds)
        listed = self._transport.pending_entries(
            self._group, {stream: len(held[stream]) + _PAGE for stream in sorted(streams)}
        )
        for stream, entries in listed.items():
            start = next((n for n, entry in enumerate(entries) if entry.receipt not in held[stream]), len(entries))
            if start == len(entries):
                self._behind.discard(stream)
                continue
            self._behind.add(stream)
            self.timer.trigger()
            cursor = entries[start - 1].receipt if start else None
            if count := _count_unsuspected(entries[start : start + self._sizer.count], held[stream]):
                found += self._claim(stream, cursor, count) if bytes_of(found) < READ_BYTES else []
            elif not found:
                found = self._claim_suspect(stream, cursor)
                break
        self._select()
        return self.admit([delivery for delivery in found if delivery.receipt not in held[delivery.stream]])

    def _claim_suspect(self, stream: str, cursor: str | None) -> list[Delivery]:
        """Claim one entry once it can run in isolation. Only then does its delivery count."""
        if not self._held.fetched and self._context.suspect_lock.acquire():
            return self._claim(stream, cursor, 1)
        self.awaits_isolation = True
        self._context.stopping.wait(_SUSPECT_POLL_SECONDS)
        return []

    def _claim(self, stream: str, cursor: str | None, count: int) -> list[Delivery]:
        try:
            claim = self._transport.claim(self._group, self._name, stream, 0, count, cursor)
        except (GroupLost, StreamUnusable) as error:
            self._subscription.record_reclaim(error if is_refusal(error) else None)
            self.timer.reset(self._context.settings.check_seconds)
            return []
        self._subscription.record_reclaim(None)
        log_deleted(self._group, stream, claim.missing)
        self._context.observe(Claimed(self._group, len(claim.deliveries), len(claim.missing)))
        return claim.deliveries

    def _select(self) -> None:
        self._subscription.selected = self.lanes.streams - self._behind - self.deferred.full_streams

    def _receipts(self) -> dict[str, set[str]]:
        """Return the receipts of the deliveries that this worker holds, by stream."""
        held, receipts = self._held, defaultdict[str, set[str]](set)
        finished = (item.delivery for item in held.unacknowledged)
        for delivery in pending_in_redis(chain(held.fetched, held.deferred, finished)):
            receipts[delivery.stream].add(delivery.receipt)
        return receipts


def _count_unsuspected(entries: Sequence[PendingEntry], held: Collection[str]) -> int:
    """Count the leading entries that are neither held nor, after one more delivery, suspected poison messages."""
    return sum(1 for _ in takewhile(lambda each: each.receipt not in held and each.deliveries < SUSPECT_AFTER, entries))
