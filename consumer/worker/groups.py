"""Process deliveries in the worker's own thread, one group at a time."""

from __future__ import annotations

import time
from collections import Counter

from consumer.ledger import LeasedRetry
from consumer.processing.event_loop import is_on_loop
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.crash_recovery import SUSPECT_AFTER
from consumer.worker.fetcher import Fetcher
from consumer.worker.held import HeldDeliveries
from consumer.worker.pause import POLL_SECONDS
from consumer.worker.progress import ProgressReporter
from consumer.worker.settlement import Settlement
from outbox.transport import Delivery

#: After this time, a group checks for an operator's pause between handler calls, which takes a second connection.
#: Groups of single events end sooner, so this applies to slow batch handlers.
_LONG_GROUP_SECONDS = 1.5


class GroupRunner:
    """Fetches deliveries and passes them to the processor. `Dispatcher` has the same methods, for concurrency."""

    def __init__(
        self,
        context: WorkerContext,
        processor: Processor,
        sizer: BatchSizer,
        held: HeldDeliveries,
        fetcher: Fetcher,
        progress: ProgressReporter,
    ) -> None:
        self._settings = context.settings
        self._stopping = context.stopping
        self._processor = processor
        self._sizer = sizer
        self._held = held
        self._fetcher = fetcher
        self._progress = progress
        self._settlement = Settlement(context, processor, held, fetcher, progress)
        self._group_started = 0.0
        # Releasing events reorders them, which a topic's only worker must not do.
        consumer = context.consumer
        self._shares_work = consumer.has_queues or (context.settings.processes > 1 and not consumer.has_key_order)

    def step(self) -> Counter[Outcome]:
        """Fetch deliveries unless some are left, and process and acknowledge one group."""
        limits = self._fetcher.limits
        if (not self._held.fetched or limits.is_paused_by_operator()) and limits.is_paused():
            self._wait_paused()
            return Counter()
        if not self._held.fetched:
            self._held.fetched = self._fetcher.fetch()
            self._sizer.record_read(self._held.fetched)
        else:  # one read can take minutes to process, and a worker that stops reporting appears stalled
            limits.reporter.refresh()
        if not self._held.fetched or self._stopping.is_set() or limits.is_paused_by_operator():
            return Counter()
        return self._run_group()

    def suspend(self, error: Exception) -> None:
        """Do nothing: no handler starts between steps."""

    def stop_starting(self) -> list[Delivery]:
        """Return the current group. Called from another thread, after a stop request."""
        return self._held.running

    def drain(self) -> None:
        """Do nothing: no handler runs between steps."""

    def abort(self) -> None:
        """From another thread: roll back the open transaction."""
        self._processor.abort()

    def close(self) -> None:
        """Do nothing: the worker's thread owns all resources."""

    def _wait_paused(self) -> None:
        """Keep a stream's fetched events, which preserves their order, and release jobs, retries and suspects."""
        fetched = self._held.fetched
        if fetched and (
            self._shares_work or any(isinstance(d, LeasedRetry) or d.count > SUSPECT_AFTER for d in fetched)
        ):
            self._held.fetched = []
            self._held.release(fetched)
        elif fetched:
            self._held.keep()
        self._stopping.wait(min(self._settings.block_seconds, POLL_SECONDS))

    def _run_group(self) -> Counter[Outcome]:
        started = self._group_started = time.monotonic()
        size = self._sizer.group_size(self._held.fetched)
        batch, rest = self._held.fetched[:size], self._held.fetched[size:]
        self._held.running = batch
        self._sizer.begin()
        self._held.keep()
        self._fetcher.reader.prefetch(len(batch), len(rest))
        try:
            items = self._processor.run(batch, self._should_stop, self._progress.transaction_finished)
        finally:
            self._progress.handler_running(())
            self._held.running = []
        overrun = self._sizer.is_overrun
        self._sizer.end(items, self._processor.handler_seconds)
        self._held.fetched = [item.delivery for item in items if item.outcome is None] + rest
        counts = self._settlement.settle(items, time.monotonic() - started)
        if overrun and counts and self._shares_work and not self._stopping.is_set():  # a slow handler delays the rest
            unstarted, self._held.fetched = self._held.fetched, []
            self._held.release(unstarted)
        return counts

    def _should_stop(self) -> bool:
        """Return whether to stop starting deliveries from the current group. It must not block the event loop."""
        if self._stopping.is_set() or self._sizer.is_overrun:
            return True
        is_long = time.monotonic() >= self._group_started + _LONG_GROUP_SECONDS
        return is_long and not is_on_loop() and self._fetcher.limits.is_paused_by_operator()
