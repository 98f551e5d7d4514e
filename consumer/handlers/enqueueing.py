"""Record a task's call: its options as fields of a job, its writer, and the connection of ``delay``."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from sqlalchemy.orm import Session, SessionTransactionOrigin, scoped_session

from consumer.ledger import task_calls
from outbox.envelope import Job, rfc3339
from outbox.envelope.validation import check_run_at, check_text, key_text
from outbox.errors import InvalidEvent, SchemaError
from outbox.postgres import drivers
from outbox.settings import check_schema
from outbox.settings.values import clean
from outbox.writer import JobWriter

if TYPE_CHECKING:
    from outbox.postgres.drivers import AsyncCaller


def job_fields(*, expires: datetime | timedelta | None = None, unique: object = None, **fields: Any) -> dict[str, Any]:
    """Return the fields of a `Job` with the options of ``using``.

    Raises:
        InvalidEvent: `expires` or `unique` is invalid.
    """
    headers = {}
    if unique is not None:
        check_text("unique", key := key_text(unique))
        headers[task_calls.UNIQUE] = key
    if expires is not None:
        headers[task_calls.EXPIRES] = rfc3339(_expiry(expires, check_run_at(fields.get("run_at"))))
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


def record(session: Any, consumer: str, job: Job, *, is_delay: bool = False) -> None:
    """Record a call, with its row in ``consumer_task_calls`` if it is unique."""
    transaction: AbstractContextManager[object] = nullcontext()
    if drivers.interceptors and hasattr(session, "in_atomic_block") and session.get_autocommit():
        from django.db.transaction import atomic

        transaction = atomic(session.alias)  # `outbox.testing.capture` follows Django through its atomic blocks
    with _writer(consumer, job, is_delay) as writer, transaction:
        writer.record(session, job)


async def record_async(session: AsyncCaller, consumer: str, job: Job) -> None:
    """`record` for an async session or connection."""
    with _writer(consumer, job, is_delay=False) as writer:
        await writer.record_async(session, job)


@contextmanager
def _writer(consumer: str, job: Job, is_delay: bool) -> Iterator[JobWriter]:
    """Yield the writer for a call.

    A plain ``enqueue`` writes to the same outbox as `outbox.record`. The other calls have no form that takes an
    `outbox.Writer`, so they use the configured outbox.
    """
    if (key := job.headers.get(task_calls.UNIQUE)) is None:
        yield JobWriter(_schema("OUTBOX_SCHEMA") if is_delay else "public")
        return
    outbox_schema, schema = _schema("OUTBOX_SCHEMA"), _schema("CONSUMER_SCHEMA")
    values = consumer, job.type, key, str(job.id), job.headers.get(task_calls.EXPIRES)
    try:
        yield JobWriter(outbox_schema, task_calls.insert_call(schema), values)
    except SchemaError as error:
        raise SchemaError(
            f"a unique call needs the outbox tables in schema {outbox_schema!r} and the current consumer tables in "
            f"schema {schema!r} of one database; run: outbox migrate && consumer migrate"
        ) from error.__cause__


def _schema(variable: str) -> str:
    """Return the schema that a variable names, in Django's ``OUTBOX`` setting or else in the environment."""
    django = getattr(sys.modules.get("django.conf"), "settings", None)
    setting = getattr(django, "OUTBOX", {}) if django is not None and django.configured else {}
    return check_schema(setting.get(variable) or clean(os.environ.get(variable, "")) or "public")


def has_current_session(database: object) -> bool:
    """Return whether a consumer's ``database`` provides a connection for `current_session`."""
    return isinstance(database, str | scoped_session) or drivers.is_instance(database, "flask_sqlalchemy", "SQLAlchemy")


@contextmanager
def current_session(database: Any) -> Iterator[Any]:
    """Yield the application's connection or Session or, if nothing would commit that, a Session that commits alone."""
    if isinstance(database, str):
        from django.db import connections

        yield connections[database]
        return
    session = (database if isinstance(database, scoped_session) else database.session)()
    if _awaits_commit(session):
        yield session
        return
    # Committing the application's Session would expire its objects, run its hooks, and end its cursors and settings.
    with Session(drivers.session_bind(session, "delay")) as own, own.begin():
        yield own


def _awaits_commit(session: Session) -> bool:
    """Return whether the Session's transaction was begun explicitly or has changes.

    Any read begins a transaction, even that of an attribute which the last commit expired. A request's teardown rolls
    such a transaction back.
    """
    transaction = session.get_transaction()
    if transaction is None or not transaction.is_active:  # it is inactive in an after_commit hook
        return False
    drivers.flush(session)
    if transaction.origin is not SessionTransactionOrigin.AUTOBEGIN or session.new or session.dirty or session.deleted:
        return True
    connection = drivers.connection_of(session, "delay", autocommit=True)
    driver = connection.connection.dbapi_connection
    if hasattr(driver, "loan"):  # a view of a handler's transaction, in which the ledger has already written
        return bool(driver.work and driver.work.first_write)
    return drivers.has_written(connection)
