"""Raise when closing a SQLAlchemy Session or Connection discards events, and nothing else.

A close is also how applications abandon a transaction. It is therefore refused only if events are the only writes of
the open transaction, and the caller is not failing already. A key of ``first_time`` only guards the events, so it does
not count. Only a close with uncommitted events asks the server. In a handler, the server's locks are those of the whole
event, so the handler's view of the connection decides.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox.errors import NoTransaction
from outbox.postgres import drivers, session_connections
from outbox.postgres import sqlalchemy_endings as endings

if TYPE_CHECKING:
    import psycopg
    from flask import Response
    from sqlalchemy import Connection, RootTransaction
    from sqlalchemy.orm import Session

FIRST_ERROR_STATUS = 400
#: The fields of `Writes`. A row lock, a sequence or a temporary table does not count.
_WRITES = """
    SELECT bool_or(for_events), bool_or(for_keys), bool_or(NOT for_events AND NOT for_keys)
    FROM pg_catalog.pg_locks JOIN pg_catalog.pg_class ON oid = relation,
        LATERAL (
            SELECT starts_with(relname, 'outbox') OR relname = 'consumer_unique_calls' AS for_events,
                starts_with(relname, 'processed_messages') AS for_keys
        ) AS named
    WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock' AND relkind IN ('r', 'p', 'f') AND relpersistence <> 't'
"""
#: Assigns an ID to the transaction, as a write would.
TRANSACTION_ID = "SELECT pg_current_xact_id()::text"


def transaction_status(connection: psycopg.Connection[Any], transaction_id: str) -> str:
    """Return ``in progress``, ``committed`` or ``aborted`` for a recent result of `TRANSACTION_ID`."""
    [(status,)] = connection.execute("SELECT pg_xact_status(%s::xid8)", [transaction_id])
    return str(status)


class Writes(NamedTuple):
    """What an open transaction has written."""

    events: bool
    keys: bool  # of ``first_time``
    others: bool


def writes_of(connection: Connection) -> Writes:
    """Ask the database. Raises the driver's error if the transaction has failed."""
    if not drivers.is_postgresql(connection):
        return Writes(events=False, keys=False, others=drivers.has_written(connection))
    if view_writes := getattr(connection.connection, "writes", None):  # a handler's view
        return Writes(*view_writes())
    events, keys, others = connection.exec_driver_sql(_WRITES).one()
    return Writes(bool(events), bool(keys), bool(others))


def note_insert(connection: Connection, *, is_event: bool) -> None:
    """If the connection is a handler's view, tell it that its latest statement has inserted events, or else a key."""
    if note := getattr(connection.connection, "note_insert", None):
        note(is_event=is_event)


def has_unflushed_changes(session: Session) -> bool:
    return bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))


def flask_in_request() -> Any:
    """Return the module ``flask`` if it is handling a request in this context, or else None."""
    flask = sys.modules.get("flask")
    return flask if flask and flask.has_request_context() else None


def guard_close(caller: Any, connection: Connection, type: str, is_simulated: Callable[[], bool] | None = None) -> None:
    """Note that events have been inserted in the transaction of `connection`.

    Args:
        caller: What the application closes: the connection itself, its Session, or the scoped session of that.
        is_simulated: For an event that a test has not inserted, returns whether it would be part of the transaction.
    """
    owner = drivers.unscoped(caller)
    transaction = connection.get_transaction()
    if transaction is None:  # a listener of its beginning is the caller, or a test has intercepted the event
        return
    if not is_simulated:
        note_insert(connection, is_event=True)
    steps = endings.before_close(owner)
    guard = steps.get(__name__)
    if not isinstance(guard, _Guard) or guard.transaction() is not transaction:
        guard = steps[__name__] = _Guard(transaction, type)
        if connection.dialect.is_async:
            endings.follow_async_caller(owner)
    if owner is not caller:
        guard.scoped = caller
    if is_simulated:
        guard.simulated.append(is_simulated)


class _Guard:
    """Checks the close that ends one transaction with events.

    Attributes:
        transaction: A weak reference, because a cycle would keep a connection out of the pool.
        scoped: The scoped session through which the events were recorded, if any.
        simulated: See ``is_simulated`` of `guard_close`.
    """

    def __init__(self, transaction: RootTransaction, type: str) -> None:
        self.transaction = weakref.ref(transaction)
        self.scoped: Any = None
        self.simulated: list[Callable[[], bool]] = []
        self._type = type
        self._has_request_failed = False
        if flask := flask_in_request():  # by its teardown, Flask has turned the request's exception into a response
            flask.after_this_request(self._note_response)

    def _note_response(self, response: Response) -> Response:
        self._has_request_failed = response.status_code >= FIRST_ERROR_STATUS
        return response

    def __call__(self, owner: Session | Connection) -> None:
        transaction = self.transaction()
        if transaction is None or not transaction.is_active:
            return
        if self._has_request_failed or endings.is_caller_failing(transaction.connection):
            return
        if not self._discards_only_events(owner, transaction.connection):
            return
        message = (
            f"the event or job {self._type} was not committed, so closing its Session or Connection has discarded it: "
            "call commit() after recording it, even if nothing else has changed. To discard it on purpose, call "
            "rollback()"
        )
        if fail_attempt := getattr(transaction.connection.connection, "fail_attempt", None):  # a handler's view
            fail_attempt(message)
        if self.scoped is not None:  # the error ends ``remove()``, which would leave this Session to the next request
            self.scoped.registry.clear()
        raise NoTransaction(message)

    def _discards_only_events(self, owner: Session | Connection, connection: Connection) -> bool:
        others = set()
        if not drivers.is_sqlalchemy_connection(owner):
            session: Any = owner
            entry = session_connections.entries(session).get(connection)
            if entry is None or not session_connections.ends_transaction(entry) or has_unflushed_changes(session):
                return False
            others = session_connections.open_connections(session) - {connection}
        with suppress(Exception):  # the transaction has failed, in any driver, or a task's call has committed by itself
            drivers.connection_of(connection, "record")
            writes = writes_of(connection)
            if writes.others or any(writes_of(other).others for other in others):
                return False
            return writes.events or any(is_open() for is_open in self.simulated)
        return False
