"""Count, list and cancel a queue's jobs by task and status. A job's type names its task.

Redis has no index by type, which every job would pay for, so these functions read the type of each queued job.
"""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from consumer.ledger import Operations, Selection
from consumer.operations.jobs.cancellation import cancel_batch
from consumer.operations.jobs.lookup import STORED, JobAdmin, ListedJob
from outbox.envelope import QUEUE_PREFIX

#: The statuses in which a job can be cancelled, in the order in which a job passes through them.
CANCELLABLE: Final = ("delayed", "ready", "waiting")
#: Jobs per transaction of `cancel_selected`.
_BATCH_JOBS: Final = 500
_MAX_BIGINT: Final = 2**63 - 1


class QueueContents:
    """A queue's jobs. Reads each status from Redis once, so that its counts and pages agree.

    Methods raise `TransportError` for a status that Redis holds if Redis is unavailable.
    """

    def __init__(self, admin: JobAdmin, queue: str) -> None:
        self._admin, self._queue = admin, queue
        self._types: dict[str, dict[str, str]] = {}

    def counts(self, status: str) -> Counter[str]:
        """Count the jobs with a status by type."""
        if status not in STORED:
            return Counter(self._types_by_id(status).values())
        admin, selection, counts = self._admin, Selection(topic=QUEUE_PREFIX + self._queue), Counter[str]()
        for consumer in admin.owners[self._queue]:
            operations = Operations(consumer, admin.schema)
            for _, type, count in operations.kinds(
                admin.connection, selection, _MAX_BIGINT, waiting=status == "waiting"
            ):
                counts[type or ""] += count
        return counts

    def page(self, status: str, type: str | None, after: int, size: int) -> tuple[Sequence[ListedJob], int | None]:
        """Return up to `size` jobs, and the value of `after` for the next page, if any. The first page has 0."""
        if status in STORED:
            selection = Selection(type=type, after=after, limit=size + 1)
            rows = sorted(self._admin.stored_jobs(self._queue, status, selection), key=lambda job: job[2].number)
            return rows[:size], rows[size - 1][2].number if len(rows) > size else None
        ids = [job_id for job_id, its_type in self._types_by_id(status).items() if type in (None, its_type)]
        states = self._admin.lists.bulk.states(self._queue, ids[after : after + size])
        jobs = self._admin.without_cancelled(self._queue, status, [job for job in states if job.status == status])
        return jobs, after + size if len(ids) > after + size else None

    def _types_by_id(self, status: str) -> dict[str, str]:
        if status not in self._types:
            self._types[status] = self._admin.lists.bulk.types(self._queue, status)
        return self._types[status]


@dataclass(frozen=True, slots=True)
class JobFilter:
    """Selects the jobs of a queue that match every field that is set.

    Attributes:
        statuses: A subset of `CANCELLABLE`.
        added_by_ms, through: The latest enqueue time of a queued job, and the highest number of a waiting job.
    """

    statuses: Sequence[str] = CANCELLABLE
    type: str | None = None
    ids: frozenset[str] = frozenset()
    added_by_ms: int | None = None
    through: int | None = None


@dataclass(frozen=True, slots=True)
class SelectedJobs:
    """The jobs that match a `JobFilter`.

    Attributes:
        ids: By the name of the ledger that records their cancellation.
        counts: By type and status.
        through: The highest number of a waiting job, or 0.
    """

    queue: str
    ids: dict[str, list[str]]
    counts: Counter[tuple[str, str]]
    through: int

    def __len__(self) -> int:
        return self.counts.total()


def select(admin: JobAdmin, queue: str, wanted: JobFilter) -> SelectedJobs:
    """Return the matching jobs. One that changes its status meanwhile counts once.

    Raises:
        TransportError: Redis is required and unavailable.
    """
    selection, through = Selection(type=wanted.type, through=wanted.through), 0
    found: dict[str, tuple[str, str, str]] = {}
    for status in (each for each in CANCELLABLE if each in wanted.statuses):
        if status == "waiting":
            for _, consumer, row in admin.stored_jobs(queue, status, selection):
                found[str(row.event_id)], through = (consumer, row.type or "", status), max(through, row.number)
        else:
            consumer, types = admin.ledger_name(queue), admin.lists.bulk.types(queue, status, wanted.added_by_ms)
            found.update((id, (consumer, type, status)) for id, type in types.items() if wanted.type in (None, type))
    selected = SelectedJobs(queue, {}, Counter(), through)
    for job_id, (consumer, type, status) in found.items():
        if not wanted.ids or job_id in wanted.ids:
            selected.ids.setdefault(consumer, []).append(job_id)
            selected.counts[type, status] += 1
    return selected


def cancel_selected(admin: JobAdmin, selected: SelectedJobs) -> Iterator[Counter[str]]:
    """Cancel one batch per iteration, and yield its counts by `Cancelled.status`."""
    for consumer, ids in selected.ids.items():
        operations = Operations(consumer, admin.schema)
        for first in range(0, len(ids), _BATCH_JOBS):
            batch = list(map(uuid.UUID, ids[first : first + _BATCH_JOBS]))
            results = cancel_batch(admin.connection, operations, admin.lists, selected.queue, batch)
            yield Counter(result.status for result in results.values())
