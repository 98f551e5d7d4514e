"""Acknowledge processed deliveries, report their outcomes, and schedule retries and the next events of their keys."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from consumer.processing.errors import clear_tracebacks
from consumer.processing.outcomes import Item, Outcome
from consumer.worker.deliveries import Deliveries
from consumer.worker.fetching.fetcher import Fetcher
from consumer.worker.running.progress import ProgressReporter


class Settlement:
    """The steps that follow processing, with or without concurrency."""

    def __init__(self, deliveries: Deliveries, fetcher: Fetcher, progress: ProgressReporter) -> None:
        self._deliveries, self._fetcher, self._progress = deliveries, fetcher, progress

    def settle(self, items: Sequence[Item], seconds: float) -> Counter[Outcome]:
        """Settle items that have a durable outcome, and return the counts by outcome.

        Args:
            seconds: The time that processing took.

        Raises:
            TransportError, DatabaseUnavailable, StaleConsumer: The worker's next iteration acknowledges them.
        """
        for item in items:
            if item.failure:  # already stored and logged
                clear_tracebacks(item.failure.error)
        counts = Counter(item.outcome for item in items if item.outcome is not None)
        self._progress.fetch_finished(items, counts, seconds)
        self._fetcher.reschedule(items, counts)
        self._deliveries.finish(self._fetcher.block_locked_keys(items) if counts[Outcome.LOCKED] else items)
        self._deliveries.acknowledge()
        return counts
