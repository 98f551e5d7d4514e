"""Statement composition for one schema.

All names are schema-qualified. The statements work in autocommit mode, through a transaction pooler, and with an empty
search_path. A statement fails if row-level security can hide rows from it (see `outbox.postgres.row_security`).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import psycopg
from psycopg import sql
from psycopg.abc import Params
from psycopg.pq import TransactionStatus

from outbox.envelope import ROW
from outbox.postgres import row_security
from outbox.postgres.schema import COLUMNS
from outbox.store import moves

Connection = psycopg.Connection[Any]
Row = tuple[Any, ...]  #: `outbox.envelope.ROW`, then position and topic
DATA = ROW.index("data")
EVENT_ID = ROW.index("event_id")
TYPE = ROW.index("type")
KEY = ROW.index("key")
HEADERS = ROW.index("headers")
POSITION = len(ROW)
TOPIC = len(ROW) + 1

TABLES: Final = (
    "outbox",
    "outbox_batch",
    "outbox_stream",
    "outbox_epoch",
    "outbox_group",
    "outbox_pause",
    "outbox_lease",
    "outbox_delayed",
    "outbox_name",
)

_ROW: Final = (
    "event_id::text, type, key, version::text, content_type, "
    """to_char("time" AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'), source, headers::text, position, topic"""
)
_IN_WINDOW: Final = (
    "NOT pg_visible_in_snapshot(xid, %(prev)s::pg_snapshot) AND pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot)"
)
#: Rows of the transactions that were running in snapshot ``prev`` and have committed since. The range is redundant, but
#: without it the planner scans the table if a few large transactions have written most of its rows.
_COMMITTED_LATE: Final = """
    xid = ANY (ARRAY(
        SELECT x FROM pg_snapshot_xip(%(prev)s::pg_snapshot) x WHERE pg_visible_in_snapshot(x, pg_current_snapshot())))
    AND xid >= (SELECT pg_snapshot_xmin(%(prev)s::pg_snapshot))
    AND xid < (SELECT pg_snapshot_xmax(%(prev)s::pg_snapshot))"""
_SELECTED: Final = (
    "position > %(after)s AND (%(up_to_position)s::bigint IS NULL OR position <= %(up_to_position)s::bigint)"
    " AND (%(topic)s::text IS NULL OR topic = %(topic)s)"
    " AND (%(key)s::text IS NULL OR key = %(key)s) AND (%(type)s::text IS NULL OR type = %(type)s)"
    " AND (%(ids)s::uuid[] IS NULL OR event_id = ANY (%(ids)s::uuid[]))"
    " AND (%(positions)s::bigint[] IS NULL OR position = ANY (%(positions)s::bigint[]))"
    " AND (%(since)s::timestamptz IS NULL OR created_at >= %(since)s)"
    " AND (%(until)s::timestamptz IS NULL OR created_at < %(until)s)"
    # Batch range: rows sealed up to the last batch, excluding those sealed before the first.
    " AND (%(prev)s::pg_snapshot IS NULL OR xid >= pg_snapshot_xmin(%(prev)s::pg_snapshot)"
    " AND NOT pg_visible_in_snapshot(xid, %(prev)s::pg_snapshot)"
    " AND (position > %(batch_after)s::bigint OR NOT pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot))"
    " AND (pg_visible_in_snapshot(xid, %(last_prev)s::pg_snapshot)"
    " OR position <= %(last)s::bigint AND pg_visible_in_snapshot(xid, %(last_snap)s::pg_snapshot)))"
)

_BATCH: Final = "b.seq, b.token::text, b.epoch, b.prev::text, b.snap::text, b.after, b.last, b.done, b.events"


class Statements:
    """Composes statements from templates. All query classes of a store share one instance, and thus one fence."""

    def __init__(self, schema: str = "public") -> None:
        self.schema = schema
        self.names: dict[str, sql.Composable] = {
            "batch": sql.SQL(_BATCH),
            "columns": sql.SQL(", ").join(map(sql.Identifier, COLUMNS)),
            "row": sql.SQL(_ROW),
            "in_window": sql.SQL(_IN_WINDOW),
            "committed_late": sql.SQL(_COMMITTED_LATE),
            "selected": sql.SQL(_SELECTED),
            "fence": sql.SQL("TRUE"),
        } | {name: sql.Identifier(schema, name) for name in TABLES}

        self._composed: dict[str, sql.SQL] = {}

    def pin(self, location: moves.Location) -> None:
        """Make the statements that contain ``{fence}`` fail anywhere but at `location` (see `moves.fence`)."""
        self.names["fence"] = moves.fence(self.schema, location)
        self._composed.clear()

    def __call__(self, statement: str) -> sql.SQL:
        """Fill in names and fragments. Cached as text, because psycopg renders a `Composed` on every execution."""
        composed = self._composed.get(statement)
        if composed is None:
            composed = sql.SQL(row_security.compose(statement, self.names, TABLES))
            self._composed[statement] = composed
        return composed

    def on_partition(self, statement: str, partition: sql.Identifier) -> sql.SQL:
        """Compose a statement that names ``{partition}``, whose row-level security is independent of its parent's."""
        names = self.names | {"partition": partition}
        return sql.SQL(row_security.compose(statement, names, (*TABLES, "partition")))


class Queries:
    """Base of the query classes, which compose their statements with `_sql`."""

    def __init__(self, statements: Statements) -> None:
        self._sql = statements


def fetch_rows(connection: Connection, statement: sql.SQL, parameters: dict[str, Any]) -> list[Row]:
    """Return the rows of a query whose first columns are a `Row`. Invalid text does not hold up the other events."""
    try:
        with connection.cursor(binary=True) as cursor:
            return cursor.execute(statement, parameters).fetchall()
    except psycopg.errors.CharacterNotInRepertoire:
        if connection.info.transaction_status != TransactionStatus.IDLE:
            raise
    return _fetch_escaped(connection, statement, parameters)


def _fetch_escaped(connection: Connection, statement: sql.SQL, parameters: dict[str, Any]) -> list[Row]:
    """Escape the bytes of a text that are not UTF-8. A ``SQL_ASCII`` database accepts them from any producer."""
    query = statement.as_bytes(connection)
    with connection.transaction():
        connection.execute("SET LOCAL client_encoding = 'SQL_ASCII'")  # psycopg then returns text as bytes
        with connection.cursor(binary=True) as cursor:
            rows = cursor.execute(query, parameters).fetchall()
    return [(row[DATA], *map(_decoded, row[DATA + 1 :])) for row in rows]


def _decoded(value: object) -> object:
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    return value


def stream_rows(connection: Connection, name: str, statement: sql.SQL, parameters: Params) -> Iterator[Row]:
    """Yield the rows through a server-side cursor with this name, which needs a transaction."""
    with connection.cursor(name=name, binary=True) as cursor:
        cursor.itersize = 5000
        yield from cursor.execute(statement, parameters)
