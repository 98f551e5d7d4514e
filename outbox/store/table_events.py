"""Read back the events of recorded tables, for `outbox.testing`.

The statements take no parameters, so that they run on any driver's DB-API connection, in the application's transaction.
"""

from __future__ import annotations

import uuid
from contextlib import closing
from dataclasses import dataclass
from typing import Any, Final

from psycopg import sql

from outbox.envelope import Event
from outbox.envelope.payload import decode_json

_OUTBOXES: Final = """
    SELECT nspname::text,
        CASE WHEN is_readable THEN coalesce(pg_sequence_last_value(s.oid), 0) END,
        EXISTS (SELECT FROM pg_catalog.pg_proc WHERE pronamespace = n.oid AND proname ~ '^_outbox_recording_')
    FROM pg_catalog.pg_class s
    JOIN pg_catalog.pg_namespace n ON n.oid = s.relnamespace
    JOIN pg_catalog.pg_class t ON t.relnamespace = n.oid AND t.relname = 'outbox'
    CROSS JOIN LATERAL (
        SELECT has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(t.oid, 'SELECT')
            AND has_table_privilege(s.oid, 'SELECT')
    ) AS privileges (is_readable)
    WHERE s.relname = 'outbox_position_seq' AND s.relkind = 'S'
"""

_ROWS: Final = """
    SELECT position, event_id::text, coalesce(xid = pg_current_xact_id_if_assigned(), false), topic, type, key, version,
        CASE WHEN (topic, type) IN (
            SELECT definition ->> 'topic', (definition ->> 'type') || suffix
            FROM {schema}._outbox_definitions(), unnest(ARRAY['.saved', '.deleted']) AS suffix
        ) AND content_type IS NULL THEN data END
    FROM {schema}.outbox WHERE position > {after}
"""


@dataclass(frozen=True, slots=True)
class Outbox:
    """An outbox of the connection's database.

    Attributes:
        last_position: The last that any transaction has taken. None if the role cannot read the table or its sequence.
    """

    schema: str
    last_position: int | None
    has_recorded_tables: bool


@dataclass(frozen=True, slots=True)
class Row:
    """A row of an outbox.

    Attributes:
        is_own: The connection's open transaction inserted it.
        event: None unless it has the topic and type of a recorded table's events.
    """

    position: int
    id: uuid.UUID
    is_own: bool
    event: Event | None


def database_name(connection: Any) -> str:
    """Return the name of the connection's database."""
    [(name,)] = _fetch(connection, "SELECT current_database()::text")
    return str(name)


def outboxes(connection: Any) -> list[Outbox]:
    """Return every outbox of the database. Reads the catalog by name, and does not lock the outbox tables."""
    return [Outbox(*row) for row in _fetch(connection, _OUTBOXES)]


def rows_after(connection: Any, schema: str, after: int) -> list[Row]:
    """Return the visible rows after a position. Uses the primary key, and locks no row."""
    statement = sql.SQL(_ROWS).format(schema=sql.Identifier(schema), after=after)
    rows = []
    for position, id_text, is_own, topic, event_type, key, version, data in _fetch(
        connection, statement.as_string(None)
    ):
        event_id = uuid.UUID(id_text)
        event = None
        if data is not None:
            payload = decode_json(bytes(data))
            event = Event(topic=topic, type=event_type, key=key, version=version, id=event_id, payload=None)
            object.__setattr__(event, "payload", payload)
            object.__setattr__(event, "data", bytes(data))  # encoding the payload again could round its numbers
        rows.append(Row(position, event_id, is_own, event))
    return rows


def _fetch(connection: Any, statement: str) -> list[Any]:
    with closing(connection.cursor()) as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall())
