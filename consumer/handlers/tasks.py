"""Tasks: ordinary functions whose calls can be recorded as jobs."""

from __future__ import annotations

import functools
import uuid
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from consumer.handlers.arguments import Arguments
from outbox.envelope import Job, Priority
from outbox.writer import record, record_async

if TYPE_CHECKING:
    from outbox.postgres.drivers import AsyncCaller, SyncCaller

P = ParamSpec("P")
R = TypeVar("R")

_USAGE = "The session comes first: enqueue(session, …), or await enqueue_async(session, …) for an async session."


class Task(Generic[P, R]):
    """A function that `consumer.Consumer.task` has registered. Calling it runs the function directly.

    Attributes:
        queue, type: Those of its jobs.
    """

    def __init__(self, function: Callable[P, R], queue: str, type: str, arguments: Arguments, **options: Any) -> None:
        functools.update_wrapper(self, function)
        self.queue, self.type = queue, type
        self._function, self._arguments, self._options = function, arguments, options

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._function(*args, **kwargs)

    def enqueue(self, session: SyncCaller, /, *args: P.args, **kwargs: P.kwargs) -> uuid.UUID:
        """Record a call in the transaction of `session`, and return the job's ID. Raises as `job` and `record` do."""
        try:
            job = self.job(*args, **kwargs)
            record(session, job)
        except TypeError as error:
            error.add_note(_USAGE)
            raise
        return job.id

    async def enqueue_async(self, session: AsyncCaller, /, *args: P.args, **kwargs: P.kwargs) -> uuid.UUID:
        """`enqueue` for an async session or connection."""
        try:
            job = self.job(*args, **kwargs)
            await record_async(session, job)
        except TypeError as error:
            error.add_note(_USAGE)
            raise
        return job.id

    def job(self, /, *args: P.args, **kwargs: P.kwargs) -> Job:
        """Return the job for a call, to record with others or with an `outbox.Writer`.

        Raises:
            TypeError: The function does not take these arguments.
            InvalidEvent: An option is invalid, or an argument does not match its annotation or has no exact JSON form.
        """
        try:
            payload = self._arguments.by_name(args, kwargs)
        except TypeError as error:
            raise TypeError(f"task {self.type}: {error}") from None
        job = Job(queue=self.queue, type=self.type, payload=payload, **self._options)
        self._arguments.check(payload, job.data)
        return job

    def using(
        self,
        *,
        run_at: datetime | timedelta | None = None,
        priority: Priority | None = None,
        id: uuid.UUID | None = None,
    ) -> Task[P, R]:
        """Return a copy whose jobs have these options; see `outbox.Job`. Omitted options keep their values."""
        given = {"run_at": run_at, "priority": priority, "id": id}
        options = self._options | {name: value for name, value in given.items() if value is not None}
        return Task(self._function, self.queue, self.type, self._arguments, **options)
