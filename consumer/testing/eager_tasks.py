"""Run the calls of tasks at once, without a server."""

from __future__ import annotations

import asyncio
import inspect
import sys
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any
from unittest.mock import patch

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.util import await_only

from consumer.handlers import enqueueing, tasks
from consumer.handlers.enqueueing import running_loop
from consumer.processing.calls.wrapper import refuse_unrecorded
from consumer.processing.django_support import requests as django_requests
from consumer.testing.driver_calls import DriverCalls
from consumer.testing.eager_chains import chain_of
from consumer.testing.events import envelope
from outbox.envelope import Event, Job
from outbox.envelope.context import RestoredContext, with_context
from outbox.errors import NoTransaction
from outbox.postgres import drivers
from outbox.postgres.discarded import guard_close
from outbox.testing.capturing import Capture
from outbox.writer import JobWriter


@contextmanager
def eager() -> Iterator[None]:
    """Within the block, ``delay``, ``enqueue`` and ``enqueue_async`` run the task and record nothing, in any thread.

    A call is checked as a real one is, and runs when its SQLAlchemy or Django transaction commits. On a driver's own
    connection, which does not report its commits, it runs at once. If psycopg or psycopg2 then discards its
    transaction, the end of the block issues a `RuntimeWarning`.

    Its arguments and its context pass as they do to a worker, and its exceptions propagate. Retries,
    timeouts, ``run_at``, ``expires``, ``unique`` and the ``around`` wrapper do not apply.

    A task's call of itself runs after the running call has ended. An endless chain of them raises `HandlerMisuse`.
    """
    with ExitStack() as cleanup:
        mode = _EagerMode(cleanup)
        tasks.eager_modes.append(mode)
        cleanup.callback(tasks.eager_modes.remove, mode)
        yield
    for task in mode.commits.driver_calls.discarded():
        message = f"task {task} ran, but its transaction was not committed, so production would discard the call"
        warnings.warn(message, RuntimeWarning, stacklevel=3)


class _EagerMode:
    def __init__(self, cleanup: ExitStack) -> None:
        self.commits = _Commits(cleanup)

    def delay(self, task: tasks.Task[..., Any], job: Job, database: object) -> None:
        if isinstance(database, str) and not django_requests.is_configured():
            self.enqueue(task, job, database, None)
        else:
            enqueue = partial(self.enqueue, task, job, database)
            enqueueing.place_call(database, job, enqueue, lambda _: partial(enqueue, None))

    def enqueue(self, task: tasks.Task[..., Any], job: Job, database: object, session: Any) -> None:
        job = with_context(job)  # the commit may follow the end of the block that bound it
        call = partial(_call, task, job, database)
        writer = _CheckingWriter(self.commits, call)
        if hasattr(session, "in_atomic_block"):
            enqueueing.refuse_django_in_coroutine(task.type, "enqueue")
        if session is None or getattr(session, "in_atomic_block", None) is False:  # a test may have no database
            writer.check(job)
            call()
        else:
            writer.record(session, job)

    async def enqueue_async(self, task: tasks.Task[..., Any], job: Job, database: object, session: Any) -> None:
        job = with_context(job)
        writer = _CheckingWriter(self.commits, lambda: await_only(_call_async(task, job, database)))
        if session is None or drivers.is_async_driver(session):
            writer.check(job)
            await self.commits.driver_calls.follow_async(session, job.type)
            await _call_async(task, job, database)
        else:
            await writer.record_async(session, job)


class _CheckingWriter(JobWriter):
    """Does everything up to the INSERT, and arranges `call` in its place."""

    def __init__(self, commits: _Commits, call: Callable[[], None]) -> None:
        super().__init__()
        self._commits = commits
        self._call = call

    def _store(self, session: Any, connection: Any, events: tuple[Event, ...], rows: list[tuple[Any, ...]]) -> None:
        if not (drivers.is_postgresql(connection) or drivers.is_sqlite(connection)):
            raise drivers.other_database_error(session, connection, "record")
        if isinstance(connection, Connection) and not connection.in_transaction():
            connection.begin()  # as the INSERT would
        is_driver = connection is session and not isinstance(connection, Connection)
        if _is_autocommit(connection if drivers.is_session(session) else session):
            self._call()
        elif is_driver:
            self._commits.driver_calls.follow(connection, events[0].type)
            self._call()
        else:
            self._commits.follow(session, connection, events[0], self._call)


def _is_autocommit(session: Any) -> bool:
    try:
        drivers.connection_of(session, "record")
    except NoTransaction:
        return True
    return False


class _Commits:
    """Makes each call after its transaction has committed. `Capture` knows whether it has, also after savepoints."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._following = ExitStack()  # the listeners on single connections and sessions
        self._capture = Capture(None, self._following)
        cleanup.enter_context(self._following.pop_all())  # its listeners on the Session class last for the whole block
        cleanup.callback(self._stop_following)
        #: By the Session, SQLAlchemy Connection or Django connection that ends their transaction.
        self._calls: dict[object, list[tuple[Event, Callable[[], None]]]] = {}
        self.driver_calls = DriverCalls()
        if "django.db" in sys.modules:
            self._follow_atomic_blocks()

    def follow(self, session: Any, connection: Any, job: Event, call: Callable[[], None]) -> None:
        self._capture.record(session, connection, [job], ())
        owner = drivers.unscoped(session)
        if hasattr(session, "in_atomic_block"):
            with session.cursor() as cursor:  # `django.db.connection` is a proxy for the current thread's connection
                owner = cursor.db
        elif session is connection:
            self._listen(connection, "commit", self._connection_commits)
        else:
            self._listen(owner, "after_transaction_end", self._session_ended)
            if owner.bind is connection:  # the Session's commit counts, and so does that of the outer transaction
                owner = connection
                self._listen(connection, "commit", self._connection_commits)
        self._calls.setdefault(owner, []).append((job, call))
        if isinstance(connection, Connection):
            guard_close(session, connection, job.type, partial(self._is_open, job))
        if hasattr(session, "in_atomic_block"):
            session.on_commit(partial(self._run, owner))
            self._run(owner)  # a TestCase's transaction does not count

    def _is_open(self, job: Event) -> bool:
        return any(each is job for each in self._capture.events("open"))

    def _run(self, owner: object) -> None:
        """Make the owner's committed calls in order, even if one of them raises."""
        calls = self._calls.get(owner, [])
        committed = {id(job) for job in self._capture.events("committed")} if calls else set()
        with ExitStack() as due:
            for entry in reversed(calls.copy()):
                if id(entry[0]) in committed:
                    calls[:] = [each for each in calls if each is not entry]
                    due.callback(entry[1])

    def _stop_following(self) -> None:
        if not self._capture.has_open_writes():  # otherwise the commit follows the block
            self._following.close()

    def _listen(self, target: Any, name: str, listener: Callable[..., None]) -> None:
        if not event.contains(target, name, listener):
            event.listen(target, name, listener)
            self._following.callback(event.remove, target, name, listener)

    def _session_ended(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            self._run(session)
            self._run(session.bind)

    def _connection_commits(self, connection: Connection) -> None:
        if self._calls[connection]:
            connection.connection.commit()  # SQLAlchemy has no event after its own commit
            self._run(connection)

    def _follow_atomic_blocks(self) -> None:
        """In a TestCase, Django runs no callback when the application's outermost block ends."""
        from django.db.transaction import Atomic, get_connection

        leave = Atomic.__exit__

        def leave_and_run(block: Atomic, *error: Any) -> None:
            leave(block, *error)
            self._run(get_connection(block.using))

        self._cleanup.enter_context(patch.object(Atomic, "__exit__", leave_and_run))


def _call(task: tasks.Task[..., Any], job: Job, database: object) -> None:
    with chain_of(task.handler, job) as chain:
        for each in chain:
            with chain.deferring_errors():
                _call_once(task, each, database)


async def _call_async(task: tasks.Task[..., Any], job: Job, database: object) -> None:
    with chain_of(task.handler, job) as chain:
        for each in chain:
            with chain.deferring_errors():
                await _call_once_async(task, each, database)


def _call_once(task: tasks.Task[..., Any], job: Job, database: object) -> None:
    if not inspect.iscoroutinefunction(task.handler):
        with RestoredContext(job.headers), _own_session(database):
            returned = task.handler(task.arguments.typed(envelope(job)))
        refuse_unrecorded(returned)
    elif running_loop():  # the caller blocks its own loop
        with ThreadPoolExecutor(1) as thread:
            thread.submit(copy_context().run, _call_once, task, job, database).result()
    else:
        with _own_session(database):
            _to_sync(_call_once_async)(task, job, database)


async def _call_once_async(task: tasks.Task[..., Any], job: Job, database: object) -> None:
    if inspect.iscoroutinefunction(task.handler):
        with RestoredContext(job.headers):
            returned = await task.handler(task.arguments.typed(envelope(job)))
        refuse_unrecorded(returned)
    else:  # as in a worker, no event loop runs in its thread
        await asyncio.to_thread(_call_once, task, job, database)


@contextmanager
def _own_session(database: object) -> Iterator[None]:
    """Give the task a scoped session of its own, as a worker does, so that it cannot commit the caller's changes."""
    if (scoped := enqueueing.scoped_of(database)) is None:
        yield
        return
    callers = scoped()
    scoped.registry.clear()
    try:
        yield
    finally:
        try:
            scoped.remove()  # raises if it discards events
        finally:
            scoped.registry.set(callers)


def _to_sync(function: Callable[..., Any]) -> Callable[..., Any]:
    if asgiref := sys.modules.get("asgiref.sync"):  # so that Django's async ORM uses the test's connection
        return asgiref.async_to_sync(function)  # type: ignore[no-any-return]  # an optional module
    return lambda *arguments: asyncio.run(function(*arguments))
