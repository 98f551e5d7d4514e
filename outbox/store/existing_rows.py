"""The statements of `outbox record-rows`.

Invariants:

* A row's version is taken while the row is locked, so a concurrent change gets a higher one.
* No statement waits for a row while it holds another, and each transaction is one request. A slow or frozen client
  therefore holds no locks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, LiteralString

import psycopg
from psycopg import sql

from outbox.errors import SettingsError
from outbox.postgres.isolation import READ_COMMITTED
from outbox.store.recorded_tables import RecordedTable, open_writers
from outbox.store.statements import Connection

#: The values of a row's primary key, as text.
PrimaryKey = Sequence[str]

#: A page leaves larger payloads to `record_one`. That bounds its size, and `outbox_record` enforces the site's limit.
_PAGE_PAYLOAD_BYTES: Final = 16_384

#: These give the same keys and payloads as the trigger.
_COPY_TRIGGER_SETTINGS: Final = """
    SELECT set_config(split_part(setting, '=', 1), split_part(setting, '=', 2), true)
    FROM pg_catalog.pg_proc, unnest(proconfig) AS setting WHERE oid = {recorder}::regproc;
"""
#: An extension may keep the operators of the key's index in its own schema.
_FIND_OPERATORS: Final = "SELECT set_config('search_path', {search_path}, true);"
#: Below the default deadlock_timeout, so that this transaction gives way before the application's fails.
_GIVE_WAY: Final = "SET LOCAL lock_timeout = '500ms';"

#: Reads the primary key's index.
_RECORD_PAGE: Final = """
    WITH page AS MATERIALIZED (
        SELECT row_number() OVER (ORDER BY {listed_columns}) AS place, {listed_values} AS primary_key,
               locked.key, locked.payload
        FROM (SELECT {columns} FROM {table} r WHERE {range} ORDER BY {columns} LIMIT {limit}) listed
        LEFT JOIN LATERAL (
            SELECT {key} AS key, {payload} AS payload
            FROM {table} r WHERE ({columns}) = ({listed_columns}) FOR SHARE SKIP LOCKED
        ) locked ON length(locked.key) BETWEEN 1 AND 200 AND octet_length(locked.payload) <= {payload_bytes}
    ), recorded AS (
        INSERT INTO {outbox} (event_id, topic, type, key, version, data)
        SELECT {new_id}(), {topic}, {type}, key, {next_version}(), convert_to(payload, 'UTF8')
        FROM page WHERE key IS NOT NULL
    )
    SELECT count(key),
           (SELECT primary_key FROM page ORDER BY place DESC LIMIT 1),
           array_agg(primary_key) FILTER (WHERE key IS NULL)
    FROM page
"""

_RECORD_ONE: Final = """
    WITH locked AS MATERIALIZED (
        SELECT {key} AS key, {payload} AS payload FROM {table} r WHERE ({columns}) = ({wanted}) FOR SHARE
    )
    SELECT count({record}({topic}, {type}, payload::json, key, {next_version}())) FROM locked
"""

#: Returns the trigger's SQL for the key and payload of a row r, and the type of a saved row's event.
_EXPRESSIONS: Final = """
    SELECT key, payload, definition ->> 'type' || '.saved'
    FROM {schema}._outbox_definitions({topic}), {schema}._outbox_expressions(NULL::{table}, relation, definition)
"""

#: Noting the table's shape ends a repair if a migration has made the copies stale since it began. The table is locked
#: before its row in outbox_recordings, as in outbox_record_changes.
_NOTE_SHAPE: Final = "LOCK TABLE {table} IN ACCESS SHARE MODE; SELECT {schema}._outbox_note_shape({topic});"
#: The repair covers the new partitions, so a relay must not report them while it runs.
_BEGIN_REPAIR: Final = """
    SELECT {schema}._outbox_note_shape({topic}, p_unrecorded => ARRAY(SELECT {schema}._outbox_members({name})));
    UPDATE {schema}.outbox_recordings SET is_repairing = true WHERE topic = {topic}
"""
_ABANDON_REPAIR: Final = "UPDATE {schema}.outbox_recordings SET is_repairing = false WHERE topic = {topic}"
_END_REPAIR: Final = """
    UPDATE {schema}.outbox_recordings SET stale = NULL, is_filled = true, is_repairing = false
    WHERE topic = {topic} AND is_repairing;
    UPDATE {schema}.outbox_recordings SET repaired = {next_version}() WHERE topic = {topic}
"""

#: The key's columns, and a search path with the schemas of their operator classes.
_PRIMARY_KEY: Final = """
    SELECT array_agg(attname::text ORDER BY place),
           'pg_catalog, ' || string_agg(opcnamespace::regnamespace::text, ', ') || ', pg_temp'
    FROM pg_catalog.pg_index
    CROSS JOIN unnest(indkey::smallint[], indclass::oid[]) WITH ORDINALITY AS part (attnum, opclass, place)
    JOIN pg_catalog.pg_attribute a ON a.attrelid = indrelid AND a.attnum = part.attnum
    JOIN pg_catalog.pg_opclass c ON c.oid = opclass
    WHERE indrelid = %s AND indisprimary
"""

_ACCESS: Final = """
    SELECT has_table_privilege(oid, 'SELECT') AND has_any_column_privilege(oid, 'UPDATE'), row_security_active(oid),
           has_column_privilege(%(outbox)s, 'data', 'INSERT') AND has_table_privilege(%(outbox)s, 'SELECT')
    FROM pg_catalog.pg_class WHERE oid = %(table)s
"""


@dataclass(frozen=True, slots=True)
class Page:
    """The result of recording a range of rows.

    Attributes:
        recorded: The number of events.
        last: The end of the range, or None if it had no rows.
        skipped: The rows that were locked, deleted, large or had an invalid key.
    """

    recorded: int
    last: PrimaryKey | None
    skipped: Sequence[PrimaryKey]


def table_oid(connection: Connection, name: str) -> int | None:
    """Return the OID of the table that `name` denotes in SQL, or None."""
    try:
        [(oid,)] = connection.execute("SELECT to_regclass(%s)::oid", (name,))
    except (psycopg.errors.InvalidName, psycopg.errors.SyntaxError):
        return None
    return int(oid) if oid else None


def check_access(connection: Connection, schema: str, table: RecordedTable) -> None:
    """Raise `SettingsError` unless the role can lock every row, record events and see the relay's backlog."""
    parameters = {"table": table.oid, "outbox": sql.Identifier(schema, "outbox").as_string(None)}
    [(can_lock, hides_rows, can_use_outbox)] = connection.execute(_ACCESS, parameters)
    if not can_lock:
        raise SettingsError(f"the role in DATABASE_URL needs SELECT and UPDATE on {table.name}, to lock its rows")
    if hides_rows:
        raise SettingsError(
            f"row-level security hides rows of {table.name} from the role in DATABASE_URL; use the role that "
            "called outbox_record_changes"
        )
    if not can_use_outbox:
        raise SettingsError("the role in DATABASE_URL needs outbox_writer and outbox_monitor; see `outbox roles`")


class ExistingRows:
    """Records the rows of one table. The connection is in autocommit mode."""

    def __init__(self, connection: Connection, schema: str, table: RecordedTable) -> None:
        [(columns, search_path)] = connection.execute(_PRIMARY_KEY, (table.oid,))
        self.table = table
        self.topic = table.topic
        self.key_columns: list[str] = columns
        self._connection = connection
        own_columns = [sql.Identifier("r", column) for column in columns]
        listed_columns = [sql.Identifier("listed", column) for column in columns]
        self._columns = sql.SQL(", ").join(own_columns)
        self._names: dict[str, sql.Composable] = {
            "schema": sql.Identifier(schema),
            "table": sql.SQL(table.name),  # quoted by PostgreSQL
            "name": sql.Literal(table.name),
            "topic": sql.Literal(table.topic),
            "columns": self._columns,
            "descending": sql.SQL(", ").join(column + sql.SQL(" DESC") for column in own_columns),
            "listed_columns": sql.SQL(", ").join(listed_columns),
            "values": _as_texts(own_columns),
            "listed_values": _as_texts(listed_columns),
            "search_path": sql.Literal(search_path),
            "recorder": sql.Literal(table.recorder),
            "outbox": sql.Identifier(schema, "outbox"),
            "record": sql.Identifier(schema, "outbox_record"),
            "new_id": sql.Identifier(schema, "_outbox_new_id"),
            "next_version": sql.Identifier(schema, "_outbox_next_version"),
        }

    def count(self, after: PrimaryKey | None) -> int:
        """Count the rows after a key. Scans them.

        Raises:
            psycopg.DataError: A value does not have its column's type.
        """
        [(count,)] = self._execute("SELECT count(*) FROM {table} r WHERE {range}", range=self._range(after, None))
        return int(count)

    def last_key(self) -> PrimaryKey | None:
        """Return the highest primary key, or None if the table is empty."""
        rows = self._execute("SELECT {values} FROM {table} r ORDER BY {descending} LIMIT 1")
        return rows[0][0] if rows else None

    def next_version(self) -> int:
        """Return a version that is below all those taken later."""
        [(version,)] = self._execute("SELECT {next_version}()")
        return int(version)

    def writers(self) -> set[str]:
        """Return the IDs of the open transactions that have written to the table."""
        return open_writers(self._connection, self.table)

    def record_page(self, after: PrimaryKey | None, up_to: PrimaryKey, limit: int) -> Page:
        """Record up to `limit` rows in key order. Waits for no row."""
        [(recorded, last, skipped)] = self._record(
            _RECORD_PAGE, range=self._range(after, up_to), limit=limit, payload_bytes=_PAGE_PAYLOAD_BYTES
        )
        return Page(recorded, last, skipped or [])

    def record_one(self, key: PrimaryKey) -> int:
        """Record a row if it still exists, and return the number of events. Queues for its lock, so it cannot starve.

        Raises:
            psycopg.errors.LockNotAvailable: The row stayed locked.
            psycopg.errors.CheckViolation: The outbox refuses its key or payload.
        """
        [(recorded,)] = self._record(_RECORD_ONE, wanted=_literals(key))
        return int(recorded)

    def begin_repair(self) -> None:
        """Note that every row is about to be recorded."""
        self._note_repair(_BEGIN_REPAIR)

    def abandon_repair(self) -> None:
        """Note that a row could not be recorded, so the copies stay stale."""
        self._note_repair(_ABANDON_REPAIR)

    def end_repair(self) -> None:
        """Make kept copies resync, and clear the report unless a migration has made copies stale during the repair."""
        self._note_repair(_END_REPAIR)

    def can_note_repair(self) -> bool:
        """Return whether the role may write ``outbox_recordings``. Otherwise, the three methods above do nothing."""
        return bool(self._execute("SELECT WHERE {schema}._outbox_can_note()"))

    def _note_repair(self, statement: LiteralString) -> None:
        if self.can_note_repair():
            self._execute(_GIVE_WAY + _NOTE_SHAPE + statement)

    def _record(self, statement: LiteralString, **values: Any) -> list[Any]:
        """Execute a statement with today's SQL for an event's key and payload, which a migration may change."""
        found = self._execute(_GIVE_WAY + _EXPRESSIONS)
        if not found or found[0][0] is None:
            raise SettingsError(f"table {self.table.name} is no longer recorded; see `outbox doctor`")
        [(key, payload, event_type)] = found
        return self._execute(
            _GIVE_WAY + statement, key=sql.SQL(key), payload=sql.SQL(payload), type=event_type, **values
        )

    def _range(self, after: PrimaryKey | None, up_to: PrimaryKey | None) -> sql.Composable:
        conditions: list[sql.Composable] = [sql.SQL("TRUE")]
        if after is not None:
            conditions.append(sql.SQL("({}) > ({})").format(self._columns, _literals(after)))
        if up_to is not None:
            conditions.append(sql.SQL("({}) <= ({})").format(self._columns, _literals(up_to)))
        return sql.SQL(" AND ").join(conditions)

    def _execute(self, statement: LiteralString, **values: Any) -> list[Any]:
        """Send the settings and the statement as one request, which is one transaction, and return its rows."""
        request = sql.SQL(f"{READ_COMMITTED}; {_COPY_TRIGGER_SETTINGS} {_FIND_OPERATORS} {statement}")
        with psycopg.Cursor(self._connection) as cursor:
            cursor.execute(request.format(**self._names, **values))
            while cursor.nextset():
                pass
            return cursor.fetchall() if cursor.description is not None else []


def _as_texts(columns: Sequence[sql.Identifier]) -> sql.Composable:
    return sql.SQL("ARRAY[{}::text]").format(sql.SQL("::text, ").join(columns))


def _literals(key: PrimaryKey) -> sql.Composable:
    """Return untyped literals, which take the types of the columns that they are compared with."""
    return sql.SQL(", ").join(map(sql.Literal, key))
