"""Find the events that recorded tables' triggers insert. No Python code sees them, so they are read from the outbox.

Committed rows are read with `capture`'s URL, or on Django's connection. A transaction that the test will roll back is
visible only to its own connection, so it is read there. The reads use the driver's connection, and therefore do not
count in a test's assertions about queries.

Invariant: a read does not disturb the test. It waits for none of the test's locks, leaves no transaction open, and is
skipped if the test has made it impossible. The result then keeps the events of the earlier reads.
"""

from __future__ import annotations

import sys
import threading
import uuid
import warnings
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, TypeVar

import psycopg
from psycopg.pq import TransactionStatus
from sqlalchemy import Connection
from sqlalchemy.event import listen, remove
from sqlalchemy.orm import Session

from outbox.envelope import Event
from outbox.errors import SettingsError
from outbox.postgres import drivers
from outbox.store.table_events import Moment, Row, is_locked, now, outboxes, rows_since
from outbox.testing.server import Server
from outbox.testing.trackers import SQLAlchemyTracker, Write, django_test_depth

_T = TypeVar("_T")
#: The start of a database that the test creates within the block.
_BEGINNING = Moment(database="", microseconds=0)


class TableEvents:
    """The events that recorded tables have committed since the start of a `capture` block."""

    def __init__(self, database_url: str | None, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._lock = threading.RLock()
        self._thread = threading.current_thread()
        self._is_frozen = False
        self._positions: dict[uuid.UUID, int] = {}  # also of the events of `record`
        self._committed: dict[uuid.UUID, Event] = {}
        self._server: Server | None = None
        self._server_start = _BEGINNING
        self._trackers: dict[Connection, SQLAlchemyTracker] = {}
        self._in_sqlalchemy_test: dict[uuid.UUID, Write] = {}
        self._django_starts: dict[tuple[str, str], Moment] = {}  # by alias and database
        self._in_django_test: dict[Any, list[Row]] = {}  # by connection
        if database_url:
            self._watch_server(database_url)
        if "django.db" in sys.modules:
            self._watch_django()

    def merged_with(self, recorded: list[Event]) -> list[Event]:
        """Return the events of `record` in their order, with those of recorded tables placed among them."""
        with self._lock:
            self._refresh()
            events = self._events()
            for event in recorded:
                events.pop(event.id, None)  # `record` can use a recorded table's topic and type
            waiting = deque(sorted(events.values(), key=lambda event: self._positions[event.id]))
            merged = []
            for event in recorded:
                while waiting and self._positions[waiting[0].id] < self._positions.get(event.id, 0):
                    merged.append(waiting.popleft())
                merged.append(event)
            return [*merged, *waiting]

    def freeze(self) -> None:
        """Read for the last time."""
        with self._lock:
            self._refresh()
            self._is_frozen = True

    def _events(self) -> dict[uuid.UUID, Event]:
        events = dict(self._committed)
        for event_id, write in self._in_sqlalchemy_test.items():
            if write.state == "committed":
                events[event_id] = write.events[0]
        for rows in self._in_django_test.values():
            events.update((row.id, row.event) for row in rows if row.event)
        return events

    def _refresh(self) -> None:
        if self._is_frozen:
            return
        self._keep_committed(self._ask_server(partial(_read_rows, self._server_start)) or [])
        for django in self._in_django_test:
            self._read_django(django)

    def _keep_committed(self, rows: list[Row]) -> list[Row]:
        """Keep the committed events, which retention may delete, and return the rows of the open transaction."""
        for row in rows:
            self._positions[row.id] = row.position
            if row.event and not row.is_own:
                self._committed[row.id] = row.event
        return [row for row in rows if row.is_own]

    def _ask_server(self, query: Callable[[Any], _T]) -> _T | None:
        """Return None if the URL leads to no PostgreSQL database, which is no fault without recorded tables."""
        if self._server is None:
            return None
        try:
            return self._server.read(query)
        except (psycopg.OperationalError, SettingsError):
            return None

    def _watch_server(self, database_url: str) -> None:
        self._server = self._cleanup.enter_context(closing(Server(database_url)))
        self._server_start = self._ask_server(now) or _BEGINNING
        listen(Session, "after_commit", self._after_commit)
        self._cleanup.callback(remove, Session, "after_commit", self._after_commit)

    def _after_commit(self, session: Session) -> None:
        """Count a Session's commit inside an outer transaction, until that is rolled back."""
        connection = getattr(session, "bind", None)
        if not (isinstance(connection, Connection) and drivers.is_postgresql(connection)):
            return
        # An active Session is the consumer's, which fires this hook itself after a real COMMIT.
        if session.is_active or session.in_nested_transaction() or not connection.in_transaction():
            return
        rows = _read_sqlalchemy(self._server_start, connection)  # without the lock, because an async driver suspends
        with self._lock:
            for row in self._keep_committed(rows):
                if row.event and row.id not in self._in_sqlalchemy_test:
                    self._follow(connection, row.event)

    def _follow(self, connection: Connection, event: Event) -> None:
        if connection not in self._trackers:
            self._trackers[connection] = SQLAlchemyTracker(connection, self._cleanup)
        write = Write(events=(event,), state="committed")
        self._trackers[connection].add(write, connection)
        self._in_sqlalchemy_test[event.id] = write

    def _watch_django(self) -> None:
        """Use only connections that the test opens, because it may be forbidden to use a database."""
        from django import db
        from django.apps import apps
        from django.db.backends.signals import connection_created

        connection_created.connect(self._add_django)
        self._cleanup.callback(connection_created.disconnect, self._add_django)
        if apps.ready:
            for django in db.connections.all(initialized_only=True):
                self._add_django(django)

    def _add_django(self, connection: Any, **_: object) -> None:
        if connection.vendor != "postgresql":
            return
        with self._lock:
            if _database_of(connection) not in self._django_starts and (start := _ask_django(connection, now)):
                self._django_starts[_database_of(connection)] = start
            if threading.current_thread() is self._thread:
                self._in_django_test.setdefault(connection, [])

    def _read_django(self, django: Any) -> None:
        start = self._django_starts.get(_database_of(django))
        if start is None:
            return
        rows = _ask_django(django, partial(_read_rows, start))
        if rows is None:
            return
        own_rows = self._keep_committed(rows)
        depth = django_test_depth(django)
        # While a block of the application is open, its rows cannot be told from those of the blocks that have ended.
        if depth and depth == len(django.atomic_blocks) and not django.needs_rollback:
            self._in_django_test[django] = own_rows


def _read_rows(start: Moment, connection: Any) -> list[Row]:
    """Return the rows since `start` of each outbox that has recorded tables."""
    rows = []
    for outbox in outboxes(connection):
        if not outbox.has_recorded_tables:
            continue
        if not outbox.is_readable:
            warnings.warn(
                f"capture omits the events of recorded tables in schema {outbox.schema!r}; grant the test's role "
                "SELECT on outbox",
                RuntimeWarning,
                stacklevel=1,
            )
        elif not is_locked(connection, outbox.oid):
            rows += rows_since(connection, outbox.schema, start)
    return rows


def _read_sqlalchemy(start: Moment, connection: Connection) -> list[Row]:
    """Read in the test's transaction, unless that has failed, has lost its session or is in another database."""
    if connection.invalidated:
        return []
    driver = connection.connection
    try:
        if now(driver).database != start.database:
            return []
        return _read_rows(start, driver)
    except connection.dialect.loaded_dbapi.Error as error:
        has_failed = drivers.sqlstate(error) == psycopg.errors.InFailedSqlTransaction.sqlstate
        if has_failed or connection.dialect.is_disconnect(error, driver, None):
            return []
        raise


def _ask_django(django: Any, query: Callable[[Any], _T]) -> _T | None:
    """Call `query` with Django's driver connection. Return None if that is closed, busy or in a failed transaction."""
    driver = django.connection
    if driver is None or driver.closed:
        return None
    status = driver.info.transaction_status
    if status not in (TransactionStatus.IDLE, TransactionStatus.INTRANS):
        return None
    begins_transaction = status == TransactionStatus.IDLE and not driver.autocommit
    if begins_transaction and not _belongs_to_this_thread(django):  # the rollback could undo its owner's next write
        return None
    try:
        return query(driver)
    except django.Database.Error:
        if driver.closed:
            return None
        raise
    finally:
        if begins_transaction and not driver.closed:
            driver.rollback()


def _belongs_to_this_thread(django: Any) -> bool:
    from django.db import DatabaseError

    try:
        django.validate_thread_sharing()
    except DatabaseError:
        return False
    return True


def _database_of(django: Any) -> tuple[str, str]:
    """Include the name, which Django's test runner changes."""
    return django.alias, django.settings_dict["NAME"]
