"""Choose the source of the next deliveries."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence

from consumer.ledger import LeasedRetry
from consumer.processing.outcomes import APPLIED, DEAD, PARKED, RETRY, Item, Outcome
from consumer.processing.processor import Processor
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.gaps import GapTracker
from consumer.worker.held import HeldDeliveries
from consumer.worker.limits import FailureLimits
from consumer.worker.reader import DeliveryReader
from consumer.worker.reclaim import Reclaimer
from consumer.worker.retries import RetryPoller
from consumer.worker.sequencer import Sequencer
from consumer.worker.subscription import Subscription
from outbox.transport import Delivery

#: Maximum blocking time per read, so that a stop request is noticed.
_STOP_SECONDS = 1.0


class Fetcher:
    """Alternates between new deliveries, reclaimed deliveries and retries."""

    def __init__(
        self,
        context: WorkerContext,
        processor: Processor,
        subscription: Subscription,
        sizer: BatchSizer,
        held: HeldDeliveries,
        *,
        suspects: bool,
    ) -> None:
        self._settings, self._stopping = context.settings, context.stopping
        self._subscription, self._held = subscription, held
        self.reader = DeliveryReader(context, subscription, sizer, held)
        self.retries = RetryPoller(context, processor, sizer, suspects)
        self.limits = FailureLimits(context, processor)
        self._gaps = GapTracker(context, subscription, processor.autocommit)
        self._reclaimer = Reclaimer(context, subscription, sizer, held)
        is_ordered = context.consumer.has_key_order
        self._sequencer = Sequencer(context, processor, subscription, sizer, held) if is_ordered else None
        self._scanner = self._sequencer or self._reclaimer
        self._idle = False  # the last read was empty
        self._suspect_ran = False
        self._redelivery_sources: list[Callable[[], list[Delivery]]] = [self._reclaim, self._lease]
        self._redeliveries_first = False

    def fetch(self, max_wait_seconds: float = math.inf) -> list[Delivery]:
        """Fetch new, reclaimed and due deliveries in rotation, one page at a time, so that none starves.

        Suspected poison messages run when there is no other work, or join the rotation after half the claim period.
        """
        if self._sequencer:
            self._sequencer.run_due()
        self._gaps.run_due()
        if self._sequencer and self._sequencer.awaits_isolation and not self.limits.too_many_retries:
            return self._sequencer.reclaim()
        if self._held.suspects and not self._suspect_ran and self._reclaimer.suspects_timer.is_due():
            return self._next_suspect()
        self._suspect_ran = False
        self._redeliveries_first = not self._redeliveries_first
        if self._redeliveries_first:
            for source in tuple(self._redelivery_sources):
                if found := source():
                    self._redelivery_sources.remove(source)
                    self._redelivery_sources.append(source)
                    return found
        self._redeliveries_first = False
        found = self._read(max_wait_seconds)
        self._idle = not found
        return found or self._next_suspect()

    def reschedule(self, counts: Counter[Outcome]) -> None:
        """Poll for retries and check the limits sooner if a group had failures."""
        if counts[RETRY] or counts[PARKED]:
            self.limits.timer.trigger(self.retries.poll_soon(self._idle))
        if counts[DEAD]:
            self.limits.timer.trigger()

    def continue_keys(self, items: Sequence[Item]) -> None:
        """For each `Order.KEY` item, schedule another attempt if it was held, or else more of its key's backlog."""
        if not self._sequencer:
            return
        self._sequencer.deferred.defer(items)
        advanced = {item.ordering_key for item in items if item.leased_retry and item.outcome is APPLIED} - {None}
        if advanced and advanced - {each.read_ahead_of for each in self._held.fetched if isinstance(each, LeasedRetry)}:
            self.retries.timer.trigger()

    def free_lanes_of(self, crashed: Collection[str]) -> None:
        """Free the lanes of crashed workers."""
        if self._sequencer:
            self._sequencer.lanes.evict(crashed)

    def close(self) -> None:
        """Free this worker's lanes. Thread-safe."""
        if self._sequencer:
            self._sequencer.lanes.leave()

    def _next_suspect(self) -> list[Delivery]:
        if self._held.fetched:  # a crash of a running handler would count against the suspect
            return []
        self._suspect_ran = True
        return self._reclaimer.next_suspect()

    def _reclaim(self) -> list[Delivery]:
        return [] if self.limits.too_many_retries else self._scanner.reclaim()

    def _lease(self) -> list[Delivery]:
        return self.retries.lease(self._idle, self._scanner.timer.due_at)

    def _read(self, max_wait_seconds: float) -> list[Delivery]:
        """Read new deliveries, blocking until other work is due.

        If work is already due, do not block at all: Redis checks blocking timeouts only ten times per second.
        """
        if self._subscription.usable is None:
            return []
        due = min(
            self.retries.timer.due_at, self.retries.wake_timer.due_at, self.limits.timer.due_at, self._gaps.timer.due_at
        )
        if not self.limits.too_many_retries:  # otherwise reclaiming is paused too
            due = min(0.0 if self._held.suspects else self._scanner.due_at, due)
        wait = min(self._settings.block_seconds, _STOP_SECONDS, max_wait_seconds, max(0.0, due - time.monotonic()))
        if self.limits.too_many_retries:
            self._stopping.wait(max(0.001, wait))
            return []
        found = self.reader.read(wait)
        return self._sequencer.admit(found) if self._sequencer else found
