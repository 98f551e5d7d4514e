"""Snapshots of recorded tables, which wait in ``outbox_snapshots`` for kept copies to read them.

Invariants:

* Every change with a version below a snapshot's floor is in the snapshot. The caller therefore takes the floor, and
  then waits for the table's `open_writers`, before it calls `take`.
* A row and the latest version of its key are read in one database snapshot, so the version tells a copy whether it is
  only behind. No row is locked.
* All pages of a snapshot commit together.
"""

from __future__ import annotations

from typing import Any, Final, LiteralString

import psycopg
from psycopg import sql

from outbox.postgres import isolation, row_security
from outbox.store.recorded_tables import RecordedTable, recorded_tables, table_of_topic
from outbox.store.statements import Connection
from outbox.transport.redis.outboxes import Recording
from outbox.transport.redis.snapshots import SnapshotPage

#: A page ends with the entry that reaches this size.
_PAGE_BYTES: Final = 1 << 19
#: Bounds the space of a topic's snapshots. A copy that loses its snapshot starts again with a newer one.
_KEPT_SNAPSHOTS: Final = 3
_TABLES: Final = ("outbox", "outbox_recordings", "outbox_snapshots")

_DESCRIBE: Final = """
    SELECT EXISTS (SELECT FROM {outbox_snapshots}), topic, type, key, fields, repaired, listed, changed,
        stale IS NOT NULL, (shape ->> 'unrecorded')::bigint
    FROM (SELECT) one_row LEFT JOIN (
        SELECT definition ->> 'topic' AS topic, definition ->> 'type' AS type, named.*
        FROM {schema}._outbox_definitions(), LATERAL (
            SELECT array_agg(name ORDER BY place) FILTER (WHERE field IS NULL AND name IS NOT NULL) AS key,
                   array_agg(field ORDER BY place) FILTER (WHERE field IS NOT NULL AND name IS NOT NULL) AS fields
            FROM {schema}._outbox_columns(relation, definition)) named
        WHERE relation IS NOT NULL
    ) recordings ON true
    LEFT JOIN {outbox_recordings} USING (topic)
"""

#: See `SnapshotPage.data`.
_TAKE: Final = """
    WITH events AS (
        SELECT key, max(version) AS version, max(version) FILTER (WHERE type = {deleted}) AS deletion
        FROM {outbox} WHERE topic = {topic} AND type IN ({saved}, {deleted}) AND key IS NOT NULL GROUP BY key
    ), entries AS (
        SELECT convert_to(key, 'UTF8') || zero || coalesce(convert_to(version::text, 'UTF8'), '') || zero
            || coalesce(convert_to(payload, 'UTF8'), '') || zero AS entry
        FROM {reader}(NULL) FULL JOIN events USING (key), decode('00', 'hex') AS zero
        WHERE payload IS NOT NULL OR version = deletion OFFSET 0
    ), numbered AS (
        SELECT entry, row_number() OVER earlier - 1 AS position, sum(length(entry)) OVER earlier / {page_bytes} AS page
        FROM entries WINDOW earlier AS (ROWS UNBOUNDED PRECEDING)
    )
    INSERT INTO {outbox_snapshots} (topic, floor, position, entries, data)
    SELECT {topic}, {floor}, min(position), count(*), string_agg(entry, '') FROM numbered GROUP BY page
"""
_TAKE_EMPTY: Final = """
    INSERT INTO {outbox_snapshots} (topic, floor, position, entries, data) VALUES ({topic}, {floor}, 0, 0, '')
"""
_DELETE_OLDEST: Final = """
    DELETE FROM {outbox_snapshots} WHERE topic = {topic} AND floor IN (
        SELECT floor FROM {outbox_snapshots} WHERE topic = {topic} AND position = 0
        ORDER BY floor DESC OFFSET {kept})
"""

#: A scan is the transaction that holds the advisory lock, whose key pg_locks splits in two. Behind a pooler, nothing
#: else identifies its backend. The outbox's own DDL does not count, because it gives up at once and is retried.
_IS_BLOCKING: Final = """
    WITH locks AS MATERIALIZED (
        SELECT * FROM pg_catalog.pg_locks
        WHERE database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()))
    SELECT EXISTS (
        SELECT FROM locks scan JOIN locks held USING (pid) JOIN locks awaited ON awaited.relation = held.relation
        LEFT JOIN pg_catalog.pg_index ON indexrelid = awaited.relation
        WHERE scan.locktype = 'advisory' AND scan.granted
            AND (scan.classid::bigint << 32 | scan.objid::bigint) = hashtextextended({name}, 0)
            AND held.granted AND NOT awaited.granted
            AND coalesce(indrelid, awaited.relation) IN (SELECT {schema}._outbox_members({table}::oid))
            AND awaited.locktype = 'relation' AND awaited.mode = 'AccessExclusiveLock')
"""

_READ: Final = """
    WITH chosen AS (
        SELECT min(floor) AS floor FROM {outbox_snapshots} WHERE topic = {topic} AND floor >= {floor}
    )
    UPDATE {outbox_snapshots} SET read_at = clock_timestamp()
    WHERE topic = {topic} AND floor = (TABLE chosen) AND position = (
        SELECT position FROM {outbox_snapshots}
        WHERE topic = {topic} AND floor = (TABLE chosen)
            AND position <= CASE WHEN (TABLE chosen) = {floor} THEN {position} ELSE 0 END
        ORDER BY position DESC LIMIT 1)
    RETURNING floor, position, (
        SELECT last.position + last.entries FROM {outbox_snapshots} last
        WHERE last.topic = {topic} AND last.floor = (TABLE chosen) ORDER BY last.position DESC LIMIT 1), data
"""

_DELETE_UNREAD: Final = """
    DELETE FROM {outbox_snapshots} WHERE (topic, floor) IN (
        SELECT topic, floor FROM {outbox_snapshots}
        GROUP BY topic, floor HAVING max(read_at) < clock_timestamp() - make_interval(secs => {seconds}))
"""


class Unreadable(Exception):
    """A topic's table cannot be the source of a snapshot. The message says why."""


class Snapshots:
    """The statements for one schema. Connections are in autocommit mode."""

    def __init__(self, schema: str) -> None:
        self._schema = schema
        self._scan_lock = f"{schema}.outbox_snapshots"

    def describe(self, connection: Connection, epoch: int, identity: str) -> tuple[dict[str, Recording], bool]:
        """Return the recorded tables by topic, and whether any snapshot is stored. Takes no lock on those tables."""
        rows = self._execute(connection, _DESCRIBE).fetchall()
        recordings = {}
        for _, topic, event_type, key, fields, repaired, listed, changed, is_stale, unrecorded in rows:
            if topic is not None:
                recordings[topic] = Recording(
                    type=event_type,
                    key=key or [],
                    fields=fields or [],
                    epoch=epoch,
                    repaired=repaired or 0,
                    listed=listed or 0,
                    identity=identity,
                    changed=changed or 0,
                    is_stale=is_stale,
                    unrecorded=unrecorded or 0,
                )
        return recordings, rows[0][0]

    def has_recordings(self, connection: Connection) -> bool:
        """Return whether any table is recorded. Unlike `describe`, it needs no privilege."""
        return any(table.is_recorded for table in recorded_tables(connection, self._schema))

    def refusal(self, connection: Connection, table: RecordedTable) -> str | None:
        """Return why privileges keep this role from taking a table's snapshot, with the remedy. Takes no lock."""
        statement = "SELECT {schema}._outbox_snapshot_refusal(current_user, {table}::oid)"
        [(refusal,)] = self._execute(connection, statement, table=table.oid)
        return str(refusal) if refusal else None

    def source(self, connection: Connection, topic: str) -> RecordedTable:
        """Return a topic's table.

        Raises:
            Unreadable: There is none, or its rows may not be those that the events describe.
        """
        table = table_of_topic(connection, self._schema, topic)
        if table is None:
            raise Unreadable(f"topic {topic} has no recorded table")
        if table.fault and not table.dropped:
            raise Unreadable(f"table {table.name} is not recorded reliably, because {table.fault}")
        return table

    def next_version(self, connection: Connection) -> int:
        """Return a version that is below all those taken later."""
        [(version,)] = self._execute(connection, "SELECT {schema}._outbox_next_version()")
        return int(version)

    def take(self, connection: Connection, table: RecordedTable, floor: int) -> int | None:
        """Store a snapshot and return its number of pages, or None if another relay is taking one.

        Scans the table and the outbox.

        Raises:
            Unreadable: See `source` and `refusal`.
            psycopg.errors.LockNotAvailable: A migration has locked the table.
        """
        if refusal := self.refusal(connection, table):  # the reader's own error would be logged without its text
            raise Unreadable(refusal)
        names = {"topic": table.topic, "floor": floor, "reader": sql.SQL(table.reader)}
        with isolation.transaction(connection):
            lock = "SELECT pg_try_advisory_xact_lock(hashtextextended({name}, 0))"
            [(is_alone,)] = self._execute(connection, lock, name=self._scan_lock)
            if not is_alone:
                return None
            self._execute(connection, "SET LOCAL jit = off")
            self._execute(connection, "SET LOCAL statement_timeout = 0")  # a scan that is cut short would be repeated
            self._execute(connection, "SET LOCAL lock_timeout = '1s'")  # other tables' snapshots wait meanwhile
            # This locks the table. One that is rewritten after a statement has begun appears empty to that statement.
            self._execute(connection, "SELECT FROM {reader}(0)", **names)
            if self.source(connection, table.topic).oid != table.oid:
                raise Unreadable(f"table {table.name} was replaced")
            types = {"saved": f"{table.type}.saved", "deleted": f"{table.type}.deleted"}
            pages = self._execute(connection, _TAKE, page_bytes=_PAGE_BYTES, **types, **names).rowcount
            if not pages:
                self._execute(connection, _TAKE_EMPTY, **names)
            self._execute(connection, _DELETE_OLDEST, kept=_KEPT_SNAPSHOTS, **names)
        return pages

    def is_blocking(self, connection: Connection, table: RecordedTable) -> bool:
        """Return whether DDL on the table, its partitions or their indexes waits for a `take` of another connection."""
        [(is_blocking,)] = self._execute(connection, _IS_BLOCKING, name=self._scan_lock, table=table.oid)
        return bool(is_blocking)

    def read(self, connection: Connection, topic: str, floor: int, position: int) -> SnapshotPage | None:
        """Return the page that a `SnapshotRequest` asks for, if it is stored. Uses the primary key."""
        row = self._execute(connection, _READ, topic=topic, floor=floor, position=position).fetchone()
        return SnapshotPage(*row) if row else None

    def delete_unread(self, connection: Connection, seconds: float) -> None:
        """Delete the snapshots of which no page was stored or read for that long."""
        self._execute(connection, _DELETE_UNREAD, seconds=seconds)

    def _execute(self, connection: Connection, statement: LiteralString, **values: Any) -> psycopg.Cursor[Any]:
        tables = {name: sql.Identifier(self._schema, name) for name in _TABLES}
        names = {"schema": sql.Identifier(self._schema), **tables, **values}
        query = row_security.compose(statement, names, _TABLES)
        return connection.execute(query, binary=True)
