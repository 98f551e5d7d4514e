"""The queue operations with which the relay keeps long-delayed jobs in PostgreSQL (`outbox.relay.delayed_jobs`)."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from dataclasses import dataclass

from outbox.transport.queue.codec import decode_text
from outbox.transport.queue.scripts import DELAYED, QueueScripts
from outbox.transport.types import Marker


@dataclass(frozen=True, slots=True)
class DelayScan:
    """The oldest batches of a queue whose outstanding jobs all have long delays.

    Attributes:
        missing: Number of jobs that the queue has lost.
        stored: The queue's ``stored`` field (see queue.lua), or an empty string.
        now_ms: Unix time by the Redis clock.
        through: The last batch that the scan covers.
        has_more: The scan stopped at its limit.
        batches: The covered batches that have outstanding jobs.
        due_ms: The due time of each such job by ID, in Unix milliseconds.
        cancelled: IDs of cancelled jobs that may have a copy.
    """

    marker: Marker | None
    missing: int
    stored: str
    now_ms: int
    through: int
    has_more: bool
    batches: list[int]
    due_ms: dict[str, int]
    cancelled: list[str]


class QueueDelays:
    """Runs queue_delayed.lua. Every method raises `TransportError` if the queue cannot be used."""

    def __init__(self, scripts: QueueScripts) -> None:
        self._scripts = scripts

    def scan(self, stream: str, after: int, min_seconds: float, limit: int) -> DelayScan:
        """Scan the batches after `after`, up to the first with an outstanding job that is due within `min_seconds`."""
        text, missing, stored, now, following, has_more, jobs, cancelled = self._scripts.on_queue(
            stream, DELAYED, "scan", after, round(min_seconds * 1000), limit
        )
        marker = Marker.parse(text.decode())
        newest = marker.seq if marker else 0
        return DelayScan(
            marker,
            missing,
            decode_text(stored),
            int(now),
            min(newest, int(float(following)) - 1) if following else newest,
            bool(has_more),
            sorted({int(float(batch)) for batch in jobs[1::3]}),
            {decode_text(job_id): int(float(due)) for job_id, due in zip(jobs[::3], jobs[2::3], strict=True)},
            [decode_text(job_id) for job_id in cancelled],
        )

    def check(self, stream: str, ids: Sequence[uuid.UUID]) -> tuple[list[uuid.UUID], list[uuid.UUID]]:
        """Return the jobs among `ids` that the queue lacks, and those that were completed or cancelled."""
        states = list(zip(ids, self._scripts.on_queue(stream, DELAYED, "check", *ids), strict=True))
        return [job for job, state in states if state == b"lost"], [
            job for job, state in states if state == b"finished"
        ]

    def swap_stored(self, stream: str, expected: str, value: str) -> bool:
        """Set the ``stored`` field if it has the expected value, and return whether it had."""
        return bool(self._scripts.on_queue(stream, DELAYED, "swap", expected, value))

    def forget_cancelled(self, stream: str, ids: Sequence[str]) -> None:
        """Remove IDs from `DelayScan.cancelled`."""
        self._scripts.on_queue(stream, DELAYED, "forget", *ids)
