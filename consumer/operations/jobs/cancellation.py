"""Cancel jobs.

The ledger decides. A job is cancelled when its ledger row commits, even if Redis loses data and the relay republishes
it. The job is then removed from Redis. If that step fails, a worker finds the row and skips the job; cancelling again
also removes it. In a queue without a consumer, the row has a placeholder name, and a consumer that later opens the
queue inherits it.

A job without a transaction does not lock its row. Its worker claims it, waits for any cancellation in progress, and
then reads the ledger. A job that is unclaimed once the cancellation has begun therefore cannot start before it ends.
"""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

import psycopg

from consumer.ledger import Connection, Operations
from consumer.ledger.admission import JOB_STATUS
from consumer.ledger.operator.actions import placeholder_consumer
from consumer.ledger.session import read_committed
from consumer.operations.jobs.lookup import JobDetails
from outbox.envelope import QUEUE_PREFIX
from outbox.errors import TransportError
from outbox.loggers import Logger
from outbox.transport import ListTransport, Settled

_log = Logger("consumer.jobs")

#: Maximum wait for a worker that is running the job.
_LOCK_TIMEOUT_SECONDS = 2.0
#: The same for several jobs. The worker may be waiting for another of them, so this is far below deadlock_timeout.
_BATCH_LOCK_TIMEOUT_SECONDS = 0.1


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
    connection: Connection, operations: Operations, transport: ListTransport, queue: str, job_id: uuid.UUID
) -> Cancelled:
    """Cancel a job that has not started, even if it is already claimed.

    A handler without a transaction locks nothing, so every claimed job of its consumer counts as running. If Redis is
    unavailable from the start, the job is cancelled with a warning, although such a call may be in progress.

    Args:
        connection: In autocommit mode.
        operations: For the consumer that owns the queue.

    Raises:
        TransportError: Redis failed while it was asked for such claims. Nothing was changed.
        psycopg.Error: PostgreSQL is unavailable; the job may not be cancelled.
    """
    return cancel_batch(connection, operations, transport, queue, [job_id])[job_id]


def cancel_batch(
    connection: Connection, operations: Operations, transport: ListTransport, queue: str, ids: Sequence[uuid.UUID]
) -> dict[uuid.UUID, Cancelled]:
    """Like `cancel`, for up to 500 jobs. Among several, claimed jobs count as running, so as not to wait for each."""
    has_consumer = operations.consumer != placeholder_consumer(QUEUE_PREFIX + queue)
    transactional = has_consumer
    claimed: set[uuid.UUID] = set()
    if has_consumer:
        with suppress(TransportError):  # the results then have no previous status
            transactional = transport.reports.is_transactional(operations.consumer)
            if transactional and len(ids) > 1:
                claimed = transport.bulk.running(queue, ids)
    cancellation = Cancellation(connection, operations, transport, [queue], transactional=transactional)
    results = dict.fromkeys(ids, Cancelled("running"))
    for job_id, result in cancellation.run([each for each in ids if each not in claimed]).items():
        if has_consumer or result.before != "running":  # a new consumer may have missed the placeholder's row
            results[job_id] = result
    return results


@dataclass(frozen=True, slots=True)
class Cancellation:
    """Cancels the jobs of one consumer.

    Attributes:
        queues: Every queue in which the jobs may be, or may yet be published.
        transactional: Whether every handler of the consumer has a transaction.
    """

    connection: Connection
    operations: Operations
    transport: ListTransport
    queues: Sequence[str]
    transactional: bool

    def run(self, ids: Sequence[uuid.UUID]) -> dict[uuid.UUID, Cancelled]:
        """Return the result for each job. Raises as `cancel` does."""
        lock_seconds = _LOCK_TIMEOUT_SECONDS if len(ids) == 1 else _BATCH_LOCK_TIMEOUT_SECONDS
        results = dict.fromkeys(ids, Cancelled("running"))
        cancelled: dict[uuid.UUID, str | None] = {}
        for job_id, (before, done) in self._record(ids, lock_seconds).items():
            if done or before == "cancelled":  # an earlier cancellation may not have reached Redis
                cancelled[job_id] = before
            elif before != "waiting":
                results[job_id] = Cancelled(JOB_STATUS.get(before, "completed"))
        for job_id, before in self._remove(cancelled).items():
            results[job_id] = Cancelled("cancelled", before)
        return results

    def _record(self, ids: Sequence[uuid.UUID], lock_seconds: float) -> dict[uuid.UUID, tuple[str | None, bool]]:
        """Commit `OperatorActions.cancel`. The result omits the jobs that a worker may have started."""
        connection = self.connection
        actions = self.operations.actions
        with suppress(psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected), read_committed(connection):
            started = self._exclude_starts(ids)
            actions.set_lock_timeout(connection, lock_seconds)
            unstarted = [job_id for job_id in ids if job_id not in started]
            results = actions.cancel(connection, unstarted, leased=self.transactional)
            if started:  # a worker also claims a job that is already cancelled
                outcomes = actions.outcomes(connection, started, lock=False)
                results.update((job_id, (outcome, False)) for job_id, outcome in outcomes.items())
            return results
        results = {}
        for job_id in ids if len(ids) > 1 else ():
            results.update(self._record([job_id], lock_seconds))
        return results

    def _exclude_starts(self, ids: Sequence[uuid.UUID]) -> set[uuid.UUID]:
        """Keep jobs without a transaction from starting until the commit. Return those that may have started."""
        if self.transactional:
            return set()
        self.operations.actions.begin_cancellation(self.connection)
        started = set[uuid.UUID]()
        for queue in self.queues:
            started |= self.transport.bulk.running(queue, ids)
        for worker in self.transport.workers.read():  # a job keeps running when Redis loses its claim
            if worker.consumer == self.operations.consumer and not worker.is_overdue:
                started.update(call.id for call in worker.calls if call.id in ids)
        return started

    def _remove(self, outcomes: dict[uuid.UUID, str | None]) -> dict[uuid.UUID, str | None]:
        """Tell Redis of cancelled jobs, given their previous ledger outcomes, and return their previous statuses."""
        retries = {job_id: Settled("cancelled") for job_id, outcome in outcomes.items() if outcome == "waiting"}
        queued = [job_id for job_id in outcomes if job_id not in retries]
        previous = outcomes | dict.fromkeys(queued)
        try:
            for queue in self.queues:
                for stream in self.transport.bulk.streams(queue) if retries else ():
                    self.transport.settle(stream, retries)
                previous.update(self.transport.bulk.cancel(queue, queued))
        except TransportError as error:
            _log.warning(
                "job %s is cancelled and will not start, but could not be removed from Redis (cancel it again to "
                "retry). If it has no transaction, it may have started already: %s",
                f"{min(outcomes)} (with {len(outcomes) - 1} others)" if len(outcomes) > 1 else min(outcomes),
                error,
            )
            return outcomes
        return previous


def predict_cancellation(job: JobDetails, consumer: str) -> Cancelled:
    """Return the result that `cancel` would have, assuming that no worker has started the job."""
    outcome = job.outcomes.get(consumer)
    if outcome not in (None, "waiting"):
        return Cancelled(JOB_STATUS.get(outcome, "completed"))
    return Cancelled("cancelled", outcome or (job.state.status if job.state else None))
