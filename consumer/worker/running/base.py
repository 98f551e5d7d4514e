"""What the worker's loop expects of a dispatcher, and the steps that follow processing in both of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from consumer.processing.failures.errors import clear_tracebacks
from consumer.processing.outcomes import Item, Outcome
from consumer.processing.processor import Processor
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import Deliveries
from consumer.worker.fetching.fetcher import Fetcher
from consumer.worker.pausing.limits import FailureLimits
from consumer.worker.renewal import Renewal
from consumer.worker.running.progress import ProgressReporter


@dataclass
class Dispatcher:
    """Fetches deliveries and passes them to the processor. The defaults suit one that is idle between steps."""

    _context: WorkerContext
    _processor: Processor
    _sizer: BatchSizer
    _deliveries: Deliveries
    _fetcher: Fetcher
    _limits: FailureLimits
    _progress: ProgressReporter
    _renewal: Renewal

    def __post_init__(self) -> None:
        self._consumer = self._context.consumer
        self._settings = self._context.settings
        self._stopping = self._context.stopping

    def step(self) -> Counter[Outcome]:
        """Do one round of work, and return the counts of the deliveries that were settled."""
        raise NotImplementedError

    def suspend(self, error: Exception) -> None:
        """Start no handler until the next `step`, because of an outage."""

    def stop_starting(self) -> None:
        """After a stop request, start no handler again. Thread-safe."""

    def drain(self) -> None:
        """Wait for the running handlers, and settle them."""

    def abort(self) -> None:
        """From another thread: roll back all open transactions."""
        self._processor.abort()

    def close(self) -> None:
        """End the dispatcher's threads."""

    def _settle(self, items: Sequence[Item], seconds: float) -> Counter[Outcome]:
        """Report items that have a durable outcome and took `seconds`, and acknowledge them when that is due.

        Returns the counts by outcome.

        Raises:
            TransportError, DatabaseUnavailable, StaleConsumer: The worker's next iteration acknowledges them.
        """
        for item in items:
            if item.failure:  # already stored and logged
                clear_tracebacks(item.failure.error)
        counts = Counter(item.outcome for item in items if item.outcome is not None)
        self._progress.fetch_finished(items, counts, seconds)
        self._fetcher.reschedule(items, counts)
        if counts[Outcome.LOCKED]:
            items = self._fetcher.block_locked_keys(items)
        self._deliveries.finish(items)
        self._deliveries.acknowledge_when_due()
        return counts
