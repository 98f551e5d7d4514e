"""Choose the source of the next deliveries."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence, Set
from typing import TYPE_CHECKING

from consumer.processing.outcomes import APPLIED, DEAD, LOCKED, PARKED, RETRY, Item, Outcome
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import BLOCKED, FETCHED, RUNNING, SUSPECT, Deliveries
from consumer.worker.feeds import FeedGuard
from consumer.worker.fetching.reader import DeliveryReader
from consumer.worker.fetching.reclaim import Reclaimer
from consumer.worker.fetching.retries import RetryPoller
from consumer.worker.fetching.ticks import Ticker
from consumer.worker.fetching.turns import Turns
from consumer.worker.key_order.locked_keys import LockedKeys
from consumer.worker.pausing.limits import FailureLimits
from consumer.worker.polling import Poller
from consumer.worker.restores.gaps import GapTracker
from consumer.worker.restores.lost_events import LostEventTracker
from consumer.worker.sources import RETRIES, deliveries_by_source, leased, source_of
from consumer.worker.start_times import StartTimes
from consumer.worker.subscription import Subscription
from outbox import clock
from outbox.scheduler import Scheduler
from outbox.transport import Delivery, topic_of
from outbox.transport.types import READ_BYTES, bytes_of

if TYPE_CHECKING:
    from consumer.worker.key_order.lanes import LaneOwnership
    from consumer.worker.key_order.sequencer import Sequencer

#: Maximum blocking time per read, so that a stop request is noticed.
_STOP_SECONDS = 1.0


class Fetcher:
    """Adds new deliveries, reclaimed deliveries and retries to `Deliveries`, as their sources take `Turns`."""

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
        poller: Poller,
        feeds: FeedGuard,
        start_times: StartTimes,
        before_read: Scheduler,
        suspects: bool,
    ) -> None:
        self._settings = context.settings
        self._stopping = context.stopping
        self._pace = context.pace
        self._suspect_lock = context.suspect_lock
        self._sizer = sizer
        self._subscription = subscription
        self._deliveries = deliveries
        self._poller = poller
        self._limits = limits
        self._gaps = gaps
        self._lost_events = lost_events
        self._feeds = feeds
        self._start_times = start_times
        self._before_read = before_read
        self._locked = LockedKeys(context, deliveries)
        self._reader = DeliveryReader(context, subscription, sizer, deliveries)
        self._retries = RetryPoller(context, poller, sizer, suspects)
        self._ticker = Ticker(context)
        self._reclaimer = Reclaimer(context, subscription, sizer, deliveries, self._available)
        self._sequencer = lanes and self._create_sequencer(context, lanes)
        self._scanner = self._sequencer or self._reclaimer
        self.turns = Turns()
        self._unscanned: set[str] = set()  # the topics that were skipped at the last attempt to reclaim
        self._idle = False  # the last read covered every topic, and was empty
        self._suspect_ran = False  # the last fetch was a suspect's turn, so other work comes next
        self._redelivery_sources: list[Callable[[set[str]], list[Delivery]]] = [self._reclaim, self._lease]
        self._redeliveries_first = False

    def _create_sequencer(self, context: WorkerContext, lanes: LaneOwnership) -> Sequencer:
        from consumer.worker.key_order.sequencer import Sequencer

        return Sequencer(
            context,
            self._subscription,
            self._sizer,
            self._deliveries,
            self._gaps,
            lanes,
            self._locked,
            self._reader.wait_for_prefetch,
            self._available,
        )

    def fetch(self, max_wait_seconds: float, supplied: Set[str]) -> list[Delivery]:
        """Fetch a page for a pool of handlers, from the sources whose turn it is, or else from the next with work.

        The pool has no room for more of the `supplied` sources. Their turns continue, so the round does too.
        """
        while True:
            due = self.turns.next_due(supplied)
            skipped = self._skipped(due, supplied)
            found = self._fetch(skipped, max_wait_seconds)
            if found:
                self.turns.charge_reading(found)
                return found
            if due is None and not self.turns.is_interval and supplied - self.turns.spent:
                return []
            self._move_on(due)
            if not skipped:
                return []

    def in_turn(self) -> list[Delivery]:
        """Return the fetched deliveries that may run now, by turn. They come either from Redis or from PostgreSQL."""
        fetched = deliveries_by_source(self._deliveries.of(FETCHED))
        sources = self.turns.in_order(fetched)
        if RETRIES in sources:
            sources = sources[: sources.index(RETRIES)] or [RETRIES]
        return [delivery for source in sources for delivery in fetched[source]]

    def fetch_in_turn(self) -> list[Delivery]:
        """Fetch until `in_turn` has deliveries or no source has work. Those of a spent source wait, in their order."""
        while True:
            waiting = self._deliveries.of(FETCHED)
            supplied = set(map(source_of, waiting))
            due = self.turns.next_due(supplied)
            skipped = self._skipped(due, supplied)
            found = []
            if bytes_of(waiting) < READ_BYTES:
                found = self._fetch(skipped, math.inf)
                self._sizer.record_read(found)
            # A suspect runs at once. The lock may outlast its suspect, so check that nothing is overtaken.
            if found and self._suspect_lock.is_held and not waiting:
                return found
            # A lone source that is spent can only have got a prefetched page, whose read has asked the others too.
            is_spent_alone = self.turns.spent and not self.turns.is_shared(map(source_of, found))
            if not found or is_spent_alone:
                self._move_on(due)
            fetched = self.in_turn()
            if fetched or not skipped:
                return fetched

    def _skipped(self, due: str | None, supplied: Set[str]) -> set[str]:
        """Return the sources that the next page must not come from. A `due` source is asked alone."""
        if due is None:
            return self.turns.not_quiet | supplied
        return {RETRIES, *map(topic_of, self._available())} - {due}

    def _move_on(self, due: str | None) -> None:
        """Continue after an empty page, which was asked of the `due` source or of all the quiet ones."""
        if due is not None:
            self.turns.pass_over(due)
        elif self.turns.is_interval:
            self.turns.end_interval()
        else:
            self.turns.start_round()

    def screen(self, found: list[Delivery], *, all_streams: bool = False) -> list[Delivery]:
        """Return the deliveries that may run, and release those of the streams that could not be checked."""
        unchecked = self._lost_events.check(found, all_streams=all_streams)
        unchecked |= self._feeds.check(found)  # the check for lost events may have read their owners
        unchecked |= self._gaps.withheld(found)  # it may learn a start time
        unchecked |= self._start_times.mark(found)
        if unchecked:
            self._deliveries.release(FETCHED, BLOCKED, only=lambda delivery: delivery.stream in unchecked)
            return [delivery for delivery in found if delivery.stream not in unchecked]
        return found

    def _fetch(self, skipped: set[str], max_wait_seconds: float) -> list[Delivery]:
        if skipped:
            return self.screen(self._next_page(skipped, 0.0))
        with self.turns.waiting():  # the read may block, and no source is waiting for its turn
            found = self._next_page(skipped, max_wait_seconds)
        return self.screen(found)

    def _next_page(self, skipped: set[str], max_wait_seconds: float) -> list[Delivery]:
        """Fetch new, reclaimed or due deliveries, in rotation, from the sources that are not `skipped`.

        Suspected poison messages run when there is no other work, or join the rotation after half the claim period.
        """
        if self._sequencer:
            self._sequencer.run_due()
        self._before_read.run_due()
        if self._sequencer and self._sequencer.awaits_isolation and not self._limits.too_many_retries:
            return self._sequencer.reclaim()
        if not self._suspect_ran and self._reclaimer.is_suspect_overdue:
            return self._next_suspect()
        self._suspect_ran = False
        # Scan a topic as soon as its turn begins. Otherwise it might be skipped whenever the rotation reaches the scan.
        if self._unscanned - skipped and (found := self._reclaim(skipped)):
            return found
        self._redeliveries_first = not self._redeliveries_first
        if self._redeliveries_first and (found := self._redeliver(skipped)):
            return found
        self._redeliveries_first = False
        found = self._read(skipped, max_wait_seconds)
        self._idle = not found and skipped <= {RETRIES}
        if self._idle:
            found = self._next_suspect()
        if skipped and not found:  # the round ends only if these have no work either
            found = self._redeliver(skipped)
        return found

    def _redeliver(self, skipped: set[str]) -> list[Delivery]:
        for fetch in tuple(self._redelivery_sources):
            found = fetch(skipped)
            if found:  # the other one goes first next time
                self._redelivery_sources.remove(fetch)
                self._redelivery_sources.append(fetch)
                return found
        return []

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
        """Bring forward the checks that the outcomes of finished items require."""
        self._ticker.check_after(items)
        if counts[LOCKED] and any(item.leased_retry and item.outcome is LOCKED for item in items):
            self._retries.postpone()  # avoids a busy loop
        if counts[RETRY] or counts[PARKED]:
            delay = self._retries.poll_soon(self._idle)
            if any(item.failure and item.failure.requested_delay is None for item in items):  # others do not count
                self._limits.check_within(delay)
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

    def _reclaim(self, skipped: set[str]) -> list[Delivery]:
        self._unscanned = skipped - {RETRIES}
        if self._limits.too_many_retries:
            return []
        return self._scanner.reclaim(skipped)

    def _lease(self, skipped: set[str]) -> list[Delivery]:
        if self._ticker.run_due():
            self._retries.poll_soon(idle=True)
        if RETRIES in skipped:
            return []
        found = self._retries.lease(self._idle, self._limits.topics_with_too_many_dead)
        self._deliveries.add(found)
        return found

    def _available(self) -> list[str]:
        """Return the streams that neither await a backfill nor belong to a paused topic."""
        streams = self._gaps.available_streams()
        paused = self._limits.paused_topics
        if paused:
            return [stream for stream in streams if topic_of(stream) not in paused]
        return streams

    def _readable(self) -> list[str]:
        available = self._available()
        if self._sequencer:
            return self._sequencer.select(available)
        return available

    def _read(self, skipped: set[str], max_wait_seconds: float) -> list[Delivery]:
        """Read new deliveries of the topics that are not `skipped`, blocking until other work is due.

        If work is already due, do not block at all: Redis checks blocking timeouts only ten times per second.
        """
        if not self._subscription.is_open:
            return []
        due = min(self._poller.due_at, self._retries.due_at, self._ticker.due_at, self._deliveries.due_at)
        due = min(due, self._before_read.due_at)
        if self._pace.is_resting:  # the other checks can wait for the read, unless a lane's lease would expire
            due = min(due, clock.monotonic() + self._settings.claim_seconds / 4)
        else:
            due = min(due, self._limits.due_at)
            if not self._limits.too_many_retries:  # otherwise reclaiming is paused too
                reclaim_at = 0.0 if self._deliveries.has(SUSPECT) else self._scanner.due_at  # a suspect is due now
                due = min(reclaim_at, due)
        wait = min(self._settings.block_seconds, _STOP_SECONDS, max_wait_seconds, max(0.0, due - clock.monotonic()))
        if self._limits.too_many_retries:
            self._stopping.wait(max(0.001, wait))
            return []
        streams = [stream for stream in self._readable() if topic_of(stream) not in skipped]
        if skipped and not streams:
            return []
        found = self._reader.read(streams, wait)
        if self._sequencer:
            found = self._sequencer.admit(found)
        return self._locked.add(found)
