"""Look up queues and jobs.

Redis holds queued, running and recently finished jobs. PostgreSQL holds retries and dead letters, and is authoritative
if the two differ.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from difflib import get_close_matches
from itertools import count, islice

from consumer.ledger import Connection, FailedMessage, Operations, Selection, registered_queues
from consumer.ledger.admission import JOB_STATUS
from consumer.ledger.feeds import topics_of
from consumer.ledger.operator.actions import placeholder_consumer
from consumer.ledger.owners import find_refused
from consumer.ledger.session import read_only_snapshot
from outbox import envelope
from outbox.envelope import QUEUE_PREFIX
from outbox.errors import AccessDenied, InvalidEvent, SettingsError, TransportError
from outbox.postgres import connections
from outbox.postgres import schema as schemas
from outbox.settings import Settings
from outbox.transport import JobState, ListTransport, queue_of
from outbox.transport.naming import outbox_of

#: Job statuses in listing order. A failed job is stored as a dead letter, and counts as open.
OPEN, FINISHED = ("running", "ready", "delayed", "waiting", "failed"), ("completed", "cancelled")
#: The statuses of the jobs that PostgreSQL holds.
STORED = ("waiting", "failed")
#: Jobs per Redis request.
_PAGE = 100

#: A job from Redis, or the status, consumer and row of a job from PostgreSQL.
ListedJob = JobState | tuple[str, str, FailedMessage]


@dataclass(frozen=True, slots=True)
class JobDetails:
    """A job's state in Redis and PostgreSQL. Falsy if `JobAdmin.find_jobs` found nothing for the ID.

    Attributes:
        queue: Its queue, according to Redis or the consumer tables.
        state: Its state in Redis.
        outcomes: Ledger outcomes by consumer.
        waiting, dead: Tuples of consumer, row and raw fields.
        is_running: A worker is running the row in `waiting`, which is a retry or a periodic job.
        is_replaced: It is a unique call that is still queued, and that a worker will skip.
    """

    id: uuid.UUID
    queue: str | None
    state: JobState | None
    outcomes: dict[str, str]
    waiting: list[tuple[str, FailedMessage, list[bytes]]]
    dead: list[tuple[str, FailedMessage, list[bytes]]]
    is_running: bool
    is_replaced: bool

    @property
    def outbox(self) -> str | None:
        """The named outbox that published it, if known."""
        stored = (outbox_of(failure.stream) for _, failure, _ in self.waiting + self.dead)
        return next(stored, self.state.outbox if self.state else None)

    @property
    def type(self) -> str | None:
        """The name of its task. None if only the ledger knows the job."""
        stored = (failure.type for _, failure, _ in self.waiting + self.dead)
        return next(stored, type_of(self.state) if self.state else None)

    def __bool__(self) -> bool:
        return bool(self.state or self.outcomes or self.waiting or self.dead)


class JobAdmin:
    """Looks up queues and jobs for operators.

    Attributes:
        owners: Consumer names per queue, from Redis and the consumer tables. Normally one; retired consumers may also
            appear.
        redis_error: The error from a failed Redis request. Once set, lookups by ID skip Redis.
    """

    def __init__(self, connection: Connection, schema: str, lists: ListTransport) -> None:
        self.connection, self.schema, self.lists = connection, schema, lists
        self.owners: dict[str, set[str]] = {}
        self.redis_error: TransportError | None = None
        self._current: dict[str, str] = {}
        for consumer, topic in registered_queues(connection, schema):
            self.owners.setdefault(queue_of(topic), set()).add(consumer)
            self._current[queue_of(topic)] = consumer  # the last active one, in case Redis has lost the owner
        try:
            for state in lists.queues(ended=False):
                self.owners.setdefault(state.queue, set())
                if state.group:
                    self.owners[state.queue].add(state.group)
                    self._current[state.queue] = state.group
        except TransportError as error:
            self.redis_error = error

    def has_queue(self, name: str) -> bool:
        """Return whether a queue exists. If so, it is in `owners`.

        A queue without a consumer is registered some seconds after its first job, so Redis is asked for its jobs.
        """
        if name not in self.owners and self.redis_error is None:
            try:
                queue = envelope.check_queue(name)
                if any(self.lists.jobs(queue, status, 1) for status in ("ready", "delayed", "cancelled")):
                    self.owners[queue] = set()
            except (InvalidEvent, AccessDenied):
                return False
            except TransportError as error:
                self.redis_error = error
        return name in self.owners

    def queues_of(self, consumer: str) -> list[str]:
        return sorted(queue for queue, consumers in self.owners.items() if consumer in consumers)

    def ledger_name(self, queue: str) -> str:
        """Return the name under which the ledger records a cancellation of a queued job."""
        return self._current.get(queue) or placeholder_consumer(QUEUE_PREFIX + queue)

    def cancellation_target(self, name: str) -> tuple[str, list[str]]:
        """Return the ledger name and queues of a consumer, or of a queue that has none.

        Raises:
            SettingsError: The name is neither.
        """
        if not self.queues_of(name) and self.has_queue(name):
            if owners := self.owners[name]:
                raise SettingsError(
                    f"queue {name!r} has a consumer; pass its name instead: {', '.join(sorted(owners))}"
                )
            return placeholder_consumer(QUEUE_PREFIX + name), [name]
        self.check_consumer(name)
        return name, self.queues_of(name)

    def check_queue(self, name: str) -> None:
        if not self.has_queue(name):
            raise self._not_found("queue", name, self.owners)

    def check_consumer(self, name: str) -> None:
        consumers = set[str]().union(*self.owners.values())
        if name not in consumers:
            hint = "; use the name passed to Consumer(…), not MODULE:NAME" if ":" in name else ""
            raise self._not_found("queue consumer", name, consumers, hint)

    def check_outbox(self, consumer: str) -> None:
        """Call `check_outbox` for a consumer's queues, unless Redis is unavailable."""
        if self.redis_error is None:
            try:
                check_outbox(self.connection, self.schema, self.lists, consumer, self.queues_of(consumer))
            except TransportError as error:
                self.redis_error = error

    def _not_found(self, kind: str, name: str, known: Iterable[str], hint: str = "") -> SettingsError:
        if self.redis_error:
            return SettingsError(
                f"{kind} {name!r} was not found in PostgreSQL, and Redis is unavailable: {self.redis_error}"
            )
        similar = _suggest(queue_of(name), sorted(known))
        return SettingsError(f"there is no {kind} {name!r}{hint}{similar}; see: outbox queues")

    def jobs(self, queue: str, status: str, type: str | None = None) -> Iterator[ListedJob]:
        """Yield the jobs with a status and, if given, a type. They may lack their payloads and results.

        Raises:
            TransportError: Redis is required and unavailable.
        """
        if status in STORED:
            yield from self.stored_jobs(queue, status, Selection(type=type))
            return
        seen = set[uuid.UUID]()
        last_by_outbox: dict[str | None, uuid.UUID] = {}
        for offset in count(0, _PAGE):
            # Pages overlap by one job. If it is missing, the list has ended, or earlier jobs have left and moved it.
            page = self.lists.jobs(queue, status, _PAGE + 1, offset)
            if not page or not {job.id for job in page}.issuperset(last_by_outbox.values()):
                break
            matching = [job for job in page if type is None or type_of(job) == type]
            outdated = self.outdated(queue, status, [str(job.id) for job in matching])
            yield from (job for job in matching if job.id not in seen and str(job.id) not in outdated)
            seen.update(job.id for job in page)
            last_by_outbox = {job.outbox: job.id for job in page}
            # Pages include the payloads, so they suit only a common type. A scan costs far less per job.
            if not matching:
                break
        yield from self._scan(queue, status, type, seen)

    def _scan(self, queue: str, status: str, type: str | None, seen: Collection[uuid.UUID]) -> Iterator[JobState]:
        """Yield the jobs that are not in `seen`, without the fields that may be large."""
        types = self.lists.bulk.types(queue, status)
        unseen = types.keys() - map(str, seen)
        ids = [job_id for job_id, its_type in types.items() if job_id in unseen and type in (None, its_type)]
        for first in range(0, len(ids), _PAGE):
            page = ids[first : first + _PAGE]
            outdated = self.outdated(queue, status, page)
            for job in self.lists.bulk.states(queue, page):
                if job.status == status and str(job.id) not in outdated:
                    yield job

    def stored_jobs(self, queue: str, status: str, selection: Selection) -> Iterator[tuple[str, str, FailedMessage]]:
        """Yield the selected jobs with a `STORED` status, by consumer and then by number."""
        selection = replace(selection, topic=QUEUE_PREFIX + queue, failed_hooks=False)
        for consumer in sorted(self.owners[queue]):
            operations = Operations(consumer, self.schema)
            with self.connection.transaction():
                query = operations.waiting if status == "waiting" else operations.dead_letters
                yield from ((status, consumer, job) for job in query(self.connection, selection))

    def outcomes(self, queue: str, ids: Collection[str]) -> dict[str, str]:
        """Return the ledger outcomes of a queue's jobs by ID."""
        outcomes: dict[str, str] = {}
        for consumer in self.owners[queue] or [self.ledger_name(queue)]:
            outcomes |= Operations(consumer, self.schema).actions.outcomes_by_text(self.connection, ids)
        return outcomes

    def outdated(self, queue: str, status: str, ids: Collection[str]) -> Collection[str]:
        """Return the jobs that Redis lists as queued although they are replaced or, after data loss, have an outcome.

        In a queue without a consumer they stay listed, because only another cancellation removes them.
        """
        if status not in ("ready", "delayed") or not self.owners[queue] or not ids:
            return ()
        outdated = set(self.outcomes(queue, ids))
        calls = Operations(self.ledger_name(queue), self.schema).actions.replaced_calls(self.connection, ids)
        candidates = list(calls)
        for first in range(0, len(candidates), _PAGE):
            for job in self.lists.bulk.states(queue, candidates[first : first + _PAGE]):
                if calls[str(job.id)].applies_to(job.fields):
                    outdated.add(str(job.id))
        return outdated

    def find_jobs(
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
                raise SettingsError(f"ID: {text!r} is not a complete UUID{self._suggest_ids(text, queues)}") from None
            found.append(job := self._find(job_id, consumers, queues))
            if not job and not unseen:
                if self.redis_error:
                    raise SettingsError(
                        f"job {job_id} was not found in PostgreSQL, and Redis is unavailable: {self.redis_error}"
                    )
                raise SettingsError(
                    f"there is no job {job_id} in {', '.join(queues)}{self._suggest_ids(str(job_id), queues)}: "
                    "it is not published yet, is no longer retained, or never existed"
                )
        return list({job.id: job for job in found}.values())

    def _find(self, job_id: uuid.UUID, consumers: Sequence[str], queues: Sequence[str]) -> JobDetails:
        state = next(filter(None, (self._in_redis(queue, job_id) for queue in queues)), None)
        topics = {QUEUE_PREFIX + queue for queue in queues}
        outcomes: dict[str, str] = {}
        waiting: list[tuple[str, FailedMessage, list[bytes]]] = []
        dead: list[tuple[str, FailedMessage, list[bytes]]] = []
        is_replaced = False
        for consumer in consumers:
            operations = Operations(consumer, self.schema)
            selection = Selection(events=(job_id,), failed_hooks=False)
            with read_only_snapshot(self.connection):
                for outcome in operations.actions.outcomes(self.connection, [job_id], lock=False).values():
                    outcomes[consumer] = outcome
                for call in operations.actions.replaced_calls(self.connection, [str(job_id)]).values():
                    is_replaced |= state is not None and call.applies_to(state.fields)
                for query, into in (
                    (operations.waiting_with_fields, waiting),
                    (operations.dead_letters_with_fields, dead),
                ):
                    for job, parts in query(self.connection, selection):
                        if job.topic in topics:
                            into.append((consumer, job, parts))
        topic = next((job.topic for _, job, _ in waiting + dead), None)
        queue = state.queue if state else topic and queue_of(topic)
        is_running = any(
            Operations(consumer, self.schema).actions.is_retry_running(self.connection, job_id)
            for consumer, _, _ in waiting
        )
        return JobDetails(job_id, queue, state, outcomes, waiting, dead, is_running, is_replaced)

    def _in_redis(self, queue: str, job_id: uuid.UUID) -> JobState | None:
        if self.redis_error is None:
            try:
                return self.lists.job(queue, job_id)
            except TransportError as error:
                self.redis_error = error
        return None

    def _suggest_ids(self, text: str, queues: Sequence[str]) -> str:
        """Suggest similar IDs from the first 100 jobs of each status."""
        ids: list[str] = []
        for queue in queues if self.redis_error is None else ():
            for status in OPEN + FINISHED:
                for job in islice(self.jobs(queue, status), _PAGE):
                    ids.append(str(job.id if isinstance(job, JobState) else job[2].event_id))
        return _suggest(text, ids)


def check_outbox(
    connection: Connection, schema: str, lists: ListTransport, consumer: str, queues: Collection[str]
) -> None:
    """Call before a cancellation, which would otherwise remove the jobs of another environment from its Redis.

    Raises:
        SettingsError: The consumer's workers would refuse the outbox of one of the queues.
        TransportError: Redis is unavailable.
    """
    if not schemas.is_readable(connection, schema, "consumer_outboxes"):  # an application's role need not read it
        return
    topics = {QUEUE_PREFIX + queue for queue in queues}
    feeds = find_refused(connection, lists, consumer, schema)
    refused = [feed for feed in feeds if feed.outbox.topic in topics and not feed.outbox.retired]
    if refused:
        raise SettingsError(
            f"consumer {consumer} refuses the outbox that publishes {', '.join(topics_of(refused))} in this Redis, "
            "because another one has fed its database, so no job was cancelled. Check that DATABASE_URL, REDIS_URL and "
            "OUTBOX_KEY_PREFIX belong to the same environment. If they do, and the producer's database was recreated, "
            f"run: consumer adopt {consumer}"
        )


@contextmanager
def open_job_admin(settings: Settings, schema: str) -> Iterator[JobAdmin]:
    """Yield a `JobAdmin` with its own connections, and close them on exit.

    Args:
        schema: The schema of the consumer tables.

    Raises:
        SchemaError: The tables are missing or at another revision.
        psycopg.Error: PostgreSQL is unavailable. Redis errors are stored in `JobAdmin.redis_error`.
    """
    url = settings.database_url.get_secret_value()
    with open_queues(settings) as lists, connections.connect(url, "consumer jobs", autocommit=True) as connection:
        schemas.check_revision(connection, "consumer", schema)
        yield JobAdmin(connection, schema, lists)


def open_queues(settings: Settings) -> closing[ListTransport]:
    """Return a context manager for the queues in Redis. It connects on first use."""
    url = settings.redis_url.get_secret_value()
    return closing(
        ListTransport.from_url(url, prefix=settings.key_prefix, timeout_seconds=settings.redis_timeout_seconds)
    )


def _suggest(name: str, names: Sequence[str]) -> str:
    similar = get_close_matches(name, names, 3, cutoff=0.6)
    return f" (similar: {', '.join(similar)})" if similar else ""


def type_of(job: JobState) -> str:
    return job.fields.get(b"type", b"").decode(errors="backslashreplace")


def status_of(job: JobDetails) -> str:
    """Return a job's status. PostgreSQL takes precedence over Redis, once its commit is known to be durable."""
    if job.is_running:
        return "running"
    if job.is_replaced:
        return "cancelled"
    if job.waiting or job.dead:
        return "waiting" if job.waiting else "failed"
    if job.state and job.state.status == "running" and "applied" in job.outcomes.values():
        return "running"  # not acknowledged, so a short job's flush may be outstanding
    final = next(
        (JOB_STATUS.get(outcome, "completed") for outcome in job.outcomes.values() if outcome != "waiting"), None
    )
    return final or (job.state.status if job.state else "unknown")
