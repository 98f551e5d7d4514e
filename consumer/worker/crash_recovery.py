"""Recover a crashed worker's deliveries. The crash counts against the one that caused it; the others resume.

Recovery is idempotent, because it is repeated if the replacement worker dies before marking it complete: recorded
crashes are already in the ledger, and reclaimed deliveries no longer belong to the dead worker. Deliveries that another
worker has since finished, claimed or leased are left alone.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from consumer.ledger.gaps import Gaps
from consumer.processing.outcomes import Item, Outcome, ProcessingLimits, decode
from consumer.processing.processor import Processor
from consumer.worker.context import WorkerContext
from consumer.worker.held import HeldDeliveries
from consumer.worker.shared_state import CrashRecord
from consumer.worker.subscription import Subscription
from outbox.envelope import is_queue
from outbox.errors import GroupLost, StreamUnusable, TransportError
from outbox.scheduler import Timer
from outbox.transport import Delivery, Settled, Transport

_log = logging.getLogger("consumer.inheritance")

#: An event with more unexplained deliveries than this is a suspected poison message.
SUSPECT_AFTER = 2
#: Maximum deliveries recovered per stream. The rest follow in the next pass, or when their claims expire.
_MAX_RECOVERED = 10_000
#: Delays before repeating crash recovery: while rows are locked, and for the final pass.
_LOCKED_RETRY_SECONDS, _FINAL_PASS_SECONDS = 0.05, 1.0
#: Outcomes that change the status of a waiting job.
_STATUS_OUTCOMES = (Outcome.APPLIED, Outcome.IGNORED, Outcome.DEAD, Outcome.RETRY, Outcome.PARKED)


@dataclass(slots=True)
class RecoveredDeliveries:
    """Deliveries recovered from a crashed worker.

    Attributes:
        unaffected: Deliveries that were not running at the crash.
        suspects: Possible causes. Each runs in isolation and counts as delivered only then.
        recorded: Number of deliveries that the crash was recorded against.
        held: Number to check again because another transaction, probably the dead worker's, locks their rows.
    """

    unaffected: list[Delivery] = field(default_factory=list)
    suspects: list[Delivery] = field(default_factory=list)
    recorded: int = 0
    held: int = 0


def recover(
    crash: CrashRecord,
    processor: Processor,
    transport: Transport,
    group: str,
    name: str,
    streams: Sequence[str],
    recovered: RecoveredDeliveries,
    acknowledge: Callable[[Sequence[Item]], None],
    is_in_order: Callable[[Delivery, Sequence[Delivery]], bool] = lambda *_: True,
) -> None:
    """Take over a crashed worker's deliveries.

    Args:
        name: The replacement worker's name in the group.
        recovered: Receives the recovered deliveries. The caller owns them even if this function raises.
        is_in_order: Whether a delivery may get its ledger row, given the pending deliveries before it.

    Raises:
        TransportError: Redis failed; retry later.
        DatabaseUnavailable: PostgreSQL failed; retry later.
    """
    _recover_leased(crash, processor, transport, recovered)
    for stream in streams:
        try:
            left = transport.left(group, crash.name, stream, _MAX_RECOVERED)
        except (GroupLost, StreamUnusable):
            continue
        if len(crash.deliveries) == 1 and not crash.concurrent:
            for delivery in [
                d for n, d in enumerate(left) if _name(d) in crash.deliveries and is_in_order(d, left[:n])
            ]:
                left.remove(delivery)
                if item := _record_crash(processor, delivery, recovered):
                    acknowledge([item])
        _take_over(crash, left, lambda batch: transport.inherit(group, name, crash.name, batch), recovered)
    if recovered.unaffected or recovered.suspects:
        _log.info(
            "recovered from crashed worker %s: %d deliveries, and %d to run in isolation",
            crash.name,
            len(recovered.unaffected),
            len(recovered.suspects),
            extra={"action": "inherited"},
        )


def _name(delivery: Delivery) -> tuple[str, str]:
    return delivery.stream, delivery.receipt


def _take_over(
    crash: CrashRecord,
    left: Sequence[Delivery],
    inherit: Callable[[Sequence[Delivery]], list[Delivery]],
    recovered: RecoveredDeliveries,
) -> None:
    """Reclaim deliveries. If the crash is unexplained, any may have caused it, so all delivery counts increase.

    The same holds for concurrent calls. Isolating a hundred slow jobs after one crash would stall the worker.
    """
    unaffected, suspects = [], []
    for delivery in left:
        was_running = crash.many or _name(delivery) in crash.deliveries
        count = delivery.count + (was_running or not crash.explained)
        if (was_running and not crash.concurrent) or count > SUSPECT_AFTER:
            suspects.append(delivery)
        else:
            unaffected.append(replace(delivery, count=count))
    recovered.unaffected += inherit(unaffected)
    recovered.suspects += [replace(d, count=d.count + 1) for d in inherit(suspects)]


def _recover_leased(
    crash: CrashRecord, processor: Processor, transport: Transport, recovered: RecoveredDeliveries
) -> None:
    if crash.lease is None:
        return
    unaffected = []
    for row in processor.leased(crash.lease):
        if crash.many or row.id in crash.rows or not crash.explained:
            if item := _record_crash(processor, row, recovered):
                update_job_statuses(transport, [item])
        else:
            unaffected.append(row)
    if unaffected:
        processor.release(unaffected)


def _record_crash(processor: Processor, delivery: Delivery, recovered: RecoveredDeliveries) -> Item | None:
    """Record a crash against a delivery. Return None if it could not be recorded."""
    item = processor.record_crash(delivery)
    done = item.outcome not in (None, Outcome.HELD)
    recovered.recorded += done
    recovered.held += not done
    return item if done else None


def update_job_statuses(transport: Transport, items: Sequence[Item]) -> None:
    """Update the Redis status of jobs retried from PostgreSQL. On failure, lookups return a stale status."""
    by_queue: dict[str, dict[uuid.UUID, Settled]] = {}
    for item in items:
        if is_queue(item.delivery.stream) and item.outcome in _STATUS_OUTCOMES:
            with suppress(ValueError):  # an external client's entry, without a job ID
                job = item.event.id if item.event else uuid.UUID(item.delivery.receipt)
                by_queue.setdefault(item.delivery.stream, {})[job] = item.settled
    for stream, statuses in by_queue.items():
        try:
            transport.settle(stream, statuses)
        except TransportError as error:
            _log.debug("queue %s: could not update the status of %d jobs: %s", stream, len(statuses), error)


class CrashRecovery:
    """Recovers the deliveries of a worker's crashed predecessors."""

    def __init__(
        self,
        context: WorkerContext,
        processor: Processor,
        subscription: Subscription,
        held: HeldDeliveries,
        records: Sequence[CrashRecord],
        free_lanes: Callable[[Sequence[str]], None],
    ) -> None:
        self._gaps, self._free_lanes = Gaps(context.consumer.name, context.settings.schema_name), free_lanes
        self._consumer, self._transport = context.consumer, context.transport
        self._name, self._state = context.name, context.state
        self._processor, self._subscription, self._held = processor, subscription, held
        self._records = list(records)
        self._timer = Timer()
        self._first_pass_done = False

    def run_due(self) -> None:
        """Record previous workers' crashes and take over their deliveries.

        A second pass follows, because Redis may have delivered to them before it noticed the disconnect.
        """
        if not self._records or not self._timer.is_due():
            return
        held = 0
        for crash in self._records:
            recovered = RecoveredDeliveries()
            try:
                recover(
                    crash,
                    self._processor,
                    self._transport,
                    self._consumer.name,
                    self._name,
                    self._subscription.streams,
                    recovered,
                    self._held.acknowledge_items,
                    self._is_in_order,
                )
            finally:
                if self._consumer.has_key_order:  # each lane's next owner takes them in order
                    self._held.release([*recovered.unaffected, *recovered.suspects])
                else:
                    self._held.fetched += recovered.unaffected
                    self._held.suspects += recovered.suspects
            held += recovered.held
            if recovered.recorded:
                self._state.mark_progress()
        self._free_lanes([crash.name for crash in self._records])
        self._subscription.remove_workers([crash.name for crash in self._records])
        self._timer.reset(_LOCKED_RETRY_SECONDS if held else _FINAL_PASS_SECONDS)
        if not held:
            self._state.mark_recovered(len(self._records))
            self._records = [] if self._first_pass_done else [CrashRecord(crash.name) for crash in self._records]
            self._first_pass_done = True

    def _is_in_order(self, delivery: Delivery, earlier: Sequence[Delivery]) -> bool:
        """Whether the earlier events of its key have ledger rows. PostgreSQL may have lost them in the same outage."""
        if not self._consumer.has_key_order:
            return True
        crashed, *before = (decode(each, self._consumer, ProcessingLimits()) for each in (delivery, *earlier))
        ids = [item.event.id for item in before if item.event and item.ordering_key == crashed.ordering_key]
        return crashed.ordering_key is None or not self._processor.query(self._gaps.unprocessed, ids)
