"""Show `other_connections` the statements and commits of a handler's other SQLAlchemy connections.

Commits are intercepted in the dialect of each engine that a handler has used. A ``commit`` listener on the Engine class
would slow every statement in the process, and SQLAlchemy would not translate its errors.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection, Dialect

from consumer.processing.lending.other_connections import OtherConnection, guarded_loan, is_intended, needs_autocommit
from outbox.postgres.connections import SUPPORTED_VERSIONS

#: The driver connections whose open transaction has executed statements only in `separate_transaction`.
_separate: WeakSet[Any] = WeakSet()


def on_execute(listener: Callable[..., Any], method: str, cursor: Any, statement: str, *arguments: Any) -> bool:
    """Guard a statement, and return whether it has been executed.

    Args:
        listener: The caller, which listens to the dialect's event `method` and has received the other arguments.
    """
    connection: Connection = arguments[-1].root_connection
    other = _follow(connection)
    transaction = other and other.statement(statement)
    if not transaction:
        return False
    dialect = connection.dialect
    listeners = list(getattr(dialect.dispatch, method))
    later = listeners[listeners.index(listener) + 1 :]
    try:
        with transaction:
            if not any(each(cursor, statement, *arguments) for each in later):
                getattr(dialect, method)(cursor, statement, *arguments)
    except Exception as error:
        if needs_autocommit(error):
            return False
        raise
    return True


def note_separate(connection: Connection) -> None:
    """Instead of `on_execute`, for a connection that `separate_transaction` has taken from the event's engine."""
    _follow(connection)


def unfinished_write(connection: Connection) -> str | None:
    """Describe what an open transaction has written to the event's database. None if there is no such transaction."""
    if connection.closed or connection.invalidated or not _is_supported(connection.dialect):
        return None
    dbapi_connection = connection.connection.dbapi_connection
    if (loan := guarded_loan(dbapi_connection)) is None:
        return None
    other = OtherConnection(loan, dbapi_connection)
    with suppress(Exception):  # an aborted or broken transaction has nothing left to commit
        if other.is_events_database():
            return other.pending_write()
    return None


def _follow(connection: Connection) -> OtherConnection | None:
    """Arrange the check of the commit, before a statement. Return None if the connection needs none."""
    dbapi_connection = connection.connection.dbapi_connection
    loan = guarded_loan(dbapi_connection)
    if loan is None or not _is_supported(connection.dialect):
        return None
    _guard_commits(connection.dialect)
    other = OtherConnection(loan, dbapi_connection)
    if not is_intended.get():
        _separate.discard(other.native)
    elif not other.is_in_transaction():
        _separate.add(other.native)
    return other


def _is_supported(dialect: Dialect) -> bool:
    """Any other server cannot be the event's, and might not understand the questions."""
    return dialect.name == "postgresql" and (dialect.server_version_info or ()) >= SUPPORTED_VERSIONS[:1]


def _guard_commits(dialect: Dialect) -> None:
    if "outbox_guards_commits" in vars(dialect):
        return
    vars(dialect).update(
        outbox_guards_commits=True,
        do_commit=partial(_commit, dialect.do_commit),
        do_prepare_twophase=partial(_end_two_phase, dialect.do_prepare_twophase),
        do_commit_twophase=partial(_end_two_phase, dialect.do_commit_twophase),
    )


def _committing(connection: Any) -> OtherConnection | None:
    """Return a DB-API connection whose commit must be checked. That of a block's transaction may follow the block."""
    if (loan := guarded_loan(connection)) is None:
        return None
    other = OtherConnection(loan, connection)
    return None if other.native in _separate else other


def _commit(commit: Callable[[Any], None], pooled: Any) -> None:
    if other := _committing(getattr(pooled, "dbapi_connection", pooled)):
        other.before_commit()
    commit(pooled)


def _end_two_phase(end: Callable[..., None], connection: Connection, *arguments: Any, **options: Any) -> None:
    other = _committing(connection.connection.dbapi_connection)
    if other and (write := other.pending_write()):
        connection.invalidate()  # the drivers refuse a plain rollback of such a transaction
        other.refuse(write)
    end(connection, *arguments, **options)
