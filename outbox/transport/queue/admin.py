"""Job lookup, cancellation and queue status."""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterable
from contextlib import suppress

from outbox.envelope import QUEUE_PREFIX
from outbox.transport.naming import queue_of
from outbox.transport.queue.codec import (
    parse_job_state,
    parse_queue_state,
)
from outbox.transport.queue.registry import QueueRegistry
from outbox.transport.queue.scripts import INSPECT, SETTLE, QueueScripts
from outbox.transport.types import JobState, QueueState


class JobAdministration:
    """Implements the `ListTransport` methods of the same names, which document the contract."""

    def __init__(self, scripts: QueueScripts, registry: QueueRegistry, history_size: int) -> None:
        self._scripts = scripts
        self._registry = registry
        self._history_size = history_size

    def job(self, queue: str, job_id: uuid.UUID) -> JobState | None:
        found = self._scripts.on_queue(QUEUE_PREFIX + queue, INSPECT, "job", job_id)
        return parse_job_state(queue, *found) if found else None

    def jobs(self, queue: str, status: str, limit: int, after: int) -> list[JobState]:
        states = []
        for each in self._scripts.on_queue(QUEUE_PREFIX + queue, INSPECT, "jobs", status, limit, after):
            with suppress(ValueError):  # written externally
                states.append(parse_job_state(queue, *each))
        return states

    def cancel(self, queue: str, job_id: uuid.UUID) -> str | None:
        previous = self._scripts.on_queue(
            QUEUE_PREFIX + queue, SETTLE, "cancel", self._history_size, job_id, "", "", "", ""
        )
        return previous.decode() or None

    def queues(self, also: Iterable[str], ended: bool) -> list[QueueState]:
        streams = sorted({*self._registry.streams(), *(QUEUE_PREFIX + name for name in also)})
        return [
            parse_queue_state(queue_of(stream), state)
            for stream, state in self._scripts.on_each(
                streams, INSPECT, ("state", "ended" if ended else ""), logging.WARNING
            )
        ]
