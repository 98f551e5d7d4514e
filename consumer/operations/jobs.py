"""Look up and cancel jobs.

Redis holds queued, running and recently finished jobs. PostgreSQL holds retries and dead letters, and is authoritative
if the two differ.

Cancellation first writes a ledger row, which prevents the job from running even if Redis loses data and the relay
republishes it. The job is then removed from Redis. If that step fails, a worker finds the row and skips the job;
cancelling again also removes it.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from difflib import get_close_matches
from itertools import islice
from typing import Literal, Protocol

import psycopg

from consumer.ledger import Connection, FailedMessage, Operations, Selection, registered_queues
from consumer.processing.outcomes import JOB_STATUS
from outbox.envelope import QUEUE_PREFIX
from outbox.errors import SettingsError, TransportError
from outbox.postgres import schema as schemas
from outbox.settings import Settings
from outbox.transport import ListTransport, Settled, Transport
from outbox.transport.base import JobState, queue_of

_log = logging.getLogger("consumer.jobs")

#: Job statuses in listing order. Dead letters count as open.
OPEN, FINISHED = ("running", "ready", "delayed", "waiting", "failed"), ("completed", "cancelled")
#: Jobs per Redis request.
_PAGE = 100
#: Maximum wait for a worker that is running the job.
_PATIENCE_SECONDS = 2.0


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

    Args:
        connection: In autocommit mode.
        operations: For the consumer that owns the queue.

    Raises:
        psycopg.Error: PostgreSQL is unavailable; the job may not be cancelled.
    """
    try:
        with connection.transaction():
            connection.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            operations.actions.set_lock_timeout(connection, _PATIENCE_SECONDS)
            before, done = operations.actions.cancel(connection, job_id)
    except (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected):
        return Cancelled("running")
    if not done and before != "cancelled":  # an earlier cancellation may not have reached Redis
        if before == "waiting":
            return Cancelled("running")
        return Cancelled(JOB_STATUS.get(before, "completed"))
    try:
        if before == "waiting":
            transport.settle(QUEUE_PREFIX + queue, {job_id: Settled("cancelled")})
        else:
            before = transport.cancel(queue, job_id)
    except TransportError as error:
        _log.warning("job %s is cancelled, and Redis does not know it yet: %s", job_id, error)
    return Cancelled("cancelled", before)


@dataclass(frozen=True, slots=True)
class JobDetails:
    """A job's state in Redis and PostgreSQL. Falsy if `JobAdmin.all_known` found nothing for the ID.

    Attributes:
        queue: Its queue, according to Redis or the consumer tables.
        state: Its state in Redis.
        outcomes: Ledger outcomes by consumer.
        waiting, dead: Tuples of consumer, row and raw fields.
    """

    id: uuid.UUID
    queue: str | None
    state: JobState | None
    outcomes: dict[str, str]
    waiting: list[tuple[str, FailedMessage, list[bytes]]]
    dead: list[tuple[str, FailedMessage, list[bytes]]]

    def __bool__(self) -> bool:
        return bool(self.state or self.outcomes or self.waiting or self.dead)


class JobAdmin:
    """Looks up queues and jobs for operators.

    Attributes:
        owners: Consumer names per queue, from Redis and the consumer tables. Normally one; retired consumers may also
            appear.
        away: The error from a failed Redis request. Once set, lookups by ID skip Redis.
    """

    def __init__(self, connection: Connection, schema: str, lists: ListTransport) -> None:
        self.connection, self.schema, self.lists = connection, schema, lists
        self.owners: dict[str, set[str]] = {}
        self.away: TransportError | None = None
        for consumer, topic in registered_queues(connection, schema):
            self.owners.setdefault(queue_of(topic), set()).add(consumer)
        try:
            for state in lists.queues():
                self.owners.setdefault(state.queue, set()).update([state.group] if state.group else [])
        except TransportError as error:
            self.away = error

    def queues_of(self, consumer: str) -> list[str]:
        return sorted(queue for queue, consumers in self.owners.items() if consumer in consumers)

    def check_queue(self, name: str) -> None:
        self._check("queue", name, self.owners)

    def check_consumer(self, name: str) -> None:
        hint = ", this is MODULE:NAME, the name in Consumer(…) is wanted" if ":" in name else ""
        self._check("consumer of queues", name, set().union(*self.owners.values()), hint)

    def _check(self, what: str, name: str, known: Iterable[str], hint: str = "") -> None:
        if name in (names := sorted(known)):
            return
        if self.away:
            raise SettingsError(f"PostgreSQL knows no {what} {name!r}, and Redis does not answer: {self.away}")
        raise SettingsError(f"there is no {what} {name!r}{hint}{_near(queue_of(name), names)}; see: outbox queues")

    def jobs(self, queue: str, status: str) -> Iterator[JobState | tuple[str, str, FailedMessage]]:
        """Yield the jobs with a status. Jobs from PostgreSQL are (status, consumer, row) tuples.

        Raises:
            TransportError: Redis is required and unavailable.
        """
        if status in ("waiting", "failed"):
            for consumer in sorted(self.owners[queue]):
                operations, selection = Operations(consumer, self.schema), Selection(topic=QUEUE_PREFIX + queue)
                with self.connection.transaction():
                    look = operations.waiting if status == "waiting" else operations.letters
                    yield from ((status, consumer, one) for one in look(self.connection, selection))
            return
        seen, after = set[uuid.UUID](), 0
        while page := self.lists.jobs(queue, status, _PAGE, after):
            yield from (one for one in page if one.id not in seen)  # concurrent inserts shift the pages
            seen.update(one.id for one in page)
            after += _PAGE

    def all_known(
        self, texts: Sequence[str], consumers: Sequence[str], queues: Sequence[str], *, unseen: bool = False
    ) -> list[JobDetails]:
        """Look up each distinct job ID.

        Raises:
            SettingsError: An ID is malformed, or is unknown and `unseen` is false.
        """
        found = []
        for text in dict.fromkeys(texts):
            try:
                job_id = uuid.UUID(text)
            except ValueError:
                raise SettingsError(
                    f"ID: {text!r} is no id of a job, a whole UUID{self._near_ids(text, queues)}"
                ) from None
            found.append(one := self._find(job_id, consumers, queues))
            if not one and not unseen:
                if self.away:
                    raise SettingsError(f"PostgreSQL knows no job {job_id}, and Redis does not answer: {self.away}")
                raise SettingsError(
                    f"there is no job {job_id} in {', '.join(queues)}{self._near_ids(str(job_id), queues)}: it is on its way, or "
                    "ended long ago, or there never was such a one"
                )
        return list({one.id: one for one in found}.values())

    def _find(self, job_id: uuid.UUID, consumers: Sequence[str], queues: Sequence[str]) -> JobDetails:
        state = next(filter(None, (self._in_redis(queue, job_id) for queue in queues)), None)
        topics = {QUEUE_PREFIX + queue for queue in queues}
        outcomes: dict[str, str] = {}
        waiting: list[tuple[str, FailedMessage, list[bytes]]] = []
        dead: list[tuple[str, FailedMessage, list[bytes]]] = []
        for consumer in consumers:
            operations, selection = Operations(consumer, self.schema), Selection(events=(job_id,))
            with self.connection.transaction():  # one snapshot
                self.connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
                for outcome in operations.actions.outcomes(self.connection, [job_id], lock=False).values():
                    outcomes[consumer] = outcome
                for look, into in ((operations.waiting_with_fields, waiting), (operations.letters_whole, dead)):
                    for one, parts in look(self.connection, selection):
                        if one.topic in topics:
                            into.append((consumer, one, parts))
        topic = next((one.topic for _, one, _ in waiting + dead), None)
        return JobDetails(job_id, state.queue if state else topic and queue_of(topic), state, outcomes, waiting, dead)

    def _in_redis(self, queue: str, job_id: uuid.UUID) -> JobState | None:
        if self.away is None:
            try:
                return self.lists.job(queue, job_id)
            except TransportError as error:
                self.away = error
        return None

    def _near_ids(self, text: str, queues: Sequence[str]) -> str:
        """Suggest similar IDs from the first 100 jobs of each status."""
        ids: list[str] = []
        for queue in queues if self.away is None else ():
            for status in OPEN + FINISHED:
                for one in islice(self.jobs(queue, status), _PAGE):
                    ids.append(str(one.id if isinstance(one, JobState) else one[2].event_id))
        return _near(text, ids)


@contextmanager
def opened(settings: Settings, schema: str) -> Iterator[JobAdmin]:
    """Yield a `JobAdmin` with its own connections, and close them on exit.

    Args:
        schema: The schema of the consumer tables.

    Raises:
        SchemaError: The tables are missing or at another revision.
        psycopg.Error: PostgreSQL is unavailable. Redis errors are stored in `JobAdmin.away` instead.
    """
    lists = ListTransport.from_url(
        settings.redis_url.get_secret_value(),
        prefix=settings.key_prefix,
        timeout_seconds=settings.redis_timeout_seconds,
    )
    try:
        address = settings.database_url.get_secret_value()
        with schemas.connect(address, "consumer jobs", autocommit=True) as connection:
            schemas.check_revision(connection, "consumer", schema)
            yield JobAdmin(connection, schema, lists)
    finally:
        lists.close()


def _near(name: str, names: Sequence[str]) -> str:
    near = get_close_matches(name, names, 3, cutoff=0.6)
    return f" (near it: {', '.join(near)})" if near else ""


def status_of(one: JobDetails) -> str:
    """Return a job's status. PostgreSQL takes precedence over Redis."""
    if one.waiting or one.dead:
        return "waiting" if one.waiting else "failed"
    ended = next(
        (JOB_STATUS.get(outcome, "completed") for outcome in one.outcomes.values() if outcome != "waiting"), None
    )
    return ended or (one.state.status if one.state else "unknown")


def foreseen(one: JobDetails, consumer: str) -> Cancelled:
    outcome = one.outcomes.get(consumer)
    if outcome not in (None, "waiting"):
        return Cancelled(JOB_STATUS.get(outcome, "completed"))
    return Cancelled("cancelled", outcome or (one.state.status if one.state else None))
