"""Choose the source of the next deliveries."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence

from consumer.processing.outcomes import APPLIED, DEAD, LOCKED, PARKED, RETRY, Item, Outcome
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import BLOCKED, FETCHED, RUNNING, SUSPECT, Deliveries, leased
from consumer.worker.fetching.reader import DeliveryReader
from consumer.worker.fetching.reclaim import Reclaimer
from consumer.worker.fetching.retries import RetryPoller
from consumer.worker.fetching.ticks import Ticker
from consumer.worker.key_order.lanes import LaneOwnership
from consumer.worker.key_order.locked_keys import LockedKeys
from consumer.worker.key_order.sequencer import Sequencer
from consumer.worker.pausing.limits import FailureLimits
from consumer.worker.restores.gaps import GapTracker
from consumer.worker.restores.lost_events import LostEventTracker
from consumer.worker.start_times import StartTimes
from consumer.worker.subscription import Subscription
from outbox import clock
from outbox.transport import Delivery

#: Maximum blocking time per read, so that a stop request is noticed.
_STOP_SECONDS = 1.0


class Fetcher:
    """Alternates between new deliveries, reclaimed deliveries and retries, and adds them to `Deliveries`."""

    def __init__(
        self,
        context: WorkerContext,
        subscription: Subscription,
        sizer: BatchSizer,
        deliveries: Deliveries,
        limits: FailureLimits,
        gaps: GapTracker,
        lost_events: LostEventTracker,
        lanes: LaneOwnership | None,
        *,
        start_times: StartTimes,
        suspects: bool,
    ) -> None:
        self._settings = context.settings
        self._stopping = context.stopping
        self._pace = context.pace
        self._subscription = subscription
        self._deliveries = deliveries
        self._limits = limits
        self._gaps = gaps
        self._lost_events = lost_events
        self._start_times = start_times
        self._locked = LockedKeys(context, deliveries)
        self._reader = DeliveryReader(context, subscription, sizer, deliveries)
        self._retries = RetryPoller(context, sizer, suspects)
        self._ticker = Ticker(context)
        self._reclaimer = Reclaimer(context, subscription, sizer, deliveries, gaps.available_streams)
        self._sequencer = lanes and Sequencer(
            context, subscription, sizer, deliveries, gaps, lanes, self._locked, self._reader.wait_for_prefetch
        )
        self._scanner = self._sequencer or self._reclaimer
        self._idle = False  # the last read was empty
        self._suspect_ran = False  # the last fetch was a suspect's turn, so other work comes next
        self._redelivery_sources: list[Callable[[], list[Delivery]]] = [self._reclaim, self._lease]
        self._redeliveries_first = False

    def fetch(self, max_wait_seconds: float = math.inf) -> list[Delivery]:
        """Fetch new, reclaimed and due deliveries in rotation, one page at a time, so that none starves.

        Suspected poison messages run when there is no other work, or join the rotation after half the claim period.
        """
        return self.screen(self._fetch(max_wait_seconds))

    def screen(self, found: list[Delivery], *, all_streams: bool = False) -> list[Delivery]:
        """Return the deliveries that may run, and release those of the streams that could not be checked."""
        unchecked = self._lost_events.check(found, all_streams=all_streams)
        unchecked |= self._start_times.mark(found)
        if unchecked:
            self._deliveries.release(FETCHED, BLOCKED, only=lambda delivery: delivery.stream in unchecked)
            return [delivery for delivery in found if delivery.stream not in unchecked]
        return found

    def _fetch(self, max_wait_seconds: float) -> list[Delivery]:
        if self._sequencer:
            self._sequencer.run_due()
        self._gaps.run_due()
        if self._sequencer and self._sequencer.awaits_isolation and not self._limits.too_many_retries:
            return self._sequencer.reclaim()
        if not self._suspect_ran and self._reclaimer.is_suspect_overdue:
            return self._next_suspect()
        self._suspect_ran = False
        self._redeliveries_first = not self._redeliveries_first
        if self._redeliveries_first:
            for source in tuple(self._redelivery_sources):
                found = source()
                if found:  # the other source goes first next time
                    self._redelivery_sources.remove(source)
                    self._redelivery_sources.append(source)
                    return found
        self._redeliveries_first = False
        found = self._read(max_wait_seconds)
        self._idle = not found
        return found or self._next_suspect()

    def prefetch(self, running: int, waiting: int) -> None:
        """See `DeliveryReader.prefetch`."""
        self._reader.prefetch(self._readable(), running, waiting)

    def wait_for_prefetch(self) -> None:
        """Thread-safe."""
        self._reader.wait_for_prefetch()

    def expect_suspects(self) -> None:
        """See `RetryPoller.expect_suspects`."""
        self._retries.expect_suspects()

    def reschedule(self, items: Sequence[Item], counts: Counter[Outcome]) -> None:
        """Poll for retries, and check the schedules and limits, when the outcomes of these items require it."""
        self._ticker.check_after(items)
        if counts[LOCKED] and any(item.leased_retry and item.outcome is LOCKED for item in items):
            self._retries.postpone()  # avoids a busy loop
        if counts[RETRY] or counts[PARKED]:
            self._limits.check_within(self._retries.poll_soon(self._idle))
        if counts[DEAD]:
            self._limits.check_within(0)
        if not self._sequencer:
            return
        advanced = [item for item in items if item.leased_retry and item.outcome is APPLIED]
        if advanced:
            done = {id(item.delivery) for item in advanced}
            ahead = {row.read_ahead_of for row in leased(self._deliveries.of(FETCHED, RUNNING)) if id(row) not in done}
            if {item.ordering_key for item in advanced} - ahead - {None}:  # more of the key's backlog may be due
                self._retries.poll_soon(idle=True)

    def block_locked_keys(self, items: Sequence[Item]) -> list[Item]:
        """Block the new `Order.KEY` items that are LOCKED, and return the other items."""
        locked = {item for item in items if item.outcome is LOCKED and item.ordering_key and not item.leased_retry}
        if locked:
            self._locked.block(locked)
        return [item for item in items if item not in locked]

    def _next_suspect(self) -> list[Delivery]:
        if self._deliveries.has(FETCHED, RUNNING):  # a crash of another handler would count against the suspect
            return []
        self._suspect_ran = True
        return self._reclaimer.next_suspect()

    def _reclaim(self) -> list[Delivery]:
        if self._limits.too_many_retries:
            return []
        return self._scanner.reclaim()

    def _lease(self) -> list[Delivery]:
        if self._ticker.run_due():
            self._retries.poll_soon(idle=True)
        found = self._retries.lease(self._idle, self._scanner.due_at)
        self._deliveries.add(found)
        return found

    def _readable(self) -> list[str]:
        available = self._gaps.available_streams()
        if self._sequencer:
            return self._sequencer.select(available)
        return available

    def _read(self, max_wait_seconds: float) -> list[Delivery]:
        """Read new deliveries, blocking until other work is due.

        If work is already due, do not block at all: Redis checks blocking timeouts only ten times per second.
        """
        if not self._subscription.is_open:
            return []
        due = min(self._retries.due_at, self._ticker.due_at, self._deliveries.due_at)
        if self._pace.is_resting:  # the other checks can wait for the read, unless a lane's lease would expire
            due = min(due, clock.monotonic() + self._settings.claim_seconds / 4)
        else:
            due = min(due, self._limits.due_at, self._gaps.due_at)
            if not self._limits.too_many_retries:  # otherwise reclaiming is paused too
                reclaim_at = 0.0 if self._deliveries.has(SUSPECT) else self._scanner.due_at  # a suspect is due now
                due = min(reclaim_at, due)
        wait = min(self._settings.block_seconds, _STOP_SECONDS, max_wait_seconds, max(0.0, due - clock.monotonic()))
        if self._limits.too_many_retries:
            self._stopping.wait(max(0.001, wait))
            return []
        found = self._reader.read(self._readable(), wait)
        if self._sequencer:
            found = self._sequencer.admit(found)
        return self._locked.add(found)
