"""Find the events that recorded tables' triggers insert. No Python code sees them, so they are read from the outbox.

Committed rows are read with `capture`'s URL, or on Django's connection. A transaction that the test will roll back is
visible only to its own connection, so it is read there. The reads use the driver's connection, and therefore do not
count in a test's assertions about queries.
"""

from __future__ import annotations

import sys
import threading
import uuid
import warnings
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.event import listen, remove
from sqlalchemy.orm import Session

from outbox.envelope import Event
from outbox.postgres import connections, drivers
from outbox.store.table_events import Row, database_name, outboxes, rows_after
from outbox.testing.trackers import SQLAlchemyTracker, Write, django_test_depth

_IN_FAILED_TRANSACTION = "25P02"


class _Start:
    """The position of each outbox of one database at the start of the block."""

    def __init__(self, connection: Any) -> None:
        self._positions = {outbox.schema: outbox.last_position for outbox in outboxes(connection)}

    def rows_since(self, connection: Any) -> list[Row]:
        rows = []
        for outbox in outboxes(connection):
            if not outbox.has_recorded_tables:
                continue
            after = self._positions.get(outbox.schema, 0)
            if after is None or outbox.last_position is None:
                warnings.warn(
                    f"capture omits the events of recorded tables in schema {outbox.schema!r}; grant the test's role "
                    "SELECT on outbox and outbox_position_seq",
                    RuntimeWarning,
                    stacklevel=1,
                )
                continue
            rows += rows_after(connection, outbox.schema, after)
        return rows


class TableEvents:
    """The events that recorded tables have committed since the start of a `capture` block."""

    def __init__(self, database_url: str | None, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._lock = threading.RLock()
        self._thread = threading.current_thread()
        self._is_frozen = False
        self._positions: dict[uuid.UUID, int] = {}  # also of the events of `record`
        self._committed: dict[uuid.UUID, Event] = {}
        self._server: tuple[Any, _Start] | None = None
        self._database = ""
        self._trackers: dict[Connection, SQLAlchemyTracker] = {}
        self._in_sqlalchemy_test: dict[uuid.UUID, Write] = {}
        self._django_starts: dict[tuple[str, str], _Start] = {}  # by alias and database
        self._in_django_test: dict[Any, list[Row]] = {}  # by connection
        if database_url and not database_url.startswith("sqlite"):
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
        if self._server:
            connection, start = self._server
            self._keep_committed(start.rows_since(connection))
        for django in self._in_django_test:
            with _unless_aborted():
                self._read_django(django)

    def _keep_committed(self, rows: list[Row]) -> list[Row]:
        """Keep the committed events, which retention may delete, and return the rows of the open transaction."""
        for row in rows:
            self._positions[row.id] = row.position
            if row.event and not row.is_own:
                self._committed[row.id] = row.event
        return [row for row in rows if row.is_own]

    def _watch_server(self, database_url: str) -> None:
        connection = self._cleanup.enter_context(connections.connect(database_url, "outbox capture", autocommit=True))
        self._server = connection, _Start(connection)
        self._database = database_name(connection)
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
        assert self._server is not None
        _, start = self._server
        rows = []
        with _unless_aborted():  # without the lock, because an async driver suspends here
            if database_name(connection.connection) == self._database:
                rows = start.rows_since(connection.connection)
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
        if connection.vendor != "postgresql" or not _is_open(connection):
            return
        with self._lock, _unless_aborted():
            if _database_of(connection) not in self._django_starts:
                self._django_starts[_database_of(connection)] = _Start(connection.connection)
            if threading.current_thread() is self._thread:
                self._in_django_test.setdefault(connection, [])

    def _read_django(self, django: Any) -> None:
        start = self._django_starts.get(_database_of(django))
        if start is None or not _is_open(django):
            return
        own_rows = self._keep_committed(start.rows_since(django.connection))
        depth = django_test_depth(django)
        # While a block of the application is open, its rows cannot be told from those of the blocks that have ended.
        if depth and depth == len(django.atomic_blocks) and not django.needs_rollback:
            self._in_django_test[django] = own_rows


def _is_open(django: Any) -> bool:
    return django.connection is not None and not django.connection.closed


def _database_of(django: Any) -> tuple[str, str]:
    """Include the name, which Django's test runner changes."""
    return django.alias, django.settings_dict["NAME"]


@contextmanager
def _unless_aborted() -> Iterator[None]:
    """Skip the reads if the application's transaction has failed."""
    try:
        yield
    except Exception as error:
        if drivers.sqlstate(error) != _IN_FAILED_TRANSACTION:
            raise
