"""Report a worker's progress to its heartbeat, shared state, batch sizer, statistics and observer."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence

from consumer.processing.outcomes import APPLIED, Item, Outcome
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.running.slow_handlers import HandlerCall, SlowHandlerLog
from outbox import clock
from outbox.loggers import Logger
from outbox.scheduler import Timer
from outbox.telemetry import Applied, Durations, Outcomes
from outbox.transport import Delivery

_log = Logger("consumer.worker")


class ProgressReporter:
    """Records handler calls, transactions and fetches. Running deliveries are recorded only in `shared` state."""

    def __init__(self, context: WorkerContext, sizer: BatchSizer, *, shared: bool) -> None:
        self._consumer = context.consumer
        self._state = context.state
        self._observe = context.observe
        self._observed = context.observed
        self._statistics = context.statistics
        self._sizer = sizer
        self._shared = shared
        self._slow_handlers = SlowHandlerLog(context.consumer.name, context.settings.standstill_seconds, self._respond)
        self._settings = context.settings
        self._has_applied = False  # since startup
        self._call: HandlerCall | None = None  # the call in the worker's own thread
        self._concurrent: dict[HandlerCall, list[Delivery]] = {}
        self._concurrent_lock = threading.Lock()
        self._standstill = Timer()

    def record_activity(self) -> None:
        """Record that deliveries have advanced, or that none needs to."""
        self._standstill.reset(self._settings.standstill_seconds)

    def is_stalled(self) -> bool:
        """From any thread: return whether no handler is running, and nothing has advanced for the standstill time.

        The heartbeat cannot tell: it stays live while the loop retries, or waits for handler threads that hang.
        """
        return not self._slow_handlers.oldest() and self._standstill.is_due()

    def running_calls(self) -> list[HandlerCall]:
        """From any thread: return the handler calls that are running in all of the worker's threads and tasks."""
        return self._slow_handlers.running()

    def handler_running(self, items: Sequence[Item]) -> None:
        """Record the start of a handler call in the worker's own thread, or its end if `items` is empty."""
        if self._shared:
            self._state.running([item.delivery for item in items])
        call = self._track(self._call, items)
        self._call = call
        if items:
            self._sizer.handler_started(items)
        if call:
            self._state.heartbeat.enter_operation(str(call), call.grace_seconds)
        else:
            self._state.heartbeat.exit_operation()

    def concurrent_handler(self) -> Callable[[Sequence[Item]], None]:
        """Return the equivalent of `handler_running` for the calls of one other thread or task."""
        call: HandlerCall | None = None

        def running(items: Sequence[Item]) -> None:
            nonlocal call
            previous = call
            call = self._track(previous, items)
            if self._shared:
                with self._concurrent_lock:
                    if previous:
                        del self._concurrent[previous]
                    if call:
                        self._concurrent[call] = [item.delivery for item in items]
                    deliveries = [each for some in self._concurrent.values() for each in some]
                    self._state.running(deliveries, concurrent=len(self._concurrent) > 1)

        return running

    def report_concurrent_handlers(self) -> None:
        """Name the oldest running call in the health checks."""
        if call := self._slow_handlers.oldest():
            self._state.heartbeat.record_other_operation(str(call), call.started)
        else:
            self._state.heartbeat.exit_operation()

    def _respond(self, slow_calls: int) -> None:
        """From another thread: keep the worker live during a call, but not ready while slow calls fill every slot."""
        settings = self._settings
        slots = settings.handler_connections if self._consumer.is_transactional else settings.concurrency
        self._state.heartbeat.record_blocked(slow_calls >= min(slots, settings.concurrency))
        if self._call:
            self._state.heartbeat.extend_operation(settings.standstill_seconds)

    def _track(self, previous: HandlerCall | None, items: Sequence[Item]) -> HandlerCall | None:
        """End the previous call and begin that of `items`. Every kind of handler call is timed here."""
        if previous:
            seconds = clock.monotonic() - previous.started
            self.record_activity()  # first, so that the end of a slow call does not look like a standstill
            self._slow_handlers.end(previous, seconds)
            self._statistics.record(previous.item, seconds, self._consumer.handler_table.handlers)
        if not (items and (event := items[0].event) and (handler := items[0].handler)):
            return None
        call = HandlerCall(handler, items[0], event, len(items), clock.monotonic())
        self._slow_handlers.begin(call)
        return call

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
    """Yield the seconds since each applied event was recorded or each job was due. Skips IDs other than UUIDv7."""
    now = time.time()
    for item in items:
        if item.outcome is APPLIED and item.event:
            number = item.event.id.int
            if number >> 76 & 0xF == 7:  # the version
                since = (number >> 80) / 1000
                if item.event.run_at:
                    since = max(since, item.event.run_at.timestamp())
                yield max(0.0, now - since)
