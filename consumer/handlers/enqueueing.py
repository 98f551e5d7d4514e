"""Record a task's call: its options as fields of a job, its writer, and the connection of ``delay``."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin, scoped_session

from consumer.ledger import admission
from outbox.envelope import RUN_AT, Job, rfc3339
from outbox.envelope.validation import check_run_at, check_text, key_text
from outbox.errors import InvalidEvent, SchemaError
from outbox.postgres import drivers
from outbox.settings import check_schema
from outbox.settings.values import clean
from outbox.writer import JobWriter

if TYPE_CHECKING:
    from outbox.postgres.drivers import AsyncCaller

_log = logging.getLogger("consumer.handlers")

Ending = Literal["commit", "rollback", "close"]
#: Keys in ``Session.info``.
_CALLBACKS, _ENDING = "consumer.after_transaction", "consumer.ending"


def job_fields(*, expires: datetime | timedelta | None = None, unique: object = None, **fields: Any) -> dict[str, Any]:
    """Return the fields of a `Job` with the options of ``using``.

    Raises:
        InvalidEvent: `expires` or `unique` is invalid.
    """
    headers = {}
    if unique is not None:
        check_text("unique", key := key_text(unique))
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


def record(session: Any, consumer: str, job: Job, *, is_delay: bool = False) -> None:
    """Record a call, with its row in ``consumer_unique_calls`` if it is unique."""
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
    if (key := job.headers.get(admission.UNIQUE)) is None:
        yield JobWriter(configured_schema("OUTBOX_SCHEMA") if is_delay else "public")
        return
    outbox_schema, schema = configured_schema("OUTBOX_SCHEMA"), configured_schema("CONSUMER_SCHEMA")
    headers = job.all_headers
    values = consumer, job.type, key, str(job.id), headers.get(RUN_AT), headers.get(admission.EXPIRES)
    try:
        yield JobWriter(outbox_schema, admission.insert_call(schema), values)
    except SchemaError as error:
        raise SchemaError(
            f"a unique call needs the outbox tables in schema {outbox_schema!r} and the current consumer tables in "
            f"schema {schema!r} of one database; run: outbox migrate && consumer migrate"
        ) from error.__cause__


def configured_schema(variable: str) -> str:
    """Return the schema that a variable names, in Django's ``OUTBOX`` setting or else in the environment."""
    django = getattr(sys.modules.get("django.conf"), "settings", None)
    setting = getattr(django, "OUTBOX", {}) if django is not None and django.configured else {}
    return check_schema(setting.get(variable) or clean(os.environ.get(variable, "")) or "public")


def scoped_of(database: object) -> scoped_session[Any] | None:
    """Return the scoped session of a consumer's ``database``, if it has one."""
    scoped = database if isinstance(database, scoped_session) else getattr(database, "session", None)
    return scoped if isinstance(scoped, scoped_session) else None


def awaited_session(database: object) -> Session | None:
    """Return the current Session if a call of ``delay`` belongs to its transaction."""
    scoped = scoped_of(database)
    return scoped() if scoped and _awaits_commit(scoped()) else None


def delay(database: Any, consumer: str, job: Job) -> None:
    """Record a call on the application's connection or Session or, if nothing would commit that, on a new Session."""
    if isinstance(database, str):
        from django.db import connections

        record(connections[database], consumer, job, is_delay=True)
    elif session := awaited_session(database):
        record(session, consumer, job, is_delay=True)
        after_transaction(session, partial(_warn_if_closed, job.type))
    else:
        # Committing the application's Session would expire its objects, run its hooks, and end its cursors.
        scoped = scoped_of(database)
        assert scoped is not None
        with Session(drivers.session_bind(scoped, "delay")) as own, own.begin():
            record(own, consumer, job, is_delay=True)


def after_transaction(session: Session, callback: Callable[[Ending], None]) -> None:
    """Call `callback` once, when the Session's outermost transaction has ended."""
    if _CALLBACKS not in session.info:
        event.listen(session, "after_commit", partial(_note_ending, "commit"))
        event.listen(session, "after_rollback", partial(_note_ending, "rollback"))
        event.listen(session, "after_transaction_end", _run_callbacks)
    session.info.setdefault(_CALLBACKS, []).append(callback)


def _note_ending(ending: Ending, session: Session) -> None:
    session.info[_ENDING] = ending


def _run_callbacks(session: Session, transaction: SessionTransaction) -> None:
    if transaction.nested:  # a savepoint's end says nothing about its transaction's
        session.info.pop(_ENDING, None)
    elif transaction.parent is None:
        ending = session.info.pop(_ENDING, "close")
        callbacks, session.info[_CALLBACKS] = session.info[_CALLBACKS], []
        for callback in callbacks:
            callback(ending)


def _warn_if_closed(type: str, ending: Ending) -> None:
    if ending == "close":
        _log.warning(
            "a call of task %s was discarded: delay joined a Session that had changes, and that Session was closed "
            "without a commit", type, extra={"action": "job_not_committed"},
        )  # fmt: skip


def _awaits_commit(session: Session) -> bool:
    """Return whether the Session's transaction was begun explicitly or has changes, and can still commit.

    Any read begins a transaction, even that of an attribute which the last commit expired. A request's teardown rolls
    such a transaction back.
    """
    transaction = session.get_transaction()
    if transaction is None or not transaction.is_active:  # in an after_commit hook, or after a failed flush
        return False
    if transaction.origin is not SessionTransactionOrigin.AUTOBEGIN or session.new or session.deleted:
        return True
    if any(map(session.is_modified, session.dirty)):
        return True
    connection = drivers.connection_of(session, "delay", autocommit=True)
    driver = connection.connection.dbapi_connection
    if hasattr(driver, "loan"):  # a view of a handler's transaction, in which the ledger has already written
        return bool(driver.has_written())
    return drivers.has_written(connection)
