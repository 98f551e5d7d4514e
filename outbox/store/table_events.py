"""Read events back from the outbox, for `outbox.testing`.

The statements take no parameters, so that they run on any driver's DB-API connection, in the application's transaction.
"""

from __future__ import annotations

import uuid
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from typing import Any, Final, LiteralString

from psycopg import sql

from outbox.envelope import Event
from outbox.envelope.payload import decode_json

_OUTBOXES: Final = """
    SELECT nspname::text, t.oid::bigint,
        has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(t.oid, 'SELECT'),
        EXISTS (SELECT FROM pg_catalog.pg_proc WHERE pronamespace = n.oid AND proname ~ '^_outbox_recording_'),
        (SELECT d.oid::bigint FROM pg_catalog.pg_class d
         WHERE relnamespace = n.oid AND relname = 'outbox_delayed' AND has_table_privilege(d.oid, 'SELECT'))
    FROM pg_catalog.pg_class v
    JOIN pg_catalog.pg_namespace n ON n.oid = v.relnamespace
    JOIN pg_catalog.pg_class t ON t.relnamespace = n.oid AND t.relname = 'outbox'
    WHERE v.relname = 'outbox_schema_version'
"""

_LOCKS: Final = """
    SELECT 1 FROM pg_catalog.pg_locks l
    WHERE mode = 'AccessExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid()
        AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())
        AND relation IN (SELECT {oid} UNION SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhparent = {oid})
        AND NOT EXISTS (
            SELECT FROM pg_catalog.pg_stat_activity a WHERE a.pid = l.pid AND application_name ~ '^outbox relay'
        )
"""

_IDS: Final = "SELECT event_id::text FROM {schema}.outbox WHERE event_id = ANY ({ids})"
#: A job's row there is only a copy.
_DELAYED_IDS: Final = """
    UNION ALL
    SELECT event_id::text FROM {schema}.outbox_delayed WHERE event_id = ANY ({ids}) AND NOT starts_with(topic, 'queue/')
"""

_ROWS: Final = """
    SELECT position, event_id::text, coalesce(xid = pg_current_xact_id_if_assigned(), false), topic, type, key, version,
        CASE WHEN (topic, type) IN (
            SELECT definition ->> 'topic', (definition ->> 'type') || suffix
            FROM {schema}._outbox_definitions(), unnest(ARRAY['.saved', '.deleted']) AS suffix
        ) AND content_type IS NULL THEN data END
    FROM {schema}.outbox WHERE extract(epoch FROM created_at) * 1000000 >= {microseconds}
"""


@dataclass(frozen=True, slots=True)
class Outbox:
    """An outbox of the connection's database.

    Attributes:
        delayed_oid: That of ``outbox_delayed``, or None if the role cannot read it.
    """

    schema: str
    oid: int
    is_readable: bool
    has_recorded_tables: bool
    delayed_oid: int | None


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


@dataclass(frozen=True, slots=True)
class Moment:
    """A time on a database's clock, in microseconds since 1970.

    A position could not serve as a start: ``TRUNCATE … RESTART IDENTITY`` locks the sequence, and sets it back.
    """

    database: str
    microseconds: int


def now(connection: Any) -> Moment:
    """Return the connection's database and its time. Takes no lock."""
    statement = "SELECT current_database()::text, (extract(epoch FROM clock_timestamp()) * 1000000)::bigint"
    [row] = _fetch(connection, statement)
    return Moment(*row)


def outboxes(connection: Any) -> list[Outbox]:
    """Return every outbox of the database. Reads the catalog by name, and does not lock the outbox tables."""
    return [Outbox(*row) for row in _fetch(connection, _OUTBOXES)]


def is_locked(connection: Any, table_oid: int) -> bool:
    """Return whether a read would wait for another session, such as a test's after TRUNCATE.

    A relay's locks do not count, because it releases them without the test's help.
    """
    return bool(_fetch(connection, _LOCKS.format(oid=table_oid)))


def count_rows(connection: Any, ids: list[uuid.UUID]) -> Counter[uuid.UUID]:
    """Count the visible rows with each ID in every outbox that is not locked, with its delayed events.

    Scans both tables in one statement, because a relay moves rows between them.
    """
    counts: Counter[uuid.UUID] = Counter()
    for outbox in outboxes(connection):
        if is_locked(connection, outbox.oid):
            continue
        query: LiteralString = _IDS
        if outbox.delayed_oid and not is_locked(connection, outbox.delayed_oid):
            query += _DELAYED_IDS
        statement = sql.SQL(query).format(schema=sql.Identifier(outbox.schema), ids=ids)
        counts.update(uuid.UUID(id_text) for (id_text,) in _fetch(connection, statement.as_string(None)))
    return counts


def rows_since(connection: Any, schema: str, start: Moment) -> list[Row]:
    """Return the visible rows that were inserted since `start`. Scans the table, and locks no row."""
    statement = sql.SQL(_ROWS).format(schema=sql.Identifier(schema), microseconds=start.microseconds)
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
