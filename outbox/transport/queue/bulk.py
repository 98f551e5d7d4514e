"""Operators' access to many jobs of a queue, in steps that each occupy the server for a few milliseconds."""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final

from outbox.transport.queue.codec import decode_text, encode_outcomes, parse_job_state
from outbox.transport.queue.scripts import INSPECT, SETTLE, QueueScripts
from outbox.transport.types import JobState, Settled

#: Jobs per request of `BulkJobs.types`.
_SCAN_JOBS: Final = 1000
_CANCELLED: Final = Settled("cancelled")


class BulkJobs:
    """Every method raises `TransportError` if the queue cannot be used.

    Args:
        streams: Returns a queue's stream in each outbox.
        qualify: Adds the selected outbox to a stream's name.
    """

    def __init__(
        self,
        scripts: QueueScripts,
        streams: Callable[[str], Iterable[str]],
        qualify: Callable[[str], str],
        history_size: int,
    ) -> None:
        self.streams = streams
        self._scripts, self._qualify, self._history_size = scripts, qualify, history_size

    def now_ms(self, queue: str) -> int:
        """Return Unix time by the clock of the queue's server."""
        return int(float(self._scripts.on_queue(next(iter(self.streams(queue))), INSPECT, "state")[-1]))

    def types(
        self, queue: str, status: str, added_by_ms: int | None = None, ready_by_ms: int | None = None
    ) -> dict[str, str]:
        """Return the type of each job that has a status, by ID. Each outbox's jobs are in listing order.

        Args:
            added_by_ms: Omit jobs that were enqueued after this result of `now_ms`.
            ready_by_ms: Omit jobs that were still delayed at this result of `now_ms`.
        """
        bounds = ["" if bound is None else bound for bound in (added_by_ms, ready_by_ms)]
        types: dict[str, str] = {}
        for stream in self.streams(queue):
            for priority in ("high", "normal", "low") if status == "ready" else ("",):
                # Workers take jobs from the head, so a scan from that end would skip some. This one may see some twice.
                chunks: list[Iterable[tuple[str, str]]] = []
                has_more = True
                while has_more:
                    skip = len(chunks) * _SCAN_JOBS
                    arguments = status, priority, skip, _SCAN_JOBS, *bounds
                    has_more, ids, names = self._scripts.on_queue(stream, INSPECT, "types", *arguments)
                    chunks.append(zip(_parse(ids), _parse(names), strict=True))
                for chunk in reversed(chunks):
                    types.update(chunk)
        return types

    def types_among(
        self, queue: str, status: str, ids: Sequence[str], added_by_ms: int | None, ready_by_ms: int | None
    ) -> dict[str, str]:
        """Like `types`, but read only the jobs with these IDs."""
        bounds = ["" if bound is None else bound for bound in (added_by_ms, ready_by_ms)]
        types: dict[str, str] = {}
        for stream in self.streams(queue):
            for first in range(0, len(ids), _SCAN_JOBS):
                arguments = status, "", 0, 0, *bounds, *ids[first : first + _SCAN_JOBS]
                _, found, names = self._scripts.on_queue(stream, INSPECT, "types", *arguments)
                types.update(zip(_parse(found), _parse(names), strict=True))
        return types

    def states(self, queue: str, ids: Sequence[str]) -> list[JobState]:
        """Return the known jobs among up to 500 `ids`. They lack the result, and the fields that may be large."""
        states = {}
        for stream in self.streams(queue):
            for each in self._scripts.on_queue(stream, INSPECT, "summaries", *ids):
                with suppress(ValueError):  # written externally
                    states[decode_text(each[0])] = parse_job_state(self._qualify(stream), *each)
        return [states[job_id] for job_id in ids if job_id in states]

    def running(self, queue: str, ids: Sequence[uuid.UUID]) -> set[uuid.UUID]:
        """Return the jobs among up to 500 `ids` that a worker has claimed."""
        running = set[uuid.UUID]()
        for stream in self.streams(queue):
            reply = self._scripts.on_queue(stream, INSPECT, "running", *map(str, ids))
            running.update(uuid.UUID(text.decode()) for text in reply)
        return running

    def cancel(self, queue: str, ids: Sequence[uuid.UUID]) -> dict[uuid.UUID, str]:
        """Apply `ListTransport.cancel` to up to 500 jobs, and return the previous status of those that are known."""
        previous: dict[uuid.UUID, str] = {}
        for stream in self.streams(queue):
            remaining = {str(job_id): job_id for job_id in ids if job_id not in previous}
            while remaining:
                outcomes = encode_outcomes((text, "", _CANCELLED) for text in remaining)
                reply = self._scripts.on_queue(stream, SETTLE, "cancel", self._history_size, outcomes)
                for text, status in zip(reply[::2], reply[1::2], strict=True):
                    job_id = remaining.pop(text.decode())
                    if status:
                        previous[job_id] = decode_text(status)
            if len(previous) == len(ids):
                break
        return previous


def _parse(array: bytes) -> Iterable[str]:
    values: Iterable[str] = json.loads(array.decode(errors="replace"))
    return values
