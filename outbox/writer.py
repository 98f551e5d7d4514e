"""Record events in the caller's transaction.

`record` inserts immediately, in one statement, on the connection that carries the business data, so savepoints and
rollbacks apply to both. A Session is flushed first, so the business rows are locked before the event gets its position.
This keeps each key's events in commit order.

Async SQLAlchemy runs the same code through `run_sync`. Only psycopg's AsyncConnection has a separate path.
"""

from __future__ import annotations

import uuid
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import psycopg
from psycopg.types.json import Jsonb
from sqlalchemy.exc import SQLAlchemyError

from outbox import store
from outbox.envelope import DEFAULT_MAX_PAYLOAD_BYTES, Event
from outbox.errors import InvalidEvent, SettingsError
from outbox.postgres.drivers import (
    SESSIONS,
    Caller,
    MissingTablesTranslator,
    connection_of,
    refuse_autocommit,
    run_sync,
)
from outbox.settings import check_schema
from outbox.telemetry import tracing as otel

if TYPE_CHECKING:
    from outbox.postgres.drivers import AsyncCaller

_MAX_EVENTS = 1000  # PostgreSQL allows 65,535 parameters per statement


class Writer:
    """Records events into one outbox. `outbox.record` and `outbox.record_async` use a default ``Writer()``.

    Args:
        schema: Schema of the outbox table.
        max_payload_bytes: Maximum encoded payload size. Redis holds every published event in memory.

    Raises:
        SettingsError: `schema` is not a valid name.
    """

    def __init__(self, schema: str = "public", max_payload_bytes: int = DEFAULT_MAX_PAYLOAD_BYTES) -> None:
        self.schema = check_schema(schema)
        self.max_payload_bytes = max_payload_bytes

    def record(self, session: Caller, *events: Event) -> None:
        """Record events and jobs in the transaction of `session`, in the given order, with one statement.

        Args:
            session: A SQLAlchemy Session or Connection, a psycopg 3 connection, or ``django.db.connection``.

        Raises:
            InvalidEvent: An event is too large, two share an ID, or there are more than 1,000. Nothing was sent to the
                database.
            NoTransaction: The connection is in autocommit mode. Nothing was sent to the database.
            SettingsError: The database is not PostgreSQL.
            SchemaError: The schema has no outbox; the message names the command to run. As after any PostgreSQL error,
                the transaction must be rolled back.
        """
        rows = self._rows(events)
        connection = connection_of(session, "record")
        if not rows:
            return
        if isinstance(session, SESSIONS):
            session.flush()
        with MissingTablesTranslator(
            "outbox", self.schema
        ):  # excludes the flush, which may hit missing application tables
            if isinstance(connection, psycopg.Connection):
                connection.execute(store.insert(self.schema, len(rows)), _parameters(rows))
                return
            # SQLAlchemy's overhead exceeds the insert itself, so bypass it unless it has to translate the schema.
            mapped = connection.get_execution_options().get("schema_translate_map")
            if connection.dialect.driver == "psycopg" and not mapped:
                connection.exec_driver_sql(store.insert(self.schema, len(rows)), tuple(_parameters(rows)))
                return
            try:
                connection.execute(store.insert_expression(self.schema, rows))
            except SQLAlchemyError as error:  # the dialect is checked late because a rehearsal accepts any database
                if connection.dialect.name == "postgresql":
                    raise
                raise SettingsError(f"record needs PostgreSQL, not {connection.dialect.name}") from error

    async def record_async(self, session: AsyncCaller, *events: Event) -> None:
        """`record` for an AsyncSession, AsyncConnection or psycopg 3 AsyncConnection."""
        if not isinstance(session, psycopg.AsyncConnection):
            await run_sync(session, "record_async", lambda sync: self.record(sync, *events))
            return
        rows = self._rows(events)
        refuse_autocommit(session)
        if rows:
            with MissingTablesTranslator("outbox", self.schema):
                await session.execute(store.insert(self.schema, len(rows)), _parameters(rows))

    def _rows(self, events: tuple[Event, ...]) -> list[tuple[Any, ...]]:
        if len(events) > _MAX_EVENTS:
            raise InvalidEvent("events", f"at most {_MAX_EVENTS} in one call, got {len(events)}")
        for event in events:
            if not isinstance(event, Event):
                raise TypeError(f"record takes Events (a list as *events), not {type(event).__name__}")
            if len(event.data) > self.max_payload_bytes:
                raise InvalidEvent(
                    "payload", f"has {len(event.data)} bytes, more than the limit of {self.max_payload_bytes}"
                )
        if len(events) > 1 and len({event.id for event in events}) < len(events):
            twice = next(e.id for n, e in enumerate(events) if e.id in {other.id for other in events[:n]})
            raise InvalidEvent("id", f"{twice} occurs twice in one call; consumers would apply only the first event")
        context = otel.current_headers() if events else {}
        return [
            (
                e.id,
                e.topic,
                e.type,
                e.key,
                e.version,
                e.data,
                e.content_type,
                e.time or _default_time(e.id),
                e.source,
                dict(otel.merge_headers(e.all_headers, context)) or None,
            )
            for e in events
        ]


def _default_time(event_id: uuid.UUID) -> datetime | None:
    """Return the default event time, or None for a UUIDv7, which embeds it. `UUID.version` is ten times slower."""
    bits = event_id.int
    return None if bits >> 76 & 15 == 7 and bits >> 62 & 3 == 2 else datetime.now(UTC)


def _parameters(rows: list[tuple[Any, ...]]) -> list[Any]:
    return [value for row in rows for value in (*row[:-1], Jsonb(row[-1]) if row[-1] else None)]


_default = Writer()
record = _default.record
record_async = _default.record_async
