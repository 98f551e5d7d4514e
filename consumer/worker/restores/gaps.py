"""Poll a consumer's gaps, request their backfill from the relay, and report them.

Any worker may act on any gap: the row in ``consumer_gaps`` is the only durable state.
"""

from __future__ import annotations

import logging
import math
import uuid
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import psycopg

from consumer.ledger import Connection
from consumer.ledger.gaps import Gap
from consumer.ledger.operator.gap_reports import CONDITIONS, summarize_gap
from consumer.worker.context import WorkerContext
from consumer.worker.polling import Poller
from consumer.worker.restores.backfill import Backfiller, mode_of
from consumer.worker.restores.pending_gaps import PendingGapReporter
from consumer.worker.restores.start_guard import StartGuard, first_batch
from consumer.worker.sources import claimed
from consumer.worker.start_times import StartTimes
from consumer.worker.subscription import Subscription
from outbox import clock
from outbox.errors import NodeUnavailable, StreamUnusable
from outbox.loggers import Logger
from outbox.scheduler import Timer
from outbox.telemetry import OpenGaps
from outbox.telemetry.repeats import Throttle
from outbox.transport import Delivery, streams_of, topic_of

_log = Logger("consumer.worker")

#: Poll interval without a gap in progress, and the longest interval with one.
_IDLE_SECONDS = 5.0
#: Shortest poll interval with a gap in progress.
_BUSY_SECONDS = 0.05
#: Between those bounds, the interval is this fraction of the time that the request has waited.
_POLL_FRACTION = 0.1
#: Longest poll interval while a page is being processed.
_PAGE_SECONDS = 0.5
#: Interval for repeating a request that has no reply.
_RESEND_SECONDS = 2.0
#: New events await a backfill for this long while the relay does not reply.
HOLD_SECONDS = 10.0
_REMIND_SECONDS = 3600.0


def register_new_topics(context: WorkerContext, connection: Connection) -> None:
    """Record where the consumer begins in each new topic. Must precede its first read and `Retention.register`."""
    for topic in context.gateway.ledger.gaps.new_topics(connection, context.consumer.topics):
        record_start(context, connection, streams_of(topic, context.settings.lanes.get(topic, 1)))


def record_start(context: WorkerContext, connection: Connection, streams: Sequence[str]) -> None:
    """Record where the consumer begins in streams that it has not read yet."""
    consumer = context.consumer
    if consumer.has_queues:
        return
    for stream in streams:
        try:
            through, remainder = first_batch(context.transport.inspect(stream), consumer.name)
        except StreamUnusable:
            through, remainder = None, 0
        context.gateway.ledger.gaps.skip(connection, stream, through, remainder, guard=consumer.start is None)


@dataclass(slots=True)
class _Request:
    seen_at: float
    resend: Timer = field(default_factory=Timer)
    lock_timeouts: int = 0


class GapTracker:
    """Drives the backfill of a worker's streams."""

    def __init__(
        self,
        context: WorkerContext,
        subscription: Subscription,
        poller: Poller,
        start_times: StartTimes,
    ) -> None:
        self._consumer = context.consumer
        self._transport = context.transport
        self._channel = context.transport.backfills
        self._observe = context.observe
        self._subscription = subscription
        self._poller = poller
        self._gateway = context.gateway
        self._ledger = context.gateway.ledger
        self._backfiller = Backfiller(context, subscription, start_times.of)
        self._guard = StartGuard(context, subscription, start_times)
        self._pending_gaps = PendingGapReporter(context)
        self._pace = context.pace
        self._timer = Timer()
        self._denial_log = Throttle()
        self._gaps_log = Throttle(_REMIND_SECONDS)
        self._requests: dict[uuid.UUID, _Request] = {}
        self._awaiting_backfill: set[str] = set()  # streams whose older events come first

    @property
    def due_at(self) -> float:
        """The monotonic time of the next poll. While the worker rests, a poll can wait for a read to end."""
        if self._pace.is_resting:
            return math.inf
        return self._timer.due_at

    def poll_soon(self) -> None:
        """Call when a gap may have been opened."""
        self._poller.poll_soon()
        self._timer.trigger()

    def available_streams(self) -> list[str]:
        """Return the readable streams that do not await a backfill, or all of them if every one does."""
        usable = self._subscription.usable
        if self._guard.withheld_topics:
            usable = [stream for stream in usable if not self._guard.withholds(stream)]
        return [stream for stream in usable if stream not in self._awaiting_backfill] or usable

    def withheld(self, deliveries: Sequence[Delivery]) -> set[str]:
        """Return the streams whose deliveries must not run; see `StartGuard`. Only a new stream needs a request."""
        if self._guard.is_idle:
            return set()
        streams = {delivery.stream for delivery in claimed(deliveries)}
        if streams and self._guard.must_check(streams):
            self.poll_soon()
            self.run_due()
        return set(filter(self._guard.withholds, streams))

    def run_due(self) -> None:
        """Advance each gap by at most one page, if a poll is due."""
        if not self._timer.is_due():
            return
        self._poller.run_due()
        if self._poller.found.has_gaps:
            self._timer.reset(self._advance())
            return
        self._guard.clear()
        self._awaiting_backfill = set()
        self._requests = {}
        self._pending_gaps.report([])
        self._report([])
        self._timer.reset(_IDLE_SECONDS)

    def _advance(self) -> float:
        """Advance and report the gaps, and return the seconds until the next poll."""
        delay = _IDLE_SECONDS
        awaiting = set()
        with self._gateway.autocommit() as connection:
            gaps = self._load(connection)
            for gap in gaps:
                if gap.state == "expired" or (gap.state == "skipped" and gap.events):
                    continue
                if gap.state == "pending" and topic_of(gap.stream) in self._guard.withheld_topics:
                    continue
                try:
                    wait, served = self._step(connection, gap)
                except NodeUnavailable:  # older events may be missing, but the backfill has not stalled
                    must_wait = self._consumer.has_key_order
                except StreamUnusable as error:
                    self._ledger.gaps.start_clock(connection, gap)
                    self._log_unusable(gap, error)
                    continue
                except psycopg.errors.LockNotAvailable:
                    self._log_locked(gap)
                    # The lock's holder may be frozen, so only Order.KEY waits for it.
                    must_wait = self._consumer.has_key_order
                else:
                    delay = min(delay, wait)
                    # Order.KEY waits for a relay that is known to exist, however long it takes.
                    must_wait = served or (self._consumer.has_key_order and gap.idle_seconds is not None)
                if must_wait and mode_of(gap) == "publish":
                    awaiting.add(gap.stream)
        self._awaiting_backfill = awaiting
        self._requests = {gap.request: self._requests[gap.request] for gap in gaps if gap.request in self._requests}
        self._report(gaps)
        return delay

    def _load(self, connection: Connection) -> list[Gap]:
        """Return the gaps of this worker's streams, after resolving the skipped ones that need no report."""
        gaps = self._ledger.gaps
        changed = False
        stored = gaps.all(connection)
        self._pending_gaps.report(stored)
        found = [gap for gap in stored if gap.stream in self._subscription.streams]
        for gap in found:
            if gap.state != "skipped":
                continue
            if self._consumer.start == "earliest":
                gaps.reopen_skipped(connection, gap)
                changed = True
            elif gap.sample and not gaps.unprocessed(connection, gap.sample):  # they were replayed
                gaps.close(connection, gap)
                changed = True
            elif gap.events and gap.stream in self._subscription.joined:  # its relay did not know this consumer
                gaps.reopen_skipped(connection, gap)
                changed = True
        if changed or not self._guard.update(connection, found):
            return self._load(connection)
        return found

    def _step(self, connection: Connection, gap: Gap) -> tuple[float, bool]:
        """Apply the reply or send the request. Return the next poll delay, and whether a relay seems to be serving."""
        name = self._consumer.name
        request = self._requests.setdefault(gap.request, _Request(clock.monotonic()))
        waited = clock.monotonic() - request.seen_at
        delay = min(max(waited * _POLL_FRACTION, _BUSY_SECONDS), _IDLE_SECONDS)
        reply = self._channel.reply_to(name, gap.stream, gap.request)
        if reply:
            self._ledger.gaps.start_clock(connection, gap)
            if not self._backfiller.apply(connection, gap, reply):
                return min(delay, _PAGE_SECONDS), True
            self._channel.delete_reply(name, gap.stream)
            # A comparison that waits for the group's acknowledgements returns the same position.
            has_advanced = reply.done or reply.listed or reply.after != gap.after
            if has_advanced:
                return 0.0, True
            return _PAGE_SECONDS, True
        if request.resend.is_due():
            self._channel.send(name, gap.stream, self._backfiller.request(connection, gap))
            request.resend.reset(_RESEND_SECONDS)
            # No relay replies for a stream that never had events, and that is not a stall.
            if gap.idle_seconds is None and self._transport.info(gap.stream).keep_seconds is not None:
                self._ledger.gaps.start_clock(connection, gap)
        return delay, waited < HOLD_SECONDS

    def _log_locked(self, gap: Gap) -> None:
        """Warn once, at the second timeout: the first may be due to a running worker that stores the same page."""
        request = self._requests[gap.request]
        request.lock_timeouts += 1
        if request.lock_timeouts == 2:
            _log.warning(
                "the backfill of stream %s is waiting for rows that another session has locked. "
                "Look for an idle transaction in pg_stat_activity",
                gap.stream,
                extra={"action": "backfill_locked", "stream": gap.stream},
            )

    def _log_unusable(self, gap: Gap, error: StreamUnusable) -> None:
        if error.code != "NOPERM":
            _log.debug("cannot request a backfill of stream %s: %s", gap.stream, error)
        elif self._denial_log.allows():
            _log.warning(
                "cannot check stream %s for missing events: %s. Apply the Redis permissions that `outbox acl` prints",
                gap.stream,
                error,
                extra={"action": "backfill_denied", "stream": gap.stream},
            )

    def _report(self, gaps: Sequence[Gap]) -> None:
        reports = [(gap, found) for gap in gaps if (found := summarize_gap(gap))]
        counts = Counter(found.condition for _, found in reports)
        self._observe(OpenGaps(self._consumer.name, tuple((name, counts[name]) for name in CONDITIONS)))
        self._gaps_log.retain({(gap.stream, found.condition) for gap, found in reports})
        for gap, found in reports:
            if self._gaps_log.allows((gap.stream, found.condition)):
                began_after_trimming = gap.cause == "late"
                if found.condition == "backfilling" and began_after_trimming:  # normal for a new consumer
                    level = logging.INFO
                elif found.condition in ("expired", "needs_start"):
                    level = logging.ERROR
                else:
                    level = logging.WARNING
                _log.log(
                    level,
                    "%s. %s",
                    found.problem,
                    found.remedy,
                    extra={"action": f"gap_{found.condition}", "stream": gap.stream, "events": gap.events},
                )
