"""Process and acknowledge one group of deliveries."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import replace

from consumer.ledger import LeasedRetry
from consumer.processing.errors import clear_tracebacks
from consumer.processing.outcomes import HELD, Outcome
from consumer.processing.processor import Processor
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.crash_recovery import update_job_statuses
from consumer.worker.fetcher import Fetcher
from consumer.worker.held import HeldDeliveries, pending_in_redis
from consumer.worker.progress import ProgressReporter


class GroupRunner:
    """Passes fetched deliveries to the processor and acts on their outcomes."""

    def __init__(
        self,
        context: WorkerContext,
        processor: Processor,
        sizer: BatchSizer,
        held: HeldDeliveries,
        fetcher: Fetcher,
        progress: ProgressReporter,
    ) -> None:
        self._consumer = context.consumer
        self._settings = context.settings
        self._transport = context.transport
        self._name = context.name
        self._stopping = context.stopping
        self._processor = processor
        self._sizer = sizer
        self._held = held
        self._fetcher = fetcher
        self._progress = progress

    def run(self) -> Counter[Outcome]:
        """Process and acknowledge one group of the fetched deliveries."""
        started = time.monotonic()
        size = self._sizer.group_size(self._held.fetched)
        batch, rest = self._held.fetched[:size], self._held.fetched[size:]
        self._held.running = batch
        self._sizer.begin()
        self._held.claims.keep()
        self._fetcher.reader.prefetch(len(batch), len(rest))
        try:
            items = self._processor.run(batch, self._should_stop, self._progress.transaction_finished)
        finally:
            self._progress.handler_running(())
            self._held.running = []
        overrun = self._sizer.is_overrun
        self._sizer.end(items, self._processor.handler_seconds)
        read = [item for item in items if not item.leased_retry]
        unstarted = [item.delivery for item in items if item.outcome is None]
        self._held.fetched = unstarted + rest
        self._held.unacknowledged = [item for item in read if item.outcome not in (None, HELD)]
        for item in items:
            if item.failure:  # already stored and logged
                clear_tracebacks(item.failure.error)
        counts = Counter(item.outcome for item in items if item.outcome is not None)
        seconds = time.monotonic() - started
        self._progress.group_finished(batch, items, counts, seconds)
        self._held.acknowledge()
        held = [item.delivery for item in items if item.outcome is HELD]
        # Do not count held deliveries, or they would eventually be treated as poison messages.
        if uncounted := [replace(d, count=d.count - 1) for d in pending_in_redis(held) if d.count > 1]:
            self._transport.recount(self._consumer.name, self._name, uncounted)
        if leased := [d for d in held if isinstance(d, LeasedRetry)]:
            self._processor.release(leased)
            self._fetcher.retries.timer.reset(self._settings.check_seconds)  # avoids a busy loop
        self._fetcher.reschedule(counts)
        if self._consumer.has_queues:
            update_job_statuses(self._transport, [item for item in items if item.leased_retry])
            if overrun and counts and not self._stopping.is_set():  # a slow job has delayed the rest
                unstarted, self._held.fetched = self._held.fetched, []
                self._held.release(unstarted)
        return counts

    def _should_stop(self) -> bool:
        """Return whether to stop starting deliveries from the current group."""
        return self._stopping.is_set() or self._sizer.is_overrun
