"""Operators' access to many jobs of a queue, in steps that each occupy the server for a few milliseconds."""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

from outbox.transport.queue.codec import decode_text, encode_outcomes, parse_job_state
from outbox.transport.queue.scripts import INSPECT, SETTLE, QueueScripts
from outbox.transport.types import JobState, Settled

#: Jobs per request of `BulkJobs.types`.
_SCAN_JOBS: Final = 1000
_CANCELLED: Final = Settled("cancelled")

#: A job's ID, its type or False if it does not match the request, and its rank.
_Entry = tuple[str, str | Literal[False], int]


class ScannedJob(NamedTuple):
    """A result of `BulkJobs.listing`.

    Attributes:
        position: A unique sort key, which is constant while the job keeps its status: the priority of a ready job, a
            rank in milliseconds, and the ID. It follows the listing order, except within one millisecond.
    """

    type: str
    position: tuple[int, int, str]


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
        return {job_id: type for job_id, type, _, _ in self._scan(queue, status, added_by_ms, ready_by_ms)}

    def listing(self, queue: str, status: str) -> dict[str, ScannedJob]:
        """Like `types`, with each job's position."""
        jobs = self._scan(queue, status, None, None)
        return {job_id: ScannedJob(type, (priority, rank, job_id)) for job_id, type, priority, rank in jobs}

    def _scan(
        self, queue: str, status: str, added_by_ms: int | None, ready_by_ms: int | None
    ) -> Iterator[tuple[str, str, int, int]]:
        """Yield the ID, type, priority (0 is the highest) and rank of each matching job, possibly more than once."""
        bounds = ["" if bound is None else bound for bound in (added_by_ms, ready_by_ms)]
        for stream in self.streams(queue):
            for priority, name in enumerate(("high", "normal", "low") if status == "ready" else ("",)):
                for chunk in reversed(self._read_from_tail(stream, status, name, bounds)):
                    yield from ((job_id, type, priority, rank) for job_id, type, rank in chunk if type is not False)

    def _read_from_tail(
        self, stream: str, status: str, priority: str, bounds: Sequence[int | str]
    ) -> list[list[_Entry]]:
        """Return overlapping chunks of one list, last first, with every job that stays in it meanwhile.

        Redis addresses a chunk by its offset. Offsets from the tail do not change when workers take jobs, but they do
        when a job is cancelled. A chunk therefore counts only if it ends with a job that has been read already.
        """
        chunks: list[list[_Entry]] = []
        seen = set[str]()
        step = _SCAN_JOBS - 1
        skip = 0
        while True:
            arguments = status, priority, skip, _SCAN_JOBS, *bounds
            has_more, *arrays = self._scripts.on_queue(stream, INSPECT, "types", *arguments)
            chunk = _parse_entries(arrays)
            ids = [job_id for job_id, _, _ in chunk]
            if skip and not (ids and ids[-1] in seen):
                skip -= step
                continue
            chunks.append(chunk)
            if not has_more:
                return chunks
            seen.update(ids)
            skip += step

    def types_among(
        self, queue: str, status: str, ids: Sequence[str], added_by_ms: int | None, ready_by_ms: int | None
    ) -> dict[str, str]:
        """Like `types`, but read only the jobs with these IDs."""
        bounds = ["" if bound is None else bound for bound in (added_by_ms, ready_by_ms)]
        types: dict[str, str] = {}
        for stream in self.streams(queue):
            for first in range(0, len(ids), _SCAN_JOBS):
                arguments = status, "", 0, 0, *bounds, *ids[first : first + _SCAN_JOBS]
                _, *arrays = self._scripts.on_queue(stream, INSPECT, "types", *arguments)
                types.update((job_id, type) for job_id, type, _ in _parse_entries(arrays) if type is not False)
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


def _parse_entries(arrays: Iterable[bytes]) -> list[_Entry]:
    ids, types, ranks = (json.loads(array.decode(errors="replace")) for array in arrays)
    return list(zip(ids, types, ranks, strict=True))
