"""Recover a crashed worker's deliveries. The crash counts against the one that caused it; the others resume.

Recovery is idempotent, because it is repeated if the replacement worker dies before marking it complete: recorded
crashes are already in the ledger, and reclaimed deliveries no longer belong to the dead worker. Deliveries that another
worker has since finished, claimed or leased are left alone.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from consumer.processing.decoding import decode
from consumer.processing.failures.policy import ProcessingLimits
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import FETCHED, SUSPECT, Deliveries, State
from consumer.worker.shared_state import CrashRecord
from consumer.worker.subscription import Subscription
from consumer.worker.suspects import SUSPECT_AFTER
from outbox.errors import GroupLost, StreamUnusable
from outbox.loggers import Logger
from outbox.transport import Delivery

if TYPE_CHECKING:
    from consumer.worker.key_order.lanes import LaneOwnership

_log = Logger("consumer.inheritance")

#: Maximum deliveries recovered per stream. The rest follow in the next pass, or when their claims expire.
_MAX_RECOVERED = 10_000
#: Delay before repeating a pass that found locked rows.
_LOCKED_RETRY_SECONDS = 0.05
#: Delay before the final pass.
_FINAL_PASS_SECONDS = 1.0


class CrashRecovery:
    """Recovers the deliveries of a worker's crashed predecessors."""

    def __init__(
        self,
        context: WorkerContext,
        processor: Processor,
        subscription: Subscription,
        deliveries: Deliveries,
        lanes: LaneOwnership | None,
        records: Sequence[CrashRecord],
    ) -> None:
        self._consumer = context.consumer
        self._transport = context.transport
        self._gateway = context.gateway
        self._name = context.name
        self._state = context.state
        self._processor = processor
        self._subscription = subscription
        self._deliveries = deliveries
        self._lanes = lanes
        self._records = list(records)
        self._is_locked = False  # in this pass, by another transaction, probably the dead worker's
        self._first_pass_done = False

    def recover(self) -> float:
        """Record previous workers' crashes and take over their deliveries. Return the seconds until the next pass.

        A second pass follows, because Redis may have delivered to them before it noticed the disconnect.
        """
        names = [crash.name for crash in self._records]
        if not names:
            return math.inf
        self._is_locked = False
        for crash in self._records:
            self._recover_leased(crash)
            for stream in self._subscription.streams:
                self._recover_stream(crash, stream)
        if self._lanes:
            self._lanes.evict(names)
        self._subscription.remove_workers(names)
        if self._is_locked:
            return _LOCKED_RETRY_SECONDS
        self._state.mark_recovered(len(names))
        if self._first_pass_done:
            self._records = []
        else:  # the crashes are recorded, so the final pass needs only the names
            self._records = [CrashRecord(name) for name in names]
        self._first_pass_done = True
        return _FINAL_PASS_SECONDS

    def _recover_leased(self, crash: CrashRecord) -> None:
        unaffected = []
        if crash.lease:
            for row in self._gateway.query(self._gateway.ledger.retries.leased_by, crash.lease):
                was_running = crash.many or row.id in crash.rows
                if crash.explained and not was_running:
                    unaffected.append(row)
                else:
                    self._record_crash(row)
        self._deliveries.release_unowned(unaffected)

    def _recover_stream(self, crash: CrashRecord, stream: str) -> None:
        try:
            abandoned = self._transport.left(self._consumer.name, crash.name, stream, _MAX_RECOVERED)
        except (GroupLost, StreamUnusable):
            return
        if len(crash.deliveries) == 1 and not crash.concurrent:
            # Only one delivery was running, so it caused the crash.
            at = next((n for n, each in enumerate(abandoned) if (each.stream, each.receipt) in crash.deliveries), None)
            if at is not None and self._is_in_order(abandoned[at], abandoned[:at]):
                self._record_crash(abandoned.pop(at))
        self._take_over(crash, abandoned)

    def _record_crash(self, delivery: Delivery) -> None:
        item = self._processor.record_crash(delivery)
        if item.outcome in (None, Outcome.LOCKED):
            self._is_locked = True
            return
        self._state.mark_progress()
        self._deliveries.add([delivery])
        self._deliveries.finish([item])
        self._deliveries.acknowledge()

    def _take_over(self, crash: CrashRecord, abandoned: Sequence[Delivery]) -> None:
        """Reclaim a dead worker's deliveries, and count the crash against those that may have caused it.

        Those are the running deliveries, or all of them if the crash is unexplained. The deliveries of a call that ran
        alone become suspects at once. Those of concurrent calls only count a delivery, because isolating a hundred slow
        jobs after one crash would stall the worker. A suspect runs in isolation, and counts as delivered only then.
        """
        unaffected = []
        suspects = []
        for delivery in abandoned:
            was_running = crash.many or (delivery.stream, delivery.receipt) in crash.deliveries
            count = delivery.count
            if was_running or not crash.explained:
                count += 1
            if (was_running and not crash.concurrent) or count > SUSPECT_AFTER:
                suspects.append(delivery)
            else:
                unaffected.append(replace(delivery, count=count))
        inherit = partial(self._transport.inherit, self._consumer.name, self._name, crash.name)
        unaffected = inherit(unaffected)
        self._adopt(unaffected, FETCHED)
        suspects = [replace(each, count=each.count + 1) for each in inherit(suspects)]
        self._adopt(suspects, SUSPECT)
        if unaffected or suspects:
            text = "recovered from crashed worker %s: %d deliveries, and %d to run in isolation"
            _log.info(text, crash.name, len(unaffected), len(suspects), extra={"action": "inherited"})

    def _adopt(self, deliveries: Sequence[Delivery], state: State) -> None:
        if self._lanes:  # each lane's next owner takes them in order
            self._deliveries.release_unowned(deliveries)
        else:
            self._deliveries.add(deliveries, state)

    def _is_in_order(self, delivery: Delivery, earlier: Sequence[Delivery]) -> bool:
        """Whether the earlier events of its key have ledger rows. PostgreSQL may have lost them in the same outage."""
        if not self._consumer.has_key_order:
            return True
        crashed, *before = (decode(each, self._consumer, ProcessingLimits()) for each in (delivery, *earlier))
        ids = [item.event.id for item in before if item.event and item.ordering_key == crashed.ordering_key]
        return crashed.ordering_key is None or not self._gateway.query(self._gateway.ledger.gaps.unprocessed, ids)
