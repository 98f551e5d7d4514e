"""Record a task's call: its options as fields of a job, its writer, and the connection of ``delay``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from sqlalchemy import Connection
from sqlalchemy.orm import Session, SessionTransactionOrigin, scoped_session
from sqlalchemy.util import ThreadLocalRegistry

from consumer.handlers import dropped_calls, held_calls, request_commits, separate_commit
from consumer.ledger import admission
from outbox.envelope import RUN_AT, Envelope, Job, rfc3339
from outbox.envelope.context import with_context
from outbox.envelope.validation import check_run_at, check_text, key_text
from outbox.errors import InvalidEvent, SchemaError, SettingsError
from outbox.postgres import drivers
from outbox.postgres.discarded import flask_in_request, has_unflushed_changes
from outbox.postgres.session_connections import flushed_engines, open_connections
from outbox.postgres.split_sessions import written_connections
from outbox.settings.application import configured_schema
from outbox.writer import JobWriter

if TYPE_CHECKING:
    from outbox.postgres.drivers import AsyncCaller

#: The job of the task that is running in this context.
running_job: ContextVar[Envelope | None] = ContextVar("current_job", default=None)
#: Functions that tell whether the running handler's commits on a Django connection are checked. A worker adds its own.
guards: list[Callable[[Any], bool]] = []


def job_fields(
    *,
    expires: datetime | timedelta | None = None,
    unique: object = None,
    headers: Mapping[str, str] | None = None,
    **fields: Any,
) -> dict[str, Any]:
    """Return the fields of a `Job` with the options of ``using``.

    Raises:
        InvalidEvent: `expires` or `unique` is invalid, or a header has the name of one.
    """
    headers = dict(headers or {})
    for name in headers.keys() & {admission.UNIQUE, admission.EXPIRES}:
        raise InvalidEvent(f"headers.{name}", "is reserved; use the options unique and expires")
    if unique is not None:
        check_text("unique", key := key_text(unique, "unique"))
        headers[admission.UNIQUE] = key
    if expires is not None:
        headers[admission.EXPIRES] = rfc3339(_expiry(expires, check_run_at(fields.get("run_at"))))
    return fields | {"headers": headers}


def _expiry(expires: datetime | timedelta, run_at: datetime | None) -> datetime:
    try:
        expiry = check_run_at(expires)
    except InvalidEvent as error:
        raise InvalidEvent("expires", error.rule) from None
    assert expiry is not None
    if run_at and expiry <= run_at:
        raise InvalidEvent("expires", "must be later than run_at, or the job could never run")
    return expiry


def record(session: Any, consumer: str, job: Job) -> None:
    """Record a call, with its row in ``consumer_unique_calls`` if it is unique."""
    transaction: AbstractContextManager[object] = nullcontext()
    if hasattr(session, "in_atomic_block") and _is_observed(session) and session.get_autocommit():
        from django.db.transaction import atomic

        transaction = atomic(session.alias)
    with _writer(consumer, job) as writer, transaction:
        writer.record(session, job)


def _is_observed(django: Any) -> bool:
    """The writer bypasses Django's cursors, so `outbox.testing.capture` and `guards` see it only in an atomic block."""
    return bool(drivers.interceptors) or any(guard(django) for guard in guards)


async def record_async(session: AsyncCaller, consumer: str, job: Job) -> None:
    """`record` for an async session or connection."""
    with _writer(consumer, job) as writer:
        await writer.record_async(session, job)


@contextmanager
def _writer(consumer: str, job: Job) -> Iterator[JobWriter]:
    """Yield the writer for a call."""
    if admission.UNIQUE not in job.headers:
        yield JobWriter()
        return
    outbox_schema, schema = configured_schema("OUTBOX_SCHEMA"), configured_schema("CONSUMER_SCHEMA")
    headers = job.all_headers
    key = admission.unique_key(with_context(job).headers)
    values = consumer, job.type, key, str(job.id), headers.get(RUN_AT), headers.get(admission.EXPIRES)
    try:
        yield JobWriter(also=admission.insert_call(schema), values=values)
    except SchemaError as error:
        raise SchemaError(
            f"a unique call needs the outbox tables in schema {outbox_schema!r} and the current consumer tables in "
            f"schema {schema!r} of one database; run: outbox migrate && consumer migrate"
        ) from error.__cause__


def scoped_of(database: object) -> scoped_session[Any] | None:
    """Return the scoped session of a consumer's ``database``, if it has one."""
    scoped = database if isinstance(database, scoped_session) else getattr(database, "session", None)
    return scoped if isinstance(scoped, scoped_session) else None


def _current_caller(database: Any, task: str) -> Any:
    """Return the Django connection or the scoped session of a call of ``delay``.

    Raises:
        SynchronousOnlyOperation, SettingsError: The caller is a coroutine, whose transaction cannot be found.
    """
    if isinstance(database, str):
        from django.db import connections

        refuse_django_in_coroutine(task, "delay")
        return connections[database]
    scoped = scoped_of(database)
    assert scoped is not None
    # A framework may have given the coroutine the Session of another thread. A worker gives it none.
    is_unknown = isinstance(scoped.registry, ThreadLocalRegistry) and not scoped.registry.has()
    if is_unknown and running_loop() and not running_job.get() and not _is_in_handler(scoped):
        raise SettingsError(
            f"task {task}: delay cannot find a coroutine's transaction, because the scoped session is per thread and "
            f"this thread has none. Pass the session, before its commit: {task}.enqueue(session, …)"
        )
    return scoped


def _is_in_handler(scoped: scoped_session[Any]) -> bool:
    return separate_commit.is_lent(drivers.session_bind(scoped.session_factory(), "delay"))


def refuse_django_in_coroutine(task: str, method: str) -> None:
    """Raise Django's own error, with the remedy, where Django would refuse a query."""
    from django.utils.asyncio import async_unsafe

    if running_loop():
        message = f"task {task}: in a coroutine, write await sync_to_async({task}.{method})(…)"
        async_unsafe(message)(lambda: None)()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that is running in this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def delay(database: Any, consumer: str, job: Job) -> None:
    """Record a call on the application's connection or Session or, if nothing would commit that, on a new Session."""
    write = partial(record, consumer=consumer, job=job)
    place_call(database, job, write, lambda session: separate_commit.prepare(session, write))


def place_call(
    database: Any,
    job: Job,
    join: Callable[[Any], None],
    prepare_alone: Callable[[Session], Callable[[], None]],
) -> None:
    """Decide with which transaction a call of ``delay`` commits.

    Args:
        join: Makes the call in the transaction of a Django connection or a session.
        prepare_alone: Returns a function that commits the call apart from the given Session. Committing that Session
            would expire its objects, run its hooks, and end its cursors.
    """
    caller = _current_caller(database, job.type)
    if isinstance(database, str):
        join(caller)
        return
    session = caller()
    joins = _awaits_commit(session)
    may_have_written = not joins and _has_written_or_locked(session)
    can_wait = not joins and _may_write_in_request(session)
    # A call that follows a commit usually belongs to it, so the failure of a later write must not drop the call.
    if request_commits.has_committed(session) and not may_have_written:
        can_wait = False
    # Unless an object was saved, the transaction may only have locked a row, and a request need not commit that.
    if may_have_written and (flushed_engines(session) or not can_wait):
        joins = True
    if joins:
        held_calls.join_transaction(session)  # they are earlier
        join(caller)
        if _is_in_request(session):
            dropped_calls.follow(session, dropped_calls.new_call(job.type))
    elif can_wait:
        JobWriter().check(job)
        held_calls.hold(session, job.type, join, prepare_alone(session), may_have_written=may_have_written)
    else:
        prepare_alone(session)()


def _is_in_request(session: Session) -> bool:
    """Return whether the Session is a Flask request's. A handler or a task may only have pushed a request's context."""
    if not flask_in_request() or running_job.get():
        return False
    return not separate_commit.is_lent(drivers.session_bind(session, "delay"))


def _may_write_in_request(session: Session) -> bool:
    """Return whether a request can still write with this Session. Elsewhere, no end is certain to release a call."""
    if not _is_in_request(session):
        return False
    transaction = session.get_transaction()
    if transaction and not transaction.is_active:  # in an after_commit hook, or after a failed flush
        return False
    if isinstance(drivers.session_bind(session, "delay"), Connection):  # a test's transaction
        return False
    return not any(map(drivers.has_failed, open_connections(session)))


def _awaits_commit(session: Session) -> bool:
    """Return whether the Session's transaction was begun explicitly or has changes, and can still commit.

    Any read begins a transaction, even that of an attribute which the last commit expired. A request's teardown rolls
    such a transaction back.
    """
    transaction = session.get_transaction()
    if transaction is None or not transaction.is_active:  # in an after_commit hook, or after a failed flush
        return False
    if transaction.origin is not SessionTransactionOrigin.AUTOBEGIN or session.in_nested_transaction():
        return True
    return has_unflushed_changes(session)


def _has_written_or_locked(session: Session) -> bool:
    transaction = session.get_transaction()
    if transaction is None or not transaction.is_active:
        return False
    connection = drivers.connection_of(session, "delay", autocommit=True)
    if isinstance(drivers.session_bind(session, "delay"), Connection):  # a test's, which has earlier sessions' writes
        return False
    driver = connection.connection.dbapi_connection
    if hasattr(driver, "loan"):  # a view of a handler's transaction, in which the ledger has already written
        return bool(driver.has_written())
    if drivers.has_written(connection):
        return True
    return bool(written_connections(session, open_connections(session) - {connection}))
