"""Observe a handler's writes on SQLAlchemy connections other than the event's, and warn when it commits one.

A context variable attributes statements to the handler. It follows the handler into tasks and ``asyncio.to_thread``,
and excludes the application's other threads. Writes are recognized by their text, because a query on the application's
connection could abort its transaction. A function that writes when called by SELECT is therefore not noticed.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine, Pool
from sqlalchemy.event.registry import _EventKey
from sqlalchemy.orm import Session

from consumer.ledger.session import database_identity
from consumer.processing.failures.errors import brief
from outbox.loggers import Logger
from outbox.postgres.connections import read_separately

_log = Logger("consumer.process")

_WRITE = re.compile(
    r"(?>(?:\s|--[^\n]*\n|/\*.*?\*/)*)"
    r"(?:insert|update|delete|merge|truncate|call"
    r"|with\b.*?[()]\s*(?:insert\s+into|update\s+\S+(?:\s+\S+){0,2}?\s+set|delete\s+from|merge\s+into))\b",
    re.IGNORECASE | re.DOTALL,
)

_current: ContextVar[OtherConnections | None] = ContextVar("other_connections", default=None)
#: Handlers that have been reported, by name and event type.
_reported: set[tuple[str, str]] = set()
#: Whether two pools lead to the same database. URLs cannot be the keys, because connect_args override them.
_same_database: WeakKeyDictionary[Pool, WeakKeyDictionary[Pool, bool]] = WeakKeyDictionary()


class OtherConnections:
    """The context of one handler call.

    Args:
        own: The consumer's engine.
        is_expected: Whether a connection is the event's, or was opened apart from it on purpose.
        joined: The consumer has a ``database``.

    Attributes:
        uncommitted: The other connections on which the handler has written in a transaction that is still open.
    """

    def __init__(
        self,
        function: Callable[..., object],
        event_type: str,
        own: Engine,
        is_expected: Callable[[Connection], bool],
        *,
        joined: bool = False,
    ) -> None:
        self._function = function
        self._event_type = event_type
        self._own = own
        self._is_expected = is_expected
        self._joined = joined
        self.uncommitted: set[Connection] = set()
        self._is_running = False

    def __enter__(self) -> None:
        self._is_running = True
        self._token = _current.set(self)

    def __exit__(self, *_: object) -> None:
        self._is_running = False  # tasks that the handler started keep a copy of the context
        _current.reset(self._token)

    def _executing(self, connection: Connection, statement: str) -> None:
        if self._is_expected(connection) or connection in self.uncommitted or not _WRITE.match(statement):
            return
        if getattr(connection.connection.dbapi_connection, "autocommit", False) is True:
            self._committing(connection)
            return
        self.uncommitted.add(connection)
        # On the instance: listeners on the Engine class would slow every statement in the process.
        # Not event.listen(): in SQLAlchemy 2.0.30 it rejects the connections of `engine.execution_options(...)`.
        if not (on_commit := _EventKey(connection, "commit", _on_commit, connection)).contains():
            on_commit.listen()
            _EventKey(connection, "rollback", _on_rollback, connection).listen()

    def _committing(self, connection: Connection) -> None:
        if self._handler in _reported or not _is_same_database(connection.engine, self._own):
            return
        fix = (
            "Use the engine behind Consumer(database=…), not a new engine or Flask app, and connect in the handler"
            if self._joined
            else "Pass the application's engine, sessionmaker or Flask-SQLAlchemy's db as Consumer(database=…)"
        )
        self.report(fix)

    @property
    def _handler(self) -> tuple[str, str]:
        return function_name(self._function), self._event_type

    def report(self, fix: str) -> None:
        if self._handler in _reported:
            return
        _reported.add(self._handler)
        _log.warning(
            "handler %s of %r committed to the consumer's database on another connection. That write is outside the "
            "event's transaction, so a retry repeats it. %s",
            *self._handler, fix, extra={"action": "separate_commit"},
        )  # fmt: skip


def is_in_handler() -> bool:
    """Return whether the calling code runs in a handler that has a transaction."""
    call = _current.get()
    return call is not None and call._is_running


def report_separate_commit(fix: str) -> None:
    """Warn, once per handler, that the calling code commits apart from the event."""
    if call := _current.get():
        call.report(fix)


def on_execute(connection: Connection, statement: str) -> None:
    if (call := _current.get()) and call._is_running:
        call._executing(connection, statement)


def _on_commit(connection: Connection) -> None:
    if (call := _current.get()) and call._is_running and connection in call.uncommitted:
        call.uncommitted.discard(connection)
        call._committing(connection)


def _on_rollback(connection: Connection) -> None:
    if call := _current.get():
        call.uncommitted.discard(connection)


def function_name(function: Any) -> str:
    function = getattr(function, "func", function)  # a partial
    named = function if hasattr(function, "__qualname__") else type(function)
    return f"{named.__module__}.{named.__qualname__}"


def _is_same_database(theirs: Engine, ours: Engine) -> bool:
    """Compare the servers' identities, once per pair of engines, since host names and poolers may differ."""
    if not theirs.dialect.name == ours.dialect.name == "postgresql":
        return False
    known = _same_database.setdefault(ours.pool, WeakKeyDictionary())
    if theirs.pool not in known:
        try:
            known[theirs.pool] = read_separately(theirs, database_identity) == read_separately(ours, database_identity)
        except Exception as error:  # any driver's; a diagnostic must not fail the handler
            _log.debug("cannot identify the database %r: %s", theirs.url.database, brief(error))
            known[theirs.pool] = False
    return known[theirs.pool]


def has_unflushed_work(session: Session) -> bool:
    if session.new:
        return True
    if not session.identity_map:  # as after close(). The other collections are slow to build
        return False
    return bool(session.deleted or any(map(session.is_modified, session.dirty)))
