"""Hold the calls of ``delay`` in a Flask request, until it is known whether the request writes.

A held call is in memory only, and has one of three ends:

* Its Session commits: the call is recorded in that transaction, unless that is read-only or has failed.
* A transaction of its Session has written, and ends without a commit: the call is dropped. Unless a rollback has
  ended it, `dropped_calls` fails the request.
* The view or the request ends, and neither has happened: the call is committed alone.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransaction

from consumer.handlers import dropped_calls
from outbox.postgres import drivers
from outbox.postgres.discarded import FIRST_ERROR_STATUS, flask_in_request, has_unflushed_changes, writes_of
from outbox.postgres.session_connections import flushed_engines, listen, open_connections
from outbox.postgres.sqlalchemy_endings import before_close

if TYPE_CHECKING:
    from flask import Response

#: The attribute of ``flask.g`` with the Sessions that have held a call.
_SESSIONS = "_consumer_sessions_with_calls"
_READS = "SELECT", "SET", "SHOW"
_IS_READ_ONLY = "SELECT pg_catalog.current_setting('transaction_read_only') = 'on'"

_by_session: WeakKeyDictionary[Session, _HeldCalls] = WeakKeyDictionary()


class _Call(NamedTuple):
    """A call, and the context in which it was made, which has its tenant and its trace."""

    join: Callable[[Session], None]
    commit_alone: Callable[[], None]
    context: Context
    origin: dropped_calls.RequestCall


def hold(
    session: Session,
    task: str,
    join: Callable[[Session], None],
    commit_alone: Callable[[], None],
    *,
    may_have_written: bool,
) -> None:
    """Call at most one of the two functions, by the end of the current request.

    Args:
        may_have_written: The Session's transaction has written or locked a row.
    """
    flask = flask_in_request()
    # A request may share an application context that outlives it, and that context's teardown functions may commit.
    flask.request_tearing_down.connect(_end_request, weak=False)
    flask.appcontext_tearing_down.connect(_end_request, weak=False)
    flask.g.setdefault(_SESSIONS, set()).add(session)
    if session not in _by_session:
        _by_session[session] = _HeldCalls(session)
    held = _by_session[session]
    if not held.calls:
        flask.after_this_request(partial(_end_view, session))
    held.calls.append(_Call(join, commit_alone, copy_context(), dropped_calls.new_call(task)))
    if may_have_written:
        held.suspected.update(open_connections(session))


def join_transaction(session: Session) -> None:
    """Record the Session's held calls in its transaction, unless a savepoint could undo them."""
    held = _by_session.get(session)
    if held is None or not held.calls or session.in_nested_transaction():
        return
    calls = list(held.calls)
    held.calls.clear()
    for call in calls:
        dropped_calls.follow(session, call.origin)
    drivers.flush(session)  # its listeners must not run in a call's context
    for call in calls:
        call.context.run(call.join, session)


def _end_view(session: Session, response: Response) -> Response:
    """Decide before the application's ``after_request`` functions, whose writes have nothing to do with the calls."""
    if response.is_streamed and response.status_code < FIRST_ERROR_STATUS:  # its body may yet write
        return response
    _by_session[session].commit_unless_written(session)
    return response


def _end_request(_app: object, **_: object) -> None:
    from flask import g

    for session in list(g.get(_SESSIONS, ())):
        _by_session[session].commit_unless_written(session)


def _can_record(session: Session) -> bool:
    connection = drivers.connection_of(session, "delay", autocommit=True)
    if drivers.has_failed(connection):
        return False
    return not (drivers.is_postgresql(connection) and connection.exec_driver_sql(_IS_READ_ONLY).scalar())


class _HeldCalls:
    """The calls of one Session, and the listeners that follow its transactions. It does not refer to the Session."""

    def __init__(self, session: Session) -> None:
        self.calls: deque[_Call] = deque()
        self._has_written = False
        self._is_closing = False
        #: The connections that have executed more than `_READS`. They count as written if the server cannot tell.
        self.suspected: WeakSet[Connection] = WeakSet()
        event.listen(session, "before_commit", self._before_commit)
        event.listen(session, "after_transaction_create", self._on_transaction_create)
        event.listen(session, "after_transaction_end", self._on_transaction_end)
        event.listen(session, "after_begin", lambda _session, _transaction, connection: self._follow(connection))
        event.listen(session, "after_rollback", self._note_changes)
        before_close(session)[__name__] = self._before_close
        flushed = flushed_engines(session)
        for connection in open_connections(session):
            self._follow(connection)
            if connection.engine in flushed:
                self.suspected.add(connection)

    def commit_unless_written(self, session: Session) -> None:
        """If the Session has written, the calls keep waiting, because a teardown function may still commit it."""
        self._note_all(session)
        while self.calls and not self._has_written:
            call = self.calls.popleft()
            call.context.run(call.commit_alone)

    def _before_commit(self, session: Session) -> None:
        """A transaction that has only read may be unable to take the calls, which then keep waiting."""
        self._note_changes(session)
        if self.calls and not self._has_written and not _can_record(session):
            self._note_all(session)
            if not self._has_written:
                return
        join_transaction(session)

    def _before_close(self, session: Session) -> None:
        self._is_closing = session.in_transaction()
        self._note_changes(session)

    def _follow(self, connection: Connection) -> None:
        listen(connection, "before_cursor_execute", self._on_statement)
        listen(connection, "rollback", self._note_writes)

    def _on_statement(self, connection: Connection, _cursor: object, statement: str, *_: Any) -> None:
        if not statement.lstrip().upper().startswith(_READS):
            self.suspected.add(connection)

    def _on_transaction_create(self, session: Session, transaction: SessionTransaction) -> None:
        """The failure of a savepoint or a flush would leave no trace on the server."""
        if transaction.nested or (transaction.parent and has_unflushed_changes(session)):
            self._has_written = True

    def _on_transaction_end(self, _session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent:
            return
        if self._has_written and self._is_closing:
            for call in self.calls:
                call.origin.note_dropped()
        if self._has_written:
            self.calls.clear()
        self._has_written = False
        self._is_closing = False
        self.suspected.clear()

    def _note_all(self, session: Session) -> None:
        self._note_changes(session)
        for connection in open_connections(session):
            self._note_writes(connection)

    def _note_changes(self, session: Session) -> None:
        if self.calls and has_unflushed_changes(session):
            self._has_written = True

    def _note_writes(self, connection: Connection) -> None:
        if self._has_written or not self.calls:
            return
        self._has_written = connection in self.suspected
        if drivers.is_postgresql(connection):
            with suppress(SQLAlchemyError):  # the transaction has failed, and has released the locks that would tell
                self._has_written = any(writes_of(connection))
