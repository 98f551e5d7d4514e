"""Job lookup, cancellation and queue status."""

from __future__ import annotations

import heapq
import logging
import uuid
from collections.abc import Iterable, Iterator
from contextlib import suppress

from outbox.envelope import QUEUE_PREFIX
from outbox.errors import TransportError
from outbox.transport.naming import Namespace, qualified
from outbox.transport.queue.codec import (
    encode_outcomes,
    parse_job_state,
    parse_queue_state,
)
from outbox.transport.queue.registry import QueueRegistry
from outbox.transport.queue.scripts import INSPECT, SETTLE, QueueScripts
from outbox.transport.redis.outboxes import OutboxRegistry
from outbox.transport.types import JobState, QueueState, Settled


class JobAdministration:
    """Implements the `ListTransport` methods of the same names, which document the contract.

    Attributes:
        namespace: The selected outbox, whose streams `scripts` takes by local name. None covers every outbox.
    """

    def __init__(
        self, scripts: QueueScripts, registry: QueueRegistry, outboxes: OutboxRegistry, history_size: int
    ) -> None:
        self._scripts = scripts
        self._registry = registry
        self._outboxes = outboxes
        self._history_size = history_size
        self.namespace: Namespace | None = None

    def job(self, queue: str, job_id: uuid.UUID) -> JobState | None:
        for stream in self._streams(queue):
            if found := self._scripts.on_queue(stream, INSPECT, "job", job_id):
                return parse_job_state(self._qualify(stream), *found)
        return None

    def jobs(self, queue: str, status: str, limit: int, after: int) -> list[JobState]:
        pages = [self._page(stream, status, limit, after) for stream in self._streams(queue)]
        return list(heapq.merge(*pages, key=_listing_time, reverse=status not in ("delayed", "ready", "running")))

    def cancel(self, queue: str, job_id: uuid.UUID) -> str | None:
        arguments = ("cancel", self._history_size, encode_outcomes([(str(job_id), "", Settled("cancelled"))]))
        previous = (self._scripts.on_queue(stream, SETTLE, *arguments) for stream in self._streams(queue))
        return next((status.decode() for status in previous if status), None)

    def queues(self, also: Iterable[str], ended: bool) -> list[QueueState]:
        registered = self._registry.streams()
        if self.namespace:
            registered = list(filter(None, map(self.namespace.localize, registered)))
        streams = sorted({*registered, *(QUEUE_PREFIX + name for name in also)})
        return [
            parse_queue_state(self._qualify(stream), state)
            for stream, state in self._scripts.on_each(
                streams, INSPECT, ("state", "ended" if ended else ""), logging.WARNING
            )
        ]

    def _page(self, stream: str, status: str, limit: int, after: int) -> list[JobState]:
        states = []
        for each in self._scripts.on_queue(stream, INSPECT, "jobs", status, limit, after):
            with suppress(ValueError):  # written externally
                states.append(parse_job_state(self._qualify(stream), *each))
        return states

    def _streams(self, queue: str) -> Iterator[str]:
        """Yield a queue's stream in each covered outbox. The registry is read only if the first does not suffice."""
        yield (topic := QUEUE_PREFIX + queue)
        if self.namespace:
            return
        found = self._outboxes.read([topic])[topic]
        if not isinstance(found, TransportError):
            yield from (qualified(topic, name) for name in sorted(found) if name)
        elif found.code != "NOPERM":  # an ACL that predates named outboxes also denies their queues
            raise found

    def _qualify(self, stream: str) -> str:
        return self.namespace.qualify(stream) if self.namespace else stream


def _listing_time(job: JobState) -> float:
    instant = job.due_at if job.status == "delayed" else job.since
    return instant.timestamp() if instant else 0.0
