"""Leave an event that ``ignore("*")`` would skip to a worker that handles its type, as in a rolling deployment.

The event is parked like any other that has no handler. The worker that has one wakes it. So does this worker, which
skips it once no such worker is listed.

While the list may lack a live worker, the event is postponed until the list is complete. Parking would report a missing
handler for a type that nobody may want, and could end in a dead letter.
"""

from __future__ import annotations

from collections.abc import Sequence

from consumer.handlers import Consumer
from consumer.processing.failures.unreadable import handler_digest
from consumer.processing.outcomes import INVALID, Item
from outbox.envelope import Envelope
from outbox.errors import AccessDenied, TransportError, WrongKeyType
from outbox.scheduler import Timer
from outbox.transport.workers import REPORT_WITHIN_SECONDS, WorkerRegistry, WorkerReport

#: How long a list of workers is used for new events. Most fetches of such a consumer have an event that it skips.
_LIST_SECONDS = 1.0


class OtherHandlers:
    """Finds the skipped events that another worker of the consumer would handle."""

    def __init__(self, consumer: Consumer, registry: WorkerRegistry) -> None:
        self._consumer = consumer
        self._registry = registry
        self._workers: list[WorkerReport] = []
        self._timer = Timer()
        self._incomplete_seconds = 0  # at the last read

    def mark(self, items: Sequence[Item]) -> None:
        """Keep decoded items from being skipped too early. Reads Redis only if one of them would be skipped."""
        if not self._consumer.handler_table.ignores_others:
            return
        skipped = [(item, item.event) for item in items if item.event and self._is_skipped(item, item.event)]
        if not skipped:
            return
        # A retry may come from a worker that has only just started.
        if self._timer.is_due() or any(item.leased_retry for item, _ in skipped):
            self._read_workers()
        for item, event in skipped:
            if any(event.topic in each.topics and handler_digest(each.payloads, event) for each in self._workers):
                self._leave(item, event)
            elif self._incomplete_seconds:
                self._leave(item, event)
                item.postponed_seconds = self._incomplete_seconds

    def _is_skipped(self, item: Item, event: Envelope) -> bool:
        if item.handler or item.stage is INVALID or item.delivery.precedes_start:
            return False
        return self._consumer.handler_table.ignores_as_other(event.topic, event.type)

    def _read_workers(self) -> None:
        try:
            workers, self._incomplete_seconds = self._registry.survey()
            self._workers = [worker for worker in workers if worker.consumer == self._consumer.name]
        except (AccessDenied, WrongKeyType):  # waiting would not resolve it; the worker's status report warns of it
            self._incomplete_seconds = 0
        except TransportError:
            self._registry.note_outage()
            self._incomplete_seconds = REPORT_WITHIN_SECONDS
        self._timer.reset(_LIST_SECONDS)

    def _leave(self, item: Item, event: Envelope) -> None:
        item.is_handled_elsewhere = True
        item.outcome = None
        item.entity = None  # its step in a sequence belongs to its handler
        if self._consumer.has_key_order and event.key is not None:  # its handler may have Order.KEY too
            item.ordering_key = event.topic, event.key
