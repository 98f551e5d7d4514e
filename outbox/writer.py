"""Record events in the caller's transaction.

`record` inserts immediately, in one statement, on the connection that carries the business data, so savepoints and
rollbacks apply to both. A Session is flushed first, so the business rows are locked before the event gets its position.
This keeps each key's events in commit order. Inside a flush hook, the rows are locked only once they are written.

Async SQLAlchemy runs the same code through `run_sync`. Only the async drivers have a separate path.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import psycopg

from outbox.envelope import DEFAULT_MAX_PAYLOAD_BYTES, Event
from outbox.envelope.context import with_context
from outbox.envelope.events import delayed_until, mark_recorded, payload_size
from outbox.envelope.lower_bound import add_writer_limit
from outbox.envelope.validation import DUE_HEADER, MAX_HEADERS, rfc3339
from outbox.errors import InvalidEvent
from outbox.inserts import DRIVERS, InsertRow, insert, insert_expression
from outbox.postgres import drivers
from outbox.postgres.binding import async_binding_cursor, binding_cursor, next_cursor_binding
from outbox.postgres.discarded import guard_close
from outbox.postgres.drivers import connection_of, interceptors
from outbox.postgres.schema import MissingTablesTranslator
from outbox.postgres.split_sessions import flush_and_guard
from outbox.settings import check_schema
from outbox.settings.application import stated_schema
from outbox.telemetry import tracing as otel
from outbox.test_runners.running_test import running_test

if TYPE_CHECKING:
    from sqlalchemy import Connection, Insert

    from outbox.postgres.drivers import AsyncCaller, SyncCaller

_MAX_EVENTS = 1000  # asyncpg allows 32,767 parameters per statement


class Writer:
    """Records events into one outbox. `outbox.record` and `outbox.record_async` use a default ``Writer()``.

    Args:
        schema: Schema of the outbox table. By default, each call reads ``OUTBOX_SCHEMA`` from Django's ``OUTBOX``
            setting or the environment, and uses ``public`` if neither has it.
        max_payload_bytes: Maximum encoded payload size. Redis holds every published event in memory.

    Raises:
        SettingsError: `schema` is not a valid name.
    """

    _accepts_autocommit = False

    def __init__(self, schema: str | None = None, max_payload_bytes: int = DEFAULT_MAX_PAYLOAD_BYTES) -> None:
        self._schema = None if schema is None else check_schema(schema)
        self.max_payload_bytes = max_payload_bytes
        add_writer_limit(max_payload_bytes)

    @property
    def schema(self) -> str:
        """The schema in which a call would record now."""
        return self._stated_schema() or "public"

    def _stated_schema(self) -> str | None:
        return self._schema or stated_schema("OUTBOX_SCHEMA")

    def record(self, session: SyncCaller, *events: Event) -> None:
        """Record events and jobs in the transaction of `session`, in the given order, with one statement.

        On SQLite, while pytest, unittest or Django is running a test, the events are validated and discarded.

        Args:
            session: A SQLAlchemy Session or Connection, or a psycopg 3, psycopg2 or Django connection. A Session is
                flushed first, except inside its flush hooks. If it has written on exactly one connection, the events
                are recorded there.

        Raises:
            InvalidEvent: An event is too large, two share an ID, or there are more than 1,000. Nothing was sent to the
                database.
            NoTransaction: The connection is in autocommit mode. Nothing was sent to the database.
            SettingsError: The database is not PostgreSQL, a Session has no default database and has not written to
                exactly one, or no schema is stated and ``search_path`` selects one other than ``public``. Also, a
                Session writes to a second database; if that is not known yet, its commit raises this and rolls back.
            SchemaError: The schema has no outbox; the message names the command to run. As after any PostgreSQL error,
                the transaction must be rolled back.
        """
        rows = self._rows(events)
        is_session = drivers.is_session(session)
        is_sqlalchemy = is_session or drivers.is_sqlalchemy_connection(session)
        owner = drivers.unscoped(session)
        if is_session and rows:
            connection = flush_and_guard(owner, events[0].type, autocommit=self._accepts_autocommit)
        else:
            connection = connection_of(session, "record", autocommit=self._accepts_autocommit)
        if not rows:
            return
        self._store(session, connection, events, rows)
        if is_sqlalchemy:
            guard_close(session, connection, events[0].type)

    def _store(self, session: SyncCaller, connection: Any, events: tuple[Event, ...], rows: list[InsertRow]) -> None:
        schema = self._stated_schema()
        intercepted = interceptors and _intercept(session, connection, events, rows)
        if isinstance(connection, psycopg.Connection):
            with MissingTablesTranslator("outbox", schema):
                binding_cursor(connection).execute(*self._insert(schema, rows, "psycopg"))
        elif not drivers.is_postgresql(connection):
            if not (intercepted or (drivers.is_sqlite(connection) and running_test(connection))):
                raise drivers.other_database_error(session, connection, "record")
        elif drivers.is_sqlalchemy_connection(connection):
            self._insert_with_sqlalchemy(connection, schema, rows)
        else:
            with MissingTablesTranslator("outbox", schema), connection.cursor() as cursor:
                cursor.execute(*self._insert(schema, rows, "psycopg2"))

    async def record_async(self, session: AsyncCaller, *events: Event) -> None:
        """`record` for a SQLAlchemy AsyncSession or AsyncConnection, or an async psycopg 3 or asyncpg connection."""
        if not drivers.is_async_driver(session):
            await drivers.run_sync(session, "record_async", lambda sync: self.record(sync, *events))
            return
        connection: Any = session
        rows = self._rows(events)
        if not self._accepts_autocommit:
            drivers.refuse_async_autocommit(connection)
        if not rows:
            return
        schema = self._stated_schema()
        if interceptors:
            _intercept(session, connection, events, rows)
        with MissingTablesTranslator("outbox", schema):
            if isinstance(connection, psycopg.AsyncConnection):
                await async_binding_cursor(connection).execute(*self._insert(schema, rows, "psycopg"))
            else:
                statement, parameters = self._insert(schema, rows, "asyncpg")
                await connection.execute(statement, *parameters)

    def _insert_with_sqlalchemy(self, connection: Connection, schema: str | None, rows: list[InsertRow]) -> None:
        driver = connection.dialect.driver
        schema_map = connection.get_execution_options().get("schema_translate_map")
        target = schema
        if schema_map and (name := schema or "public") in schema_map:
            schema = name  # the map states it
            target = schema_map[name] or name
        with MissingTablesTranslator("outbox", target), next_cursor_binding(connection.connection.driver_connection):
            if driver in DRIVERS and not schema_map:  # compiling an expression costs more than the insert itself
                connection.exec_driver_sql(*self._insert(schema, rows, driver))
            else:
                connection.execute(self._expression(schema, rows))

    def _insert(self, schema: str | None, rows: list[InsertRow], driver: str) -> tuple[str, tuple[Any, ...]]:
        return insert(schema, rows, driver)

    def _expression(self, schema: str | None, rows: list[InsertRow]) -> Insert:
        return insert_expression(schema, rows)

    def _rows(self, events: tuple[Event, ...]) -> list[InsertRow]:
        self._validate(events)
        if not events:
            return []
        for event in events:
            mark_recorded(event)
        trace_headers = otel.current_headers()
        return [_row(with_context(event), trace_headers) for event in events]

    def _validate(self, events: tuple[Event, ...]) -> None:
        if len(events) > _MAX_EVENTS:
            raise InvalidEvent("events", f"at most {_MAX_EVENTS} in one call, got {len(events)}")
        for event in events:
            if not isinstance(event, Event):
                raise TypeError(f"record takes Events (a list as *events), not {type(event).__name__}")
            if payload_size(event) > self.max_payload_bytes:
                raise InvalidEvent(
                    "payload",
                    f"has {len(event.data)} bytes, more than the limit of {self.max_payload_bytes}; store the data and "
                    "pass its ID, or use a Writer with a larger max_payload_bytes",
                )
        if len(events) > 1:
            _require_distinct_ids(events)


class JobWriter(Writer):
    """Records the calls of tasks. In autocommit mode, they commit alone. Internal.

    Args:
        also, values: Another INSERT, with a ``%s`` for each value. It becomes part of the same statement, so the two
            are atomic without a transaction.
    """

    _accepts_autocommit = True

    def __init__(self, schema: str | None = None, also: str = "", values: tuple[str | None, ...] = ()) -> None:
        super().__init__(schema)
        self._also = also
        self._values = values

    def check(self, job: Event) -> None:
        """Raise what `record` would raise before it uses the database."""
        self._rows((job,))

    def _insert(self, schema: str | None, rows: list[InsertRow], driver: str) -> tuple[str, tuple[Any, ...]]:
        statement, parameters = super()._insert(schema, rows, driver)
        if not self._also:
            return statement, parameters
        if driver != "asyncpg":
            return f"WITH other AS ({self._also}) {statement}", self._values + parameters
        first = len(parameters) + 1
        placeholders = tuple(f"${first + index}" for index in range(len(self._values)))
        return f"WITH other AS ({self._also % placeholders}) {statement}", parameters + self._values

    def _expression(self, schema: str | None, rows: list[InsertRow]) -> Insert:
        from sqlalchemy import text

        if not self._also:
            return super()._expression(schema, rows)
        named = {f"other_{index}": value for index, value in enumerate(self._values)}
        other = text(self._also % tuple(f":{name}" for name in named)).bindparams(**named)
        return super()._expression(schema, rows).add_cte(other.columns().cte("other"))


def _require_distinct_ids(events: tuple[Event, ...]) -> None:
    seen = set()
    for event in events:
        if event.id in seen:
            raise InvalidEvent("id", f"{event.id} occurs twice in one call; consumers would apply only the first event")
        seen.add(event.id)


def _row(event: Event, trace_headers: Mapping[str, str]) -> InsertRow:
    headers = dict(otel.merge_headers(event.all_headers, trace_headers))
    due_at = delayed_until(event)
    if due_at and len(headers) < MAX_HEADERS:  # only a metric needs it
        headers[DUE_HEADER] = rfc3339(due_at)
    row = (
        event.id,
        event.topic,
        event.type,
        event.key,
        event.version,
        event.data,
        event.content_type,
        event.time or _default_time(event.id),
        event.source,
        headers or None,
    )
    if due_at:
        return (*row, due_at)
    return row


def _default_time(event_id: uuid.UUID) -> datetime | None:
    """Return the default event time, or None for a UUIDv7, which embeds it. `UUID.version` is ten times slower."""
    bits = event_id.int
    version = (bits >> 76) & 0b1111
    variant = (bits >> 62) & 0b11
    if version == 7 and variant == 0b10:
        return None
    return datetime.now(UTC)


def _intercept(session: object, connection: object, events: tuple[Event, ...], rows: list[InsertRow]) -> bool:
    """Pass the events to every interceptor, and return whether any covers the connection."""
    covered = [interceptor.record(session, connection, events, rows) for interceptor in tuple(interceptors)]
    return any(covered)


_default = Writer()
record = _default.record
record_async = _default.record_async
