"""Cancel jobs.

Cancellation first writes a ledger row, which prevents the job from running even if Redis loses data and the relay
republishes it. The job is then removed from Redis. If that step fails, a worker finds the row and skips the job;
cancelling again also removes it. In a queue without a consumer, the row has a placeholder name, and a consumer that
later opens the queue inherits it.

A job without a transaction does not lock its row, so only Redis can decide between its claim and its cancellation. Its
row is therefore committed only after Redis has answered, and is withdrawn if the job was claimed. A crash before that
commit leaves the job removed from Redis without a row.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal, Protocol

import psycopg

from consumer.ledger import Connection, Operations
from consumer.ledger.operator.actions import placeholder_consumer
from consumer.ledger.session import read_committed
from consumer.operations.jobs.lookup import JobDetails
from consumer.processing.outcomes import JOB_STATUS
from outbox.envelope import QUEUE_PREFIX
from outbox.errors import TransportError
from outbox.transport import ListTransport, Settled, Transport

_log = logging.getLogger("consumer.jobs")

#: Maximum wait for a worker that is running the job.
_LOCK_TIMEOUT_SECONDS = 2.0
#: The same for several jobs. The worker may be waiting for another of them, so this is far below deadlock_timeout.
_BATCH_LOCK_TIMEOUT_SECONDS = 0.1


class Queues(Transport, Protocol):
    """A transport that has queues."""

    def cancel(self, queue: str, job_id: uuid.UUID) -> str | None:
        """Remove a job from its queue and return its previous status."""


@dataclass(frozen=True, slots=True)
class Cancelled:
    """The result of a cancellation.

    Attributes:
        status: ``cancelled`` if the job will not run; ``running`` if a worker has started it; ``completed`` or
            ``failed`` (a dead letter, which can be discarded) if it had already finished.
        before: The previous queue status, or ``waiting`` for a scheduled retry. None if Redis is unavailable or lacks
            the job, which may not be published yet.
    """

    status: Literal["cancelled", "running", "completed", "failed"]
    before: str | None = None


def cancel(
    connection: Connection, operations: Operations, transport: Queues, queue: str, job_id: uuid.UUID
) -> Cancelled:
    """Cancel a job that has not started, even if it is already claimed.

    A handler without a transaction locks nothing, so every claimed job of its consumer counts as running.

    Args:
        connection: In autocommit mode.
        operations: For the consumer that owns the queue.

    Raises:
        psycopg.Error: PostgreSQL is unavailable; the job may not be cancelled.
    """
    return cancel_batch(connection, operations, transport, queue, [job_id])[job_id]


def cancel_batch(
    connection: Connection, operations: Operations, transport: Queues, queue: str, ids: Sequence[uuid.UUID]
) -> dict[uuid.UUID, Cancelled]:
    """Like `cancel`, for up to 500 jobs. Among several, claimed jobs count as running, so as not to wait for each."""
    # A consumer that has just opened the queue does not see the placeholder's row.
    transactional = operations.consumer != placeholder_consumer(QUEUE_PREFIX + queue)
    claimed: set[str] = set()
    if transactional and isinstance(transport, ListTransport):
        with suppress(TransportError):  # the results then have no previous status
            transactional = transport.reports.is_transactional(operations.consumer)
            if not transactional or len(ids) > 1:
                claimed.update(transport.bulk.types(queue, "running"))
            if not transactional:  # a job keeps running when Redis loses its claim
                workers = [each for each in transport.workers.read() if each.consumer == operations.consumer]
                claimed.update(str(call.id) for each in workers if not each.is_overdue for call in each.calls)
    lock_seconds = _LOCK_TIMEOUT_SECONDS if len(ids) == 1 else _BATCH_LOCK_TIMEOUT_SECONDS
    cancellation = _Cancellation(connection, operations, transport, queue, transactional, lock_seconds)
    results = dict.fromkeys(ids, Cancelled("running"))
    cancelled: dict[uuid.UUID, str | None] = {}
    for job_id, (before, done) in cancellation.record([each for each in ids if str(each) not in claimed]).items():
        if done or before == "cancelled":  # an earlier cancellation may not have reached Redis
            cancelled[job_id] = before
        elif before != "waiting":
            results[job_id] = Cancelled(JOB_STATUS.get(before, "completed"))
    for job_id, before in cancellation.remove(cancelled).items():
        if transactional or before != "running":  # otherwise published and claimed during the commit
            results[job_id] = Cancelled("cancelled", before)
    return results


@dataclass(slots=True)
class _Cancellation:
    """The two steps of `cancel_batch`.

    Attributes:
        dequeued: The previous status of the jobs that `record` has already removed from Redis.
    """

    connection: Connection
    operations: Operations
    transport: Queues
    queue: str
    transactional: bool
    lock_seconds: float
    dequeued: dict[uuid.UUID, str | None] = field(default_factory=dict)

    def record(self, ids: Sequence[uuid.UUID]) -> dict[uuid.UUID, tuple[str | None, bool]]:
        """Commit `OperatorActions.cancel`. The result omits the jobs that a worker has started."""
        connection, actions = self.connection, self.operations.actions
        with suppress(psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected), read_committed(connection):
            actions.set_lock_timeout(connection, self.lock_seconds)
            results = actions.cancel(connection, ids, leased=self.transactional)
            new = [job_id for job_id, (before, done) in results.items() if done and before is None]
            if not self.transactional and (claimed := self._dequeue_unclaimed(new)):
                actions.delete_ledger_rows(connection, claimed, "cancelled")
                return {job_id: result for job_id, result in results.items() if job_id not in claimed}
            return results
        results = {}
        for job_id in ids if len(ids) > 1 else ():
            results.update(self.record([job_id]))
        return results

    def remove(self, outcomes: dict[uuid.UUID, str | None]) -> dict[uuid.UUID, str | None]:
        """Tell Redis of cancelled jobs, given their previous ledger outcomes, and return their previous statuses."""
        retries = {job_id: Settled("cancelled") for job_id, outcome in outcomes.items() if outcome == "waiting"}
        queued = [job_id for job_id in outcomes if job_id not in retries and job_id not in self.dequeued]
        try:
            for stream in self._streams() if retries else ():
                self.transport.settle(stream, retries)
            return outcomes | self.dequeued | self._dequeue(queued)
        except TransportError as error:
            _log.warning(
                "job %s is cancelled and will not run, but could not be removed from Redis "
                "(cancel it again to retry): %s",
                f"{min(outcomes)} (with {len(outcomes) - 1} others)" if len(outcomes) > 1 else min(outcomes),
                error,
            )
            return outcomes | self.dequeued

    def _dequeue_unclaimed(self, ids: Sequence[uuid.UUID]) -> set[uuid.UUID]:
        """Remove jobs from Redis, and return those that a worker has claimed instead."""
        previous = {}
        with suppress(TransportError):  # `remove` tries again
            previous = self._dequeue(ids)
        self.dequeued.update((job_id, each) for job_id, each in previous.items() if each in ("ready", "delayed"))
        return {job_id for job_id, status in previous.items() if status == "running"}

    def _dequeue(self, ids: Sequence[uuid.UUID]) -> dict[uuid.UUID, str | None]:
        if isinstance(self.transport, ListTransport):
            return {**dict.fromkeys(ids), **self.transport.bulk.cancel(self.queue, ids)}
        return {job_id: self.transport.cancel(self.queue, job_id) for job_id in ids}

    def _streams(self) -> Iterable[str]:
        if isinstance(self.transport, ListTransport):
            return self.transport.bulk.streams(self.queue)
        return [QUEUE_PREFIX + self.queue]


def predict_cancellation(job: JobDetails, consumer: str) -> Cancelled:
    """Return the result that `cancel` would have, assuming that no worker has started the job."""
    outcome = job.outcomes.get(consumer)
    if outcome not in (None, "waiting"):
        return Cancelled(JOB_STATUS.get(outcome, "completed"))
    return Cancelled("cancelled", outcome or (job.state.status if job.state else None))
