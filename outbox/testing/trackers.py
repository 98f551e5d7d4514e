"""Follow each kind of connection through commits, rollbacks and savepoints.

A tracker starts at the first write on its connection. A savepoint that it has not seen therefore precedes all of its
writes.
"""

from __future__ import annotations

import re
import sqlite3
import uuid
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, Protocol

import psycopg
import sqlalchemy
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.orm import Session

from outbox.envelope import Event
from outbox.postgres.drivers import sqlstate, unscoped
from outbox.store.table_events import count_rows
from outbox.testing.server import Server

State = Literal["open", "committed", "rolled back"]


@dataclass(eq=False)
class Write:
    """One call of `record`, or one new key of `first_time`."""

    events: tuple[Event, ...] = ()
    key: object = None
    tenant: int = 0  # the digest of the key's tenant
    state: State = "open"


class Tracker(Protocol):
    """Maintains the state of its writes. Constructors take the connection and an ExitStack for their cleanup."""

    def add(self, write: Write, session: Any) -> None:
        """Follow a write that is about to be made through `session`."""

    def refresh(self) -> None:
        """Bring the states up to date."""


def _mark(writes: Iterable[Write], state: State) -> None:
    for write in writes:
        write.state = state


class SQLAlchemyTracker:
    """Listens to the events of a Connection. `capture` reports those of Sessions."""

    def __init__(self, connection: sqlalchemy.Connection, cleanup: ExitStack) -> None:
        self._connection, self._cleanup = connection, cleanup
        self._writes: list[Write] = []  # in the current transaction
        self._savepoints: list[int] = []  # the number of writes before each
        self._committing: list[Write] = []  # the commit event precedes the COMMIT, which can still fail
        self._aborted = False  # PostgreSQL turns the COMMIT of an aborted transaction into a rollback
        self._sessions: set[Session] = set()
        self._session_writes: list[Write] = []  # since the last Session ended
        listeners: dict[str, Callable[..., None]] = {
            "begin": lambda *_: self._committing.clear(),
            "commit": self._commit,
            "commit_twophase": self._commit,
            "rollback": self._rollback,
            "rollback_twophase": self._rollback,
            "savepoint": lambda *_: self._savepoints.append(len(self._writes)),
            "release_savepoint": self._release,
            "rollback_savepoint": self._rollback_to,
        }
        for name, listener in listeners.items():
            self._listen(connection, name, listener)
        self._listen(connection.engine, "handle_error", self._error)

    def add(self, write: Write, session: Any) -> None:
        self._writes.append(write)
        self._session_writes.append(write)
        if on_failed_attempt := getattr(self._connection.connection, "on_failed_attempt", None):  # a handler's view
            on_failed_attempt(partial(_mark, [write], "rolled back"))
        if session is not self._connection:
            self._sessions.add(unscoped(session))

    def refresh(self) -> None:
        pass

    def _listen(self, target: Any, name: str, listener: Callable[..., None]) -> None:
        sqlalchemy.event.listen(target, name, listener)
        self._cleanup.callback(sqlalchemy.event.remove, target, name, listener)

    def _commit(self, *_: object) -> None:
        _mark(self._writes, "rolled back" if self._aborted else "committed")
        self._committing = self._writes
        self._reset()

    def _rollback(self, *_: object) -> None:
        _mark(self._writes, "rolled back")
        self._reset()

    def _reset(self) -> None:
        self._writes, self._savepoints, self._session_writes, self._aborted = [], [], [], False

    def _release(self, *_: object) -> None:
        del self._savepoints[-1:]

    def _rollback_to(self, *_: object) -> None:
        start = self._savepoints.pop() if self._savepoints else 0
        _mark(self._writes[start:], "rolled back")
        del self._writes[start:]
        self._aborted = False

    def _error(self, context: ExceptionContext) -> None:
        if context.connection is not self._connection:
            return
        if context.statement is None:
            _mark(self._committing, "rolled back")
        elif sqlstate(context.original_exception):
            self._aborted = True

    def _is_joined(self, session: Session) -> bool:
        return session in self._sessions or getattr(session, "bind", None) is self._connection

    def session_committed(self, session: Session) -> None:
        """Count the commit of a Session inside an outer transaction, such as a test's."""
        if not self._is_joined(session) or session.in_nested_transaction() or self._aborted:
            return
        _mark((write for write in self._session_writes if write.state == "open"), "committed")

    def session_ended(self, session: Session) -> None:
        if self._is_joined(session):
            self._session_writes = []


class DjangoTracker:
    """Uses ``on_commit`` callbacks, which Django discards when it rolls back their transaction or savepoint."""

    def __init__(self, connection: Any, _cleanup: ExitStack) -> None:
        self._connection = connection
        #: Each write's callback, and the savepoints through that of the application's outermost block, if there is one.
        self._callbacks: dict[Write, tuple[Callable[[], None], list[str | None]]] = {}
        self._committed: set[Write] = set()

    def add(self, write: Write, session: Any) -> None:
        def committed() -> None:
            self._committed.add(write)

        connection = self._connection
        depth = django_test_depth(connection)
        connection.on_commit(committed)
        if not depth:  # run first, because an exception in a callback cancels the later ones
            connection.run_on_commit.insert(0, connection.run_on_commit.pop())
        is_in_own_block = len(connection.savepoint_ids) >= depth
        self._callbacks[write] = committed, connection.savepoint_ids[:depth] if is_in_own_block else []

    def refresh(self) -> None:
        connection = self._connection
        depth = django_test_depth(connection)
        waiting = {entry[1] for entry in connection.run_on_commit}
        for write, (callback, savepoints) in self._callbacks.items():
            if write in self._committed:
                write.state = "committed"
            elif callback not in waiting or (None in savepoints[-1:] and connection.needs_rollback):
                write.state = "rolled back"
            elif depth and (not savepoints or connection.savepoint_ids[:depth] != savepoints):
                write.state = "committed"  # a TestCase never commits, so the callback will not run


def django_test_depth(connection: Any) -> int:
    """Return the number of atomic blocks that belong to a TestCase. Django has no public way to identify them."""
    return sum(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


_TRANSACTION_CONTROL = re.compile(
    r"""(?:\s|--.*\n|/\*.*?\*/)* (COMMIT|END|ROLLBACK|SAVEPOINT|RELEASE)\b
        (?:\s+TRANSACTION\b)? (\s+TO\b)? (?:\s+SAVEPOINT\b)? \s* ["'`\[]? ([^"'`\];]*)""",
    re.IGNORECASE | re.VERBOSE,
)


class SQLiteTracker:
    """Reads the statement trace of a sqlite3 connection. It replaces the connection's own trace callback."""

    def __init__(self, connection: sqlite3.Connection, cleanup: ExitStack) -> None:
        self._connection = connection
        self._writes: list[Write] = []  # in the current transaction
        self._savepoints: list[tuple[str, int]] = []  # the name of each, and the number of writes before it
        self._last_verb = ""  # the trace precedes the statement, which can still fail
        connection.set_trace_callback(self._trace)
        cleanup.callback(self._stop)

    def add(self, write: Write, session: Any) -> None:
        if not self._connection.in_transaction:
            self._connection.execute("BEGIN")  # as sqlite3 does before an INSERT
        self._writes.append(write)

    def refresh(self) -> None:
        try:
            if self._connection.in_transaction:
                return
            is_committed = self._last_verb in ("COMMIT", "END", "RELEASE")  # releasing an outermost savepoint commits
        except sqlite3.ProgrammingError:  # closed
            is_committed = self._last_verb in ("COMMIT", "END")
        _mark(self._writes, "committed" if is_committed else "rolled back")
        self._writes, self._savepoints = [], []

    def _trace(self, statement: str) -> None:
        self.refresh()
        found = _TRANSACTION_CONTROL.match(statement)
        verb, name = (found[1].upper(), found[3].strip().lower()) if found else ("", "")
        self._last_verb = verb
        index = max((n for n, (known, _) in enumerate(self._savepoints) if known == name), default=-1)
        if verb == "SAVEPOINT":
            self._savepoints.append((name, len(self._writes)))
        elif verb == "RELEASE":
            del self._savepoints[max(index, 0) :]
        elif verb == "ROLLBACK" and found and found[2]:
            start = self._savepoints[index][1] if index >= 0 else 0
            _mark(self._writes[start:], "rolled back")
            del self._writes[start:], self._savepoints[index + 1 :]

    def _stop(self) -> None:
        with suppress(sqlite3.ProgrammingError):  # closed, or owned by another thread
            self._connection.set_trace_callback(None)


class ServerTracker:
    """Looks up the events in the outbox, for drivers that do not report their commits."""

    def __init__(self, database_url: str, cleanup: ExitStack) -> None:
        self._server = cleanup.enter_context(closing(Server(database_url)))
        self._writes: list[Write] = []
        self._earlier: dict[uuid.UUID, int] = {}  # the rows that had each ID before its first write

    def add(self, write: Write, session: Any) -> None:
        # A call inserts all of its events or none, so the first one represents it.
        if (first := write.events[0].id) not in self._earlier:
            self._earlier[first] = self._server.read(partial(count_rows, ids=[first]))[first]
        self._writes.append(write)

    def refresh(self) -> None:
        if all(write.state == "committed" for write in self._writes):
            return
        try:
            rows = self._server.read(partial(count_rows, ids=list(self._earlier)))
        except psycopg.OperationalError:  # the test has dropped the database or stopped the server
            return
        rows.subtract(self._earlier)
        rows.subtract(Counter(write.events[0].id for write in self._writes if write.state == "committed"))
        for write in reversed(self._writes):  # of several attempts with one ID, the last is the one that committed
            if write.state == "open" and rows[write.events[0].id] > 0:
                rows[write.events[0].id] -= 1
                write.state = "committed"
