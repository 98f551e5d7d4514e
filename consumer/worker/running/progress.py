"""Report a worker's progress to its heartbeat, batch sizer, log and observer."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime

from consumer.processing.outcomes import APPLIED, Item, Outcome
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.running.calls import RunningCalls
from outbox.envelope import Envelope
from outbox.envelope.validation import DUE_HEADER
from outbox.loggers import Logger
from outbox.scheduler import Timer
from outbox.telemetry import Applied, Durations, Outcomes, WorkerCreated

_log = Logger("consumer.worker")


class ProgressReporter:
    """Records transactions and fetches. Handler calls are recorded in `calls`; see there for `shared`."""

    def __init__(self, context: WorkerContext, sizer: BatchSizer, *, shared: bool) -> None:
        self._consumer = context.consumer
        self._state = context.state
        self._observe = context.observe
        self._observed = context.observed
        self._statistics = context.statistics
        self._sizer = sizer
        self._settings = context.settings
        self._has_applied = False  # since startup
        self._standstill = Timer()
        self.calls = RunningCalls(context, sizer, self.record_activity, shared=shared)
        self._observe(WorkerCreated(self._consumer.name, tuple(self._consumer.handler_table.handlers)))

    def record_activity(self) -> None:
        """Record that deliveries have advanced, or that none needs to."""
        self._standstill.reset(self._settings.standstill_seconds)

    def is_stalled(self) -> bool:
        """From any thread: return whether no handler is running, and nothing has advanced for the standstill time.

        The heartbeat cannot tell: it stays live while the loop retries, or waits for handler threads that hang.
        """
        return not self.calls.all() and self._standstill.is_due()

    def transaction_finished(self) -> None:
        """Record progress after each transaction."""
        self._state.heartbeat.record_progress()
        self._sizer.transaction_finished()

    def fetch_finished(self, items: Sequence[Item], counts: Counter[Outcome], seconds: float) -> None:
        """Log and measure a fetch's outcomes."""
        self.record_activity()
        if counts[APPLIED] and not self._has_applied:  # log only the first success
            self._has_applied = True
            _log.info(
                "consumer %s applied its first events since startup: %d",
                self._consumer.name,
                counts[APPLIED],
                extra={"action": "first_applied", "events": counts[APPLIED]},
            )
        durations, failed_calls = self._statistics.flush()
        if self._observed:
            outcomes = Outcomes(
                consumer=self._consumer.name,
                counts={str(outcome): number for outcome, number in counts.items()},
                seconds=seconds,
                reused_versions=len([item for item in items if item.conflict]),
                calls={type: Durations.of(each) for type, each in durations.items()},
                failed_calls=failed_calls,
            )
            self._observe(outcomes)
        if self._observed and counts[APPLIED]:
            self._observe(Applied(self._consumer.name, Durations.of(_ages(items))))
        _log.debug(
            "processed %d deliveries in %.3f s: %s",
            len(items),
            seconds,
            ", ".join(f"{n} {outcome}" for outcome, n in counts.items()),
            extra={"action": "batch"},
        )


def _ages(items: Iterable[Item]) -> Iterator[float]:
    """Yield the seconds since each applied event was both recorded and due. Skips IDs other than UUIDv7."""
    now = time.time()
    for item in items:
        if item.outcome is APPLIED and item.event:
            number = item.event.id.int
            if number >> 76 & 0xF == 7:  # the version
                since = max((number >> 80) / 1000, _due_time(item.event))
                yield max(0.0, now - since)


def _due_time(event: Envelope) -> float:
    """Return the Unix time at which a job or a delayed event was due, or 0."""
    if event.run_at:
        return event.run_at.timestamp()
    if text := event.headers.get(DUE_HEADER):
        with suppress(ValueError, OverflowError):  # any producer can write the header
            return datetime.fromisoformat(text).timestamp()
    return 0.0
