"""Warn when closing a SQLAlchemy Session or Connection discards events that nobody decided to discard.

The usual cause is a call after the commit, which begins a transaction that is never committed. SQLAlchemy has no event
before ``close()``, so that method of the one object is wrapped. Only a close that discards events asks the server.
In a handler, the server's locks are those of the whole event, so the handler's view of the connection decides instead.
"""

from __future__ import annotations

import weakref
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox.errors import NoTransaction
from outbox.loggers import Logger
from outbox.postgres.drivers import refuse_autocommit

if TYPE_CHECKING:
    import psycopg
    from sqlalchemy import Connection, RootTransaction
    from sqlalchemy.orm import Session

_log = Logger("outbox.writer")

#: Whether the transaction has written to our tables, and whether only to those. Both are NULL without a write.
_WRITES = """
    SELECT bool_or(is_ours), bool_and(is_ours)
    FROM pg_catalog.pg_locks JOIN pg_catalog.pg_class ON oid = relation,
        LATERAL (SELECT starts_with(relname, 'outbox') OR relname = 'consumer_unique_calls' AS is_ours) AS named
    WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock' AND relkind IN ('r', 'p')
"""
#: Assigns an ID to the transaction, as a write would.
TRANSACTION_ID = "SELECT pg_current_xact_id()::text"


def transaction_status(connection: psycopg.Connection[Any], transaction_id: str) -> str:
    """Return ``in progress``, ``committed`` or ``aborted`` for a recent result of `TRANSACTION_ID`."""
    [(status,)] = connection.execute("SELECT pg_xact_status(%s::xid8)", [transaction_id])
    return str(status)


def warn_if_discarded(
    owner: Session | Connection, connection: Connection, type: str, *, despite_other_writes: bool
) -> None:
    """Note an event in the transaction of `connection`.

    Args:
        owner: The object that the application closes: the connection itself, or its Session.
        despite_other_writes: Otherwise, a transaction that has other writes counts as abandoned on purpose.
    """
    close = vars(owner).setdefault("close", _Close(owner))
    if not isinstance(close, _Close):  # other code has wrapped it
        return
    transaction = connection.get_transaction()
    if transaction is None:  # a listener of its beginning is the caller, or a test has intercepted the event
        return
    if note_event := getattr(connection.connection, "note_event", None):  # a handler's view
        note_event(despite_other_writes=despite_other_writes)
    if despite_other_writes or close.transaction() is not transaction:
        close.transaction = weakref.ref(transaction)
        close.type = type
        close.despite_other_writes = despite_other_writes


def log_discarded(type: str) -> None:
    _log.warning(
        "the event or job %s was discarded, because its Session or Connection was closed without a commit; "
        "enqueue or record it before the commit",
        type,
        extra={"action": "job_not_committed"},
    )


class _Close:
    """Replaces ``close()``. Its references are weak, because a cycle would keep a connection out of the pool.

    Attributes:
        transaction: The last one with events.
    """

    transaction: Any = staticmethod(lambda: None)
    type = ""
    despite_other_writes = False

    def __init__(self, owner: Session | Connection) -> None:
        self._owner = weakref.ref(owner)

    def __call__(self) -> None:
        owner: Any = self._owner()
        try:
            with suppress(Exception):  # the transaction has failed, in any driver
                self._check(owner, self.transaction())
        finally:
            if owner is not None:
                type(owner).close(owner)

    def _check(self, owner: Session | Connection, transaction: RootTransaction | None) -> None:
        if transaction is None or not transaction.is_active:
            return
        connection = transaction.connection
        if connection.invalidated or connection.dialect.name != "postgresql":
            return
        if connection is getattr(owner, "bind", None):  # its transaction outlives the Session
            return
        if report_events := getattr(connection.connection, "report_events", None):  # a handler's view
            report_events(partial(log_discarded, self.type))
            return
        try:
            refuse_autocommit(connection.connection.dbapi_connection)
        except NoTransaction:  # a task's call has committed by itself
            return
        has_events, has_only_events = connection.exec_driver_sql(_WRITES).one()
        if has_events and (has_only_events or self.despite_other_writes):
            log_discarded(self.type)
