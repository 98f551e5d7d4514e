"""Tasks: ordinary functions whose calls can be recorded as jobs."""

from __future__ import annotations

import copy
import functools
import inspect
import uuid
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, TypeVar

from consumer.handlers import celery_names, enqueueing
from consumer.handlers.arguments import Arguments
from consumer.handlers.signatures import job_handler
from consumer.handlers.validation import check_own_queue
from outbox.envelope import DEFAULT_MAX_PAYLOAD_BYTES, Envelope, Job, Priority
from outbox.envelope.lower_bound import refuse_unrecordable
from outbox.envelope.validation import check_headers
from outbox.errors import InvalidEvent, SettingsError

if TYPE_CHECKING:
    from outbox.postgres.drivers import AsyncCaller, SyncCaller

P = ParamSpec("P")
R = TypeVar("R")

_USAGE = "The session comes first: enqueue(session, …), or await enqueue_async(session, …) for an async session."


class TaskOwner(Protocol):
    """What a task reads from its `consumer.Consumer`."""

    name: str
    database: object

    @property
    def topics(self) -> tuple[str, ...]: ...


class EagerMode(Protocol):
    """Runs the calls of tasks instead of recording them, for `consumer.testing.eager`."""

    def delay(self, task: Task[..., Any], job: Job, database: object) -> None: ...

    def enqueue(self, task: Task[..., Any], job: Job, database: object, session: Any) -> None: ...

    async def enqueue_async(self, task: Task[..., Any], job: Job, database: object, session: Any) -> None: ...


#: Process-wide, because test clients call the application in other threads. Empty in production.
eager_modes: list[EagerMode] = []


def current_job() -> Envelope | None:
    """Return the job of the running task, with its ``id`` and ``attempt``, or None if the task was called directly."""
    return enqueueing.running_job.get()


class Task(Generic[P, R]):
    """A function that `consumer.Consumer.task` has registered. Calling it runs the function directly.

    Attributes:
        queue, type: Those of its jobs.
        arguments, handler: Internal. The first converts a job's payload, and the second runs the converted job.
    """

    def __init__(
        self, function: Callable[P, R], consumer: TaskOwner, queue: str, type: str, *, check_arguments: bool = True
    ) -> None:
        functools.update_wrapper(self, function)
        self.queue, self.type = queue, type
        self._function, self._consumer = function, consumer
        self._options: dict[str, Any] = {}
        self.arguments = Arguments(function, use_annotations=check_arguments)
        self.handler = job_handler(function, lambda job: self._run(job, self.arguments.call, function, job.payload))
        self._is_async = inspect.iscoroutinefunction(self.handler)

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        if enqueueing.running_job.get() is None:
            return self._function(*args, **kwargs)
        result: R = self._run(None, functools.partial(self._function, *args, **kwargs))
        return result

    if not TYPE_CHECKING:  # a type checker would then accept every attribute

        def __getattr__(self, name: str) -> Any:
            message = f"a task has no attribute {name!r}"
            if name in celery_names.ATTRIBUTES:
                message += f"; for a task f, write {celery_names.ATTRIBUTES[name]}"
            raise AttributeError(message, name=name, obj=self)

    def _run(self, job: Envelope | None, function: Callable[..., Any], *arguments: object) -> Any:
        """Call the function with `job` as the current job."""
        if self._is_async:
            return _await_as(job, function, *arguments)
        token = enqueueing.running_job.set(job)
        try:
            return function(*arguments)
        finally:
            enqueueing.running_job.reset(token)

    def delay(self, /, *args: P.args, **kwargs: P.kwargs) -> uuid.UUID:
        """`enqueue` on the current connection of the consumer's ``database``: a Django alias or a scoped session.

        The job commits with Django's atomic block, or with a Session's transaction that has changes or was begun
        explicitly. Otherwise it commits at once.

        Raises:
            SettingsError: The consumer has no such database, or a coroutine calls it with a Session per thread.
        """
        database = self._consumer.database
        if not (isinstance(database, str) or enqueueing.scoped_of(database)):
            raise SettingsError(
                f"task {self.type}: delay needs a Django alias, a synchronous scoped session or Flask-SQLAlchemy's db "
                f"as the database of consumer {self._consumer.name}. Otherwise pass a session or connection: "
                f"{self.type}.enqueue(session, …), or await {self.type}.enqueue_async(session, …)"
            )
        job = self._job(args, kwargs)
        if eager_modes:
            eager_modes[-1].delay(self, job, database)
        else:
            enqueueing.delay(database, self._consumer.name, job)
        return job.id

    def enqueue(self, session: SyncCaller, /, *args: P.args, **kwargs: P.kwargs) -> uuid.UUID:
        """Record a call in the transaction of `session`, and return the job's ID. Raises as `job` and `record` do.

        In autocommit mode, the job commits at once.
        """
        with _explaining_usage():
            job = self._job(args, kwargs)
            if not eager_modes:
                enqueueing.record(session, self._consumer.name, job)
                return job.id
        eager_modes[-1].enqueue(self, job, self._consumer.database, session)
        return job.id

    async def enqueue_async(self, session: AsyncCaller, /, *args: P.args, **kwargs: P.kwargs) -> uuid.UUID:
        """`enqueue` for an async session or connection."""
        with _explaining_usage():
            job = self._job(args, kwargs)
            if not eager_modes:
                await enqueueing.record_async(session, self._consumer.name, job)
                return job.id
        await eager_modes[-1].enqueue_async(self, job, self._consumer.database, session)
        return job.id

    def job(self, /, *args: P.args, **kwargs: P.kwargs) -> Job:
        """Return the job for a call, to record with others or with an `outbox.Writer`.

        Raises:
            TypeError: The function does not take these arguments.
            InvalidEvent: An option is invalid or is ``unique``, or an argument does not match its annotation or
                cannot be encoded.
        """
        if "unique" in self._options:
            raise InvalidEvent("unique", "cannot be part of a Job; use enqueue, enqueue_async or delay")
        refuse_unrecordable([args, kwargs])
        return self.arguments.job(self._by_name(args, kwargs), max_bytes=None, **self._fields())

    def _job(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Job:
        return self.arguments.job(self._by_name(args, kwargs), DEFAULT_MAX_PAYLOAD_BYTES, **self._fields())

    def _by_name(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        try:
            return self.arguments.by_name(args, kwargs)
        except TypeError as error:
            remedies = celery_names.remedies(self._function, kwargs, celery_names.CALL_OPTIONS)
            raise TypeError(f"task {self.type}: {error}{remedies}") from None

    def _fields(self) -> dict[str, Any]:
        return {"queue": self.queue, "type": self.type, **enqueueing.job_fields(**self._options)}

    @celery_names.explaining_options
    def using(
        self,
        *,
        run_at: datetime | timedelta | None = None,
        priority: Priority | None = None,
        id: uuid.UUID | None = None,
        queue: str | None = None,
        expires: datetime | timedelta | None = None,
        unique: str | int | uuid.UUID | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Task[P, R]:
        """Return a copy whose jobs have these options. Omitted options keep their values.

        Args:
            run_at, priority, id: See `outbox.Job`.
            queue: Another of the consumer's queues.
            expires: No attempt starts after this time, by PostgreSQL's clock. A timedelta counts from the call.
            unique: A key of up to 200 characters. Of this task's waiting calls with that key and the same context,
                apart from ``correlationid``, only one runs: the first that a worker starts or, with `run_at`, the last
                that was made.
            headers: Text for ``around`` and `current_job`, such as a tenant's ID. It is added to earlier headers.

        Raises:
            SettingsError: The consumer does not read the queue.
            InvalidEvent: A header is invalid.
        """
        given = {"run_at": run_at, "priority": priority, "id": id, "expires": expires, "unique": unique}
        task = copy.copy(self)
        task._options = self._options | {name: value for name, value in given.items() if value is not None}
        if headers is not None:
            task._options["headers"] = self._options.get("headers", {}) | check_headers(headers, for_queue=True)
        if queue is not None:
            task.queue = check_own_queue(self._consumer.name, queue, self._consumer.topics)
        return task


async def _await_as(job: Envelope | None, function: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
    token = enqueueing.running_job.set(job)
    try:
        return await function(*arguments)
    finally:
        enqueueing.running_job.reset(token)


@contextmanager
def _explaining_usage() -> Iterator[None]:
    try:
        yield
    except TypeError as error:
        error.add_note(_USAGE)
        raise
