"""Acknowledge processed deliveries, report their outcomes, and schedule retries and the next events of their keys."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from consumer.ledger import LeasedRetry
from consumer.processing.errors import clear_tracebacks
from consumer.processing.outcomes import HELD, Item, Outcome
from consumer.processing.processor import Processor
from consumer.worker.context import WorkerContext
from consumer.worker.crash_recovery import update_job_statuses
from consumer.worker.fetcher import Fetcher
from consumer.worker.held import HeldDeliveries, pending_in_redis
from consumer.worker.progress import ProgressReporter


class Settlement:
    """The steps that follow processing, with or without concurrency."""

    def __init__(
        self,
        context: WorkerContext,
        processor: Processor,
        held: HeldDeliveries,
        fetcher: Fetcher,
        progress: ProgressReporter,
    ) -> None:
        self._consumer, self._settings = context.consumer, context.settings
        self._transport, self._name = context.transport, context.name
        self._processor, self._held, self._fetcher, self._progress = processor, held, fetcher, progress

    def settle(self, items: Sequence[Item], seconds: float) -> Counter[Outcome]:
        """Settle the items that have a durable outcome, and return the counts by outcome.

        Args:
            seconds: The time that processing took.

        Raises:
            TransportError, DatabaseUnavailable, StaleConsumer: The worker's next iteration acknowledges them.
        """
        self._held.unacknowledged += [i for i in items if not i.leased_retry and i.outcome not in (None, HELD)]
        self._fetcher.continue_keys(items)
        for item in items:
            if item.failure:  # already stored and logged
                clear_tracebacks(item.failure.error)
        counts = Counter(item.outcome for item in items if item.outcome is not None)
        self._progress.group_finished(items, counts, seconds)
        self._held.acknowledge()
        held = [
            item.delivery for item in items if item.outcome is HELD and (item.leased_retry or not item.ordering_key)
        ]
        # Do not count held deliveries, or they would eventually be treated as poison messages.
        if uncounted := [replace(d, count=d.count - 1) for d in pending_in_redis(held) if d.count > 1]:
            self._transport.recount(self._consumer.name, self._name, uncounted)
        if leased := [d for d in held if isinstance(d, LeasedRetry)]:
            self._processor.release(leased)
            self._fetcher.retries.timer.reset(self._settings.check_seconds)  # avoids a busy loop
        self._fetcher.reschedule(counts)
        if self._consumer.has_queues:
            update_job_statuses(self._transport, [item for item in items if item.leased_retry])
        return counts
