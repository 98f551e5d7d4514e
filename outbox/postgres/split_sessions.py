"""Keep a Session's events on the connection of its writes, since its connections commit separately.

An event goes to the only connection that has written, or else to the default one. A Session that also writes on
another connection is refused.

That decision is made just before the first of them commits, when every hook and flush has run. Only the other server
knows of writes in text SQL or in functions, and of those before the event, so it is asked. If it cannot answer, the
Session's flushed objects and the statements since the event decide. A Session with one connection is never checked.

Session events cannot be used, because `record` may run inside one: ``before_commit`` has then fired already, and its
listeners cannot be changed.
"""

from __future__ import annotations

import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import psycopg

from outbox.errors import SettingsError
from outbox.postgres import drivers, session_connections

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

#: False unless the transaction has written, locked a row or advanced a sequence. It is cheaper than ``pg_locks``.
_HAS_ID: Final = "SELECT pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL"
#: A write locks its table in this mode until the transaction ends, or its savepoint is rolled back.
_HAS_WRITTEN: Final = """
    SELECT EXISTS (
        SELECT FROM pg_catalog.pg_locks JOIN pg_catalog.pg_class c ON c.oid = relation
        WHERE pid = pg_catalog.pg_backend_pid() AND mode = 'RowExclusiveLock'
            AND relkind IN ('r', 'p') AND relpersistence <> 't' {}
    )
"""
_HAS_ROWS: Final = _HAS_WRITTEN.format("")
_HAS_EVENTS: Final = _HAS_WRITTEN.format("AND relname IN ('outbox', 'outbox_delayed')")
#: Compatible servers that report an earlier version, such as Redshift, may have no savepoints.
_OLDEST_SERVER: Final = (9,)

#: Its values are weak too, because a cycle would keep a connection out of the pool.
_guards: weakref.WeakKeyDictionary[Connection, weakref.ref[_Guard]] = weakref.WeakKeyDictionary()


def flush_and_guard(session: Session, type: str, *, autocommit: bool) -> Connection:
    """Flush a Session that is about to record an event, have its commit checked, and return the event's connection.

    Raises:
        NoTransaction: See `drivers.connection_of`.
        SettingsError: The Session has already saved objects on another connection, or has neither a default database
            nor writes in exactly one.
    """
    connection = _default_or_only_writer(session, autocommit=autocommit)
    if session.twophase or not session.in_transaction() or not drivers.is_postgresql(connection):
        drivers.flush(session)
        return connection
    guard = session_connections.entries(session)
    if not isinstance(guard, _Guard):
        guard = _Guard(session, connection, type)
        session_connections.replace_entries(session, guard)
    drivers.flush(session)
    connection = guard.choose(session, connection)
    if other := guard.find_writer(suspected_only=True):
        raise guard.error(other)
    return connection


def _default_or_only_writer(session: Session, *, autocommit: bool) -> Connection:
    try:
        default: Connection = drivers.connection_of(session, "record", autocommit=autocommit)
    except SettingsError:
        drivers.flush(session)
        if writer := _only_writer(session, session_connections.open_connections(session)):
            return _joined(session, writer)
        raise
    return default


def _only_writer(session: Session, connections: set[Connection]) -> Connection | None:
    writers = written_connections(session, connections)
    if len(writers) == 1:
        return writers[0]
    return None


def written_connections(session: Session, connections: set[Connection]) -> list[Connection]:
    """Return those of a Session's connections on which PostgreSQL reports that it has written.

    A transaction that the Session has only joined, such as a test's, may have the writes of other Sessions.
    """
    entries = session_connections.entries(session)
    flushed = session_connections.flushed_engines(session)
    candidates = [
        each for each in connections if session_connections.ends_transaction(entries[each]) or each.engine in flushed
    ]
    return [each for each in candidates if _has_rows(each)]


def _joined(session: Session, connection: Connection) -> Connection:
    """Return one of the Session's connections, on which it has then begun any savepoint that is open."""
    return session.connection(bind_arguments={"bind": connection})


class _Guard(dict[Any, Any]):
    """Replaces `session_connections.entries`, so that it sees new connections and ends with the transaction."""

    def __init__(self, session: Session, connection: Connection, type: str) -> None:
        super().__init__(session_connections.entries(session))
        self._default = connection
        #: The connection of the events.
        self._connection = connection
        self._has_chosen = False
        self._type = type
        self._is_checked = False
        #: The connections on which SQLAlchemy is known to have written.
        self.suspected: set[Connection] = set()
        if others := self._others():
            self._listen(connection)
            for other in others:
                self._listen(other)
            engines = session_connections.flushed_engines(session)
            self.suspected.update(other for other in others if other.engine in engines)

    def __setitem__(self, bind: Any, entry: Any) -> None:
        super().__setitem__(bind, entry)
        if bind is entry[0]:  # it is also stored under its engine
            self._listen(self._connection)
            self._listen(bind)

    def _others(self) -> set[Connection]:
        return {entry[0] for entry in self.values() if entry[0] is not self._connection}

    def _listen(self, connection: Connection) -> None:
        if connection not in _guards:
            session_connections.listen(connection, "commit", _before_commit)
            session_connections.listen(connection, "after_cursor_execute", _after_execute)
        _guards[connection] = weakref.ref(self)

    def choose(self, session: Session, default: Connection) -> Connection:
        """Return the connection for an event. The transaction's first event decides whether to leave the default."""
        if not self._has_chosen:
            self._has_chosen = True
            self._connection = self._other_writer(session) or self._default
        if default is self._default and default is not self._connection:
            return _joined(session, self._connection)
        return default

    def _other_writer(self, session: Session) -> Connection | None:
        """Return the only connection that has written, unless that is the default one."""
        others = self._others()
        if not others or not _can_commit(self._default):
            return None
        if self._default.engine in session_connections.flushed_engines(session):  # saves asking the servers
            return None
        writer = _only_writer(session, others)
        if writer and _has_rows(self._default) is False:
            return writer
        return None

    def find_writer(self, *, suspected_only: bool = False) -> Connection | None:
        """Return a connection other than the event's whose transaction has written."""
        for other in self._others():
            is_suspected = other in self.suspected
            if suspected_only and not is_suspected:
                continue
            if _is_lent(other) and _is_lent(self._connection):  # both are the handler's transaction
                continue
            answer = _has_rows(other)
            if answer or (answer is None and is_suspected):
                return other
            self.suspected.discard(other)
        return None

    def before_commit(self, connection: Connection) -> None:
        if self._is_checked or not session_connections.ends_transaction(self[connection]):
            return
        self._is_checked = True
        try:
            other = self.find_writer()
            if other and self._has_events():
                raise self.error(other)
        except BaseException:
            self._roll_back()
            raise

    def _has_events(self) -> bool:
        """They may have been rolled back with a savepoint, or have committed in autocommit mode."""
        return _can_commit(self._connection) and _ask(self._connection, _HAS_EVENTS) is not False

    def _roll_back(self) -> None:
        """SQLAlchemy takes a failed commit to have ended the transaction, and would return it to the pool open."""
        for connection, _, is_committed_by_session, _ in set(self.values()):
            if is_committed_by_session:
                with suppress(Exception):  # a lost connection has no transaction
                    connection.connection.rollback()

    def error(self, other: Connection) -> SettingsError:
        return SettingsError(
            f"the event or job {self._type} would be recorded in database {self._connection.engine.url.database!r}, "
            f"but its Session has written to database {other.engine.url.database!r} on another connection, so either "
            "could commit without the other; flush, and pass the connection of the event's row to record or "
            "enqueue: session.connection(bind_arguments={'bind': your_engine})"
        )


def _guard_of(connection: Connection) -> _Guard | None:
    return _guards[connection]()


def _before_commit(connection: Connection) -> None:
    if guard := _guard_of(connection):
        guard.before_commit(connection)


def _after_execute(connection: Connection, cursor: Any, _sql: str, _values: Any, context: Any, _many: bool) -> None:
    guard = _guard_of(connection)
    if guard and context and context.is_crud:
        guard.suspected.add(connection)


def _is_lent(connection: Connection) -> bool:
    """Return whether the connection is a view of a handler's transaction."""
    return _is_open(connection) and hasattr(connection.connection.dbapi_connection, "loan")


def _is_open(connection: Connection) -> bool:
    return not (connection.closed or connection.invalidated)


def _can_commit(connection: Connection) -> bool:
    return _is_open(connection) and getattr(connection.connection.dbapi_connection, "autocommit", False) is not True


def _has_rows(connection: Connection) -> bool | None:
    """Return whether the open transaction has written to a table, or None if its server cannot tell."""
    if not _can_commit(connection):
        return False
    if not drivers.is_postgresql(connection) or _is_lent(connection):  # the ledger has written in a handler's
        return None
    if _is_standby(connection) or _ask(connection, _HAS_ID) is False:
        return False
    return _ask(connection, _HAS_ROWS)


def _is_standby(connection: Connection) -> bool:
    """Since version 14, a server reports this without a query."""
    driver: Any = connection.connection.driver_connection
    if hasattr(driver, "get_settings"):  # asyncpg
        return getattr(driver.get_settings(), "in_hot_standby", None) == "on"
    return hasattr(driver, "info") and driver.info.parameter_status("in_hot_standby") == "on"


def _ask(connection: Connection, query: str) -> bool | None:
    """Return the result of a query, or None if the server refuses it or the transaction has already failed."""
    from sqlalchemy.exc import DBAPIError

    if (connection.dialect.server_version_info or ()) < _OLDEST_SERVER:
        return None
    try:
        connection.exec_driver_sql("SAVEPOINT outbox_check")  # releasing it would cost a round trip
    except DBAPIError as error:
        if drivers.sqlstate(error) == psycopg.errors.InFailedSqlTransaction.sqlstate:
            return None
        raise  # the transaction has just failed, and its COMMIT could roll back without an error
    try:
        return bool(connection.exec_driver_sql(query).scalar())
    except DBAPIError as error:
        if error.connection_invalidated:
            raise
        connection.exec_driver_sql("ROLLBACK TO SAVEPOINT outbox_check")
        return None
