"""Warn when a Session records an event in one database and has written to another, which commits separately.

Only the other server knows whether the Session has written there or has only read, as on a replica. It is asked at most
once a minute for each event type, which suffices because the mistake is in the code and recurs.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import psycopg

from outbox import clock
from outbox.loggers import Logger
from outbox.postgres import drivers

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

_log = Logger("outbox.writer")

_CHECK_SECONDS = 60.0
#: Further event types are not checked. An application may build them from data.
_MAX_TYPES = 1000
#: The first version with ``pg_current_xact_id_if_assigned``. The other database need not be a supported one.
_OLDEST_SERVER = (13,)

#: The earliest time of each event type's next check. It is infinite after a warning.
_next_check: dict[str, float] = {}


def warn_if_split(session: Session, connection: Connection, type: str) -> None:
    """Check the other connections of a flushed Session that records an event on `connection`."""
    if not drivers.is_postgresql(connection):  # a test's SQLite or mock
        return
    others = _other_connections(session, connection)
    if not others or session.twophase or not _is_due(type):
        return
    _next_check[type] = clock.monotonic() + _CHECK_SECONDS
    for other in others:
        if _has_written(other):
            _next_check[type] = math.inf
            _log.warning(
                "the event or job %s is recorded in database %r, but its Session has written to database %r on another "
                "connection, so either can commit without the other; flush, and pass the connection of the event's "
                "row: session.connection(bind_arguments={'mapper': YourModel})",
                type, connection.engine.url.database, other.engine.url.database, extra={"action": "separate_commit"},
            )  # fmt: skip
            return


def _other_connections(session: Session, connection: Connection) -> set[Connection]:
    """SQLAlchemy has no public list of them, and ``Session.connection`` would open those that are not in use."""
    entries = getattr(session.get_transaction(), "_connections", {})
    return {entry[0] for entry in entries.values() if entry[0] is not connection}


def _is_due(type: str) -> bool:
    if type in _next_check:
        return clock.monotonic() >= _next_check[type]
    return len(_next_check) < _MAX_TYPES


def _has_written(other: Connection) -> bool:
    """Return False if that is unknown."""
    if other.closed or other.invalidated or not drivers.is_postgresql(other):
        return False
    if (other.dialect.server_version_info or ()) < _OLDEST_SERVER:
        return False
    if hasattr(other.connection, "note_event"):  # a view of a handler's transaction, in which the ledger has written
        return False
    if getattr(other.connection.dbapi_connection, "autocommit", False) is True:  # it has no transaction to ask about
        return False
    try:
        return drivers.has_written(other)
    except Exception as error:
        if drivers.sqlstate(error) == psycopg.errors.InFailedSqlTransaction.sqlstate:
            return False
        raise  # the transaction has just failed, and its COMMIT could roll back without an error
