"""Count, list and cancel a queue's jobs by task and status. A job's type names its task.

Redis has no index by type, which every job would pay for, so these functions read the type of each queued job.
"""

from __future__ import annotations

import heapq
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from consumer.ledger import Connection, Operations, Selection
from consumer.ledger.admission import JOB_STATUS
from consumer.operations.jobs.cancellation import cancel_batch
from consumer.operations.jobs.lookup import FINISHED, STORED, JobAdmin, ListedJob, type_of
from consumer.operations.jobs.outbox_jobs import OutboxJobs, read_outbox
from outbox.envelope import QUEUE_PREFIX
from outbox.settings.application import configured_schema
from outbox.store import Store
from outbox.text.counts import LowerBound
from outbox.transport import JobState
from outbox.transport.queue.bulk import ScannedJob

#: The statuses in which a job can be cancelled, in the order in which a job passes through them.
CANCELLABLE: Final = ("delayed", "ready", "waiting")
#: Jobs per transaction of `cancel_selected`.
_BATCH_JOBS: Final = 500
_MAX_BIGINT: Final = 2**63 - 1

#: The sort key of a job in the list of its status.
Position = tuple[Any, ...]


class QueueContents:
    """A queue's jobs. Reads each status from Redis once, so that its counts and pages agree.

    Methods raise `TransportError` for a status that Redis holds if Redis is unavailable.
    """

    def __init__(self, admin: JobAdmin, queue: str) -> None:
        self._admin, self._queue = admin, queue
        self._listings: dict[str, dict[str, ScannedJob]] = {}

    def counts(self, status: str) -> Counter[str]:
        """Count the jobs with a status by type. Counts of finished jobs are lower bounds: Redis drops old ones."""
        if status not in STORED:
            found = Counter(job.type for job in self._listing(status).values())
            return Counter({type: LowerBound(n) for type, n in found.items()}) if status in FINISHED else found
        admin, selection, counts = self._admin, Selection(topic=QUEUE_PREFIX + self._queue), Counter[str]()
        for consumer in admin.owners[self._queue]:
            operations = Operations(consumer, admin.schema)
            for _, type, count in operations.kinds(
                admin.connection, selection, _MAX_BIGINT, waiting=status == "waiting"
            ):
                counts[type or ""] += count
        return counts

    def page(
        self, status: str, type: str | None, after: Position, size: int
    ) -> tuple[Sequence[ListedJob], Position | None]:
        """Return up to `size` jobs that follow a position, and the value of `after` for the next page, if any.

        Args:
            after: Empty for the first page. Otherwise it has the types that `position_types` returns.
        """
        if status in STORED:
            selection = Selection(type=type, after=after[0] if after else 0, limit=size + 1)
            rows = sorted(self._admin.stored_jobs(self._queue, status, selection), key=lambda job: job[2].number)
            return rows[:size], (rows[size - 1][2].number,) if len(rows) > size else None
        matching = (job.position for job in self._listing(status).values() if type in (None, job.type))
        positions = heapq.nsmallest(size + 1, (position for position in matching if position > after))
        states = self._admin.lists.bulk.states(self._queue, [job_id for _, _, job_id in positions[:size]])
        jobs = [job for job in states if job.status == status]
        return jobs, positions[size - 1] if len(positions) > size else None

    def _listing(self, status: str) -> dict[str, ScannedJob]:
        if status not in self._listings:
            jobs = self._admin.lists.bulk.listing(self._queue, status)
            outdated = self._admin.outdated(self._queue, status, jobs)
            self._listings[status] = {job_id: job for job_id, job in jobs.items() if job_id not in outdated}
        return self._listings[status]


def position_types(status: str) -> tuple[type, ...]:
    """Return the types of a position: a row number in PostgreSQL, or a `ScannedJob.position`."""
    return (int,) if status in STORED else (int, int, str)


@dataclass(frozen=True, slots=True)
class JobFilter:
    """Selects the jobs of a queue that match every field that is set.

    Attributes:
        statuses: A subset of `CANCELLABLE`.
        added_by_ms, through: The latest enqueue time of a queued job, and the highest number of a waiting job. A job
            that was delayed at that time is selected only if `statuses` includes ``delayed``.
        recorded_by: The latest recording time of a job in the outbox, by its database's clock.
    """

    statuses: Sequence[str] = CANCELLABLE
    type: str | None = None
    ids: frozenset[str] = frozenset()
    added_by_ms: int | None = None
    through: int | None = None
    recorded_by: datetime | None = None


@dataclass(frozen=True, slots=True)
class SelectedJobs:
    """The jobs that match a `JobFilter`.

    Attributes:
        ids: By the name of the ledger that records their cancellation.
        counts: By type and status.
        through: The highest number of a waiting job, or 0.
        leftovers: Jobs that were cancelled earlier and are still or again in Redis. They are removed but not counted.
        warning: Says that the selection may be incomplete.
    """

    queue: str
    ids: dict[str, list[str]]
    counts: Counter[tuple[str, str]]
    through: int
    leftovers: list[str]
    warning: str | None

    def __len__(self) -> int:
        return self.counts.total()


def select(
    admin: JobAdmin, queue: str, wanted: JobFilter, outbox: tuple[Connection, Store] | None = None
) -> SelectedJobs:
    """Return the matching jobs in the outbox, in Redis and among the retries.

    They are read in the order in which a job passes through them, so a job that moves meanwhile is found once.
    If the filter has IDs, the queue is not scanned.

    Args:
        outbox: By default, ``OUTBOX_SCHEMA`` in the consumer's database.

    Raises:
        TransportError: Redis is required and unavailable.
    """
    ids = _well_formed(wanted.ids)
    if wanted.ids and not ids:
        return SelectedJobs(queue, {}, Counter(), 0, [], None)
    recorded = OutboxJobs({})
    if statuses := [each for each in ("delayed", "ready") if each in wanted.statuses]:
        connection, store = outbox or (admin.connection, Store(configured_schema("OUTBOX_SCHEMA")))
        recorded = read_outbox(connection, store, admin.lists, queue, wanted.type, wanted.recorded_by, ids)
    found: dict[str, tuple[str, str]] = {}
    # A job that has become ready since the confirmation was not counted among the ready ones.
    ready_by_ms = None if "delayed" in statuses else wanted.added_by_ms
    for status in statuses:
        if ids:
            types = admin.lists.bulk.types_among(queue, status, list(map(str, ids)), wanted.added_by_ms, ready_by_ms)
        else:
            types = admin.lists.bulk.types(queue, status, wanted.added_by_ms, ready_by_ms)
        found.update((job_id, (type, status)) for job_id, type in types.items() if wanted.type in (None, type))
    outcomes = admin.outcomes(queue, found.keys() | recorded.jobs.keys())
    leftovers = [job_id for job_id in found if JOB_STATUS.get(outcomes.get(job_id)) == "cancelled"]
    unlisted = {job_id: job for job_id, job in recorded.jobs.items() if job_id not in found and job_id not in outcomes}
    if ready_by_ms is not None:
        unlisted = {job_id: (type, status) for job_id, (type, status) in unlisted.items() if status != "delayed"}
    found |= _with_status_in_redis(admin, queue, unlisted, ready_by_ms)
    consumer = admin.ledger_name(queue)
    jobs = {job_id: (consumer, *job) for job_id, job in found.items() if job_id not in outcomes}
    through = 0
    if "waiting" in wanted.statuses:
        selection = Selection(events=ids, type=wanted.type, through=wanted.through)
        for status, consumer, row in admin.stored_jobs(queue, "waiting", selection):
            jobs[str(row.event_id)] = consumer, row.type or "", status
            through = max(through, row.number)
    selected = SelectedJobs(queue, {}, Counter(), through, leftovers, None if wanted.ids else recorded.warning)
    for job_id, (consumer, type, status) in jobs.items():
        if status in wanted.statuses:
            selected.ids.setdefault(consumer, []).append(job_id)
            selected.counts[type, status] += 1
    return selected


def _well_formed(texts: Iterable[str]) -> tuple[uuid.UUID, ...]:
    ids = []
    for text in texts:
        with suppress(ValueError):  # it matches no job
            ids.append(uuid.UUID(text))
    return tuple(ids)


def _with_status_in_redis(
    admin: JobAdmin, queue: str, jobs: dict[str, tuple[str, str]], ready_by_ms: int | None
) -> dict[str, tuple[str, str]]:
    """Correct the statuses of the `OutboxJobs` that are published. Redis marks one whose data it lost as failed.

    Omit a job that Redis still had as delayed at `ready_by_ms`.
    """
    bound = None if ready_by_ms is None else datetime.fromtimestamp(ready_by_ms / 1000, UTC)
    corrected = dict(jobs)
    for batch in _batches(list(jobs)):
        for state in admin.lists.bulk.states(queue, list(map(str, batch))):
            is_unclaimed_since_delay = state.due_at and not state.by
            if bound and is_unclaimed_since_delay and _spans(state, bound):
                del corrected[str(state.id)]
            elif state.status in ("delayed", "ready", "running", "completed"):
                corrected[str(state.id)] = type_of(state), state.status
    return corrected


def _spans(state: JobState, time: datetime) -> bool:
    """Whether a job was in Redis at `time`, and its status has changed since."""
    return bool(state.added_at and state.since and state.added_at <= time < state.since)


def _batches(ids: Sequence[str]) -> Iterator[list[uuid.UUID]]:
    for first in range(0, len(ids), _BATCH_JOBS):
        yield list(map(uuid.UUID, ids[first : first + _BATCH_JOBS]))


def cancel_selected(admin: JobAdmin, selected: SelectedJobs) -> Iterator[Counter[str]]:
    """Cancel one batch per iteration, and yield its counts by `Cancelled.status`."""
    for batch in _batches(selected.leftovers):
        admin.lists.bulk.cancel(selected.queue, batch)
    for consumer, ids in selected.ids.items():
        operations = Operations(consumer, admin.schema)
        for batch in _batches(ids):
            results = cancel_batch(admin.connection, operations, admin.lists, selected.queue, batch)
            yield Counter(result.status for result in results.values())
