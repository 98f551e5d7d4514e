"""`capture` and its result."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, overload

from sqlalchemy import Connection
from sqlalchemy.event import listen, remove
from sqlalchemy.orm import Session, SessionTransaction

from outbox.envelope import Event
from outbox.envelope.context import with_context
from outbox.errors import SettingsError
from outbox.postgres import drivers
from outbox.testing.table_events import TableEvents
from outbox.testing.trackers import (
    DjangoTracker,
    ServerTracker,
    SQLAlchemyTracker,
    SQLiteTracker,
    State,
    Tracker,
    Write,
)


@contextmanager
def capture(database_url: str | None = None) -> Iterator[CapturedEvents]:
    """Collect the events and jobs that any thread records and commits within the block.

    On PostgreSQL, events are also inserted as usual. On SQLite, the block replaces the outbox and the keys of
    `consumer.first_time`, so no tables are needed.

    A Session's commit, or the end of Django's outermost ``atomic`` block, counts as a commit even inside a transaction
    that the test rolls back afterwards, as ``TestCase`` does.

    Args:
        database_url: The database from which to read the events of recorded tables, and the commits of bare
            psycopg 3, psycopg2 and asyncpg connections. Django needs no URL.
    """
    with ExitStack() as cleanup:
        interceptor = Capture(database_url, cleanup, TableEvents(database_url, cleanup))
        drivers.interceptors.append(interceptor)
        cleanup.callback(drivers.interceptors.remove, interceptor)
        try:
            yield CapturedEvents(interceptor)
        finally:
            interceptor.freeze()


class CapturedEvents(Sequence[Event]):
    """The events committed so far, in recording order. It compares equal to a list of the same events.

    An event that was recorded with a context appears as a copy, whose headers include that context.
    """

    def __init__(self, source: Capture) -> None:
        self._source = source

    @overload
    def __getitem__(self, index: int) -> Event: ...

    @overload
    def __getitem__(self, index: slice) -> list[Event]: ...

    def __getitem__(self, index: int | slice) -> Event | list[Event]:
        return self._source.result()[index]

    def __iter__(self) -> Iterator[Event]:
        return iter(self._source.result())

    def __len__(self) -> int:
        return len(self._source.result())

    def __eq__(self, other: object) -> bool:
        return list(self) == list(other) if isinstance(other, list | tuple | CapturedEvents) else NotImplemented

    def __repr__(self) -> str:
        return repr(list(self))


class Capture:
    """Follows events until their transactions end. It is the `drivers.Interceptor` of a `capture` block."""

    def __init__(self, database_url: str | None, cleanup: ExitStack, tables: TableEvents | None = None) -> None:
        self._database_url = database_url
        self._cleanup = cleanup
        self._tables = tables
        self._lock = threading.RLock()
        self._writes: list[Write] = []
        self._trackers: dict[object, Tracker] = {}  # by connection, or by URL
        # On the class, because a mapper hook records on the Connection without naming its Session.
        for name, listener in ("after_commit", self._after_commit), ("after_transaction_end", self._after_end):
            listen(Session, name, listener)
            cleanup.callback(remove, Session, name, listener)

    def record(self, session: Any, connection: Any, events: Sequence[Event], rows: object) -> bool:
        if self._is_unsupported(connection):
            return False
        self._track(session, connection, Write(events=tuple(map(with_context, events))))
        return True

    def claim(self, session: Any, connection: Any, key: object, tenant: int) -> tuple[bool, int] | None:
        if self._is_unsupported(connection):
            return None
        with self._lock:
            self._refresh()
            for write in self._writes:
                if write.key == key and write.state != "rolled back":
                    return False, write.tenant
            self._track(session, connection, Write(key=key, tenant=tenant))
            return True, tenant

    def events(self, state: State) -> list[Event]:
        with self._lock:
            self._refresh()
            return [event for write in self._writes if write.state == state for event in write.events]

    def result(self) -> list[Event]:
        """Return the committed events, including those of recorded tables."""
        recorded = self.events("committed")
        if self._tables is None:
            return recorded
        return self._tables.merged_with(recorded)

    def has_open_writes(self) -> bool:
        with self._lock:
            self._refresh()
            return any(write.state == "open" for write in self._writes)

    def freeze(self) -> None:
        """Stop following transactions, so that later commits and rollbacks do not change the result."""
        with self._lock:
            self._refresh()
            self._trackers.clear()
        if self._tables is not None:
            self._tables.freeze()

    def _after_commit(self, session: Session) -> None:
        for tracker in self._sqlalchemy_trackers():
            tracker.session_committed(session)

    def _after_end(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            for tracker in self._sqlalchemy_trackers():
                tracker.session_ended(session)

    def _sqlalchemy_trackers(self) -> list[SQLAlchemyTracker]:
        with self._lock:
            return [tracker for tracker in self._trackers.values() if isinstance(tracker, SQLAlchemyTracker)]

    def _refresh(self) -> None:
        for tracker in self._trackers.values():
            tracker.refresh()

    @staticmethod
    def _is_unsupported(connection: Any) -> bool:
        return not (
            drivers.is_async_driver(connection) or drivers.is_postgresql(connection) or drivers.is_sqlite(connection)
        )

    def _track(self, session: Any, connection: Any, write: Write) -> None:
        kind: Any
        source: Any
        if isinstance(connection, Connection):
            kind, source = SQLAlchemyTracker, connection
        elif connection is not session:
            with session.cursor() as cursor:  # `django.db.connection` is a proxy for the current thread's connection
                kind, source = DjangoTracker, cursor.db
        elif drivers.is_sqlite(connection):
            kind, source = SQLiteTracker, connection
        elif self._database_url:
            kind, source = ServerTracker, self._database_url
        else:
            raise SettingsError(
                "capture cannot observe commits on a bare PostgreSQL connection; use capture(database_url)"
            )
        with self._lock:
            if source not in self._trackers:
                self._trackers[source] = kind(source, self._cleanup)
            self._trackers[source].add(write, session)
            self._writes.append(write)
