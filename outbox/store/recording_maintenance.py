"""Renew the trigger functions of recorded tables, and note their migrations; see ``recording_maintenance.sql``.

Invariants:

* A recorded table is locked only in ACCESS SHARE mode, so only its TRUNCATE and DDL wait. The check of a new
  partition releases that lock before it scans the outbox.
* No statement waits for a recorded table's lock for longer than a second.
* Every step can be repeated, or run by several processes at once. All state is in ``outbox_recordings``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, LiteralString

import psycopg
from psycopg import sql

from outbox.postgres import isolation
from outbox.store.recorded_tables import RecordedTable, table_of_topic
from outbox.store.statements import Connection

#: Rows from before an attachment come first in a partition, so a sample of its first rows finds them.
_SAMPLE_ROWS: Final = 1000
#: The events of a new partition are usually among this many newest ones, which saves a scan of the outbox.
_RECENT_EVENTS: Final = 100_000

#: Any change of a catalog row gives it another xmin. Comparing those costs far less than `_outbox_shape`.
#: A table with a locked part is left out, because it cannot be maintained yet. Trying the table itself first saves
#: a wait for each of its partitions.
_SURVEY: Final = """
    SELECT topic,
           hashtextextended(concat(
               (state -> 'shape') - 'unmaintained', state -> 'slow', relation, parts, {schema}._outbox_can_note(),
               (SELECT xmin FROM pg_catalog.pg_proc WHERE oid = recorder),
               ARRAY(SELECT concat(xmin, {schema}._outbox_labels(atttypid)) FROM pg_catalog.pg_attribute
                     WHERE attrelid = relation ORDER BY attnum),
               ARRAY(SELECT oid FROM pg_catalog.pg_constraint WHERE conrelid = relation AND contype = 'p')), 0),
           state ->> 'slow' IS NOT NULL OR NOT {schema}._outbox_can_note(),
           CASE WHEN state ->> 'stale' IS NOT NULL AND {schema}._outbox_can_note()
               THEN (state ->> 'changed')::bigint END
    FROM (SELECT * FROM {schema}._outbox_definitions()
          WHERE {schema}._outbox_has_pages(relation) IS NOT NULL OFFSET 0) d
    CROSS JOIN concat(definition ->> 'topic') AS topic
    CROSS JOIN {schema}._outbox_state(topic) AS state
    CROSS JOIN LATERAL (
        SELECT array_agg(concat_ws(
                   ' ', member, (SELECT xmin FROM pg_catalog.pg_class WHERE oid = member), has_pages,
                   ARRAY(SELECT xmin FROM pg_catalog.pg_trigger WHERE tgrelid = member ORDER BY tgname)
               ) ORDER BY member) AS parts,
               bool_or(has_pages IS NULL) AS is_locked
        FROM {schema}._outbox_members(relation) AS member, {schema}._outbox_has_pages(member) AS has_pages
    ) members
    WHERE NOT is_locked
"""

_NEW_PARTITIONS: Final = """
    SELECT (part ->> 'relation')::oid
    FROM {schema}._outbox_pairs({schema}._outbox_state({topic}) -> 'shape', {schema}._outbox_shape({topic}))
    WHERE is_new AND {schema}._outbox_can_note()
"""

#: Hashes stand for the keys, which could otherwise reach the server's log with the next statement.
_SAMPLE: Final = "SELECT ARRAY(SELECT hashtextextended(key, 0) FROM {reader}({rows}, {partition}::oid))"
#: A partition that was rewritten after the transaction's snapshot appears empty. The function sees the new file.
_IS_REWRITTEN: Final = """
    SELECT EXISTS (
        SELECT FROM pg_catalog.pg_class WHERE oid = {partition}::oid AND relfilenode <> pg_relation_filenode(oid))
"""

#: `_outbox_note_shape` explains ``since``.
_IS_RECORDED: Final = """
    WITH sample AS MATERIALIZED (
        SELECT unnest({hashes}::bigint[])
    ), latest AS (
        SELECT DISTINCT ON (key) hashtextextended(key, 0) AS hash, type FROM {schema}.outbox
        WHERE topic = {topic} AND hashtextextended(key, 0) IN (TABLE sample)
            AND version > (SELECT coalesce((shape ->> 'since')::bigint, changed) FROM {schema}.outbox_recordings
                           WHERE topic = {topic})
            AND position > coalesce((SELECT max(position) FROM {schema}.outbox) - {events}::bigint, 0)
        ORDER BY key, version DESC
    )
    SELECT NOT EXISTS (TABLE sample EXCEPT SELECT hash FROM latest WHERE type = {saved})
"""

_CLEAR_REPORT: Final = """
    UPDATE {schema}.outbox_recordings SET stale = NULL, is_filled = false
    WHERE topic = (
        SELECT topic FROM {schema}.outbox_recordings
        WHERE topic = {topic} AND changed = {changed} AND stale IS NOT NULL FOR UPDATE SKIP LOCKED)
"""

_NOTE_FAILURE: Final = """
    SELECT {schema}._outbox_flag(jsonb_build_object('topic', {topic}::text), ARRAY['unmaintained'])
"""


class _Rewritten(Exception):
    """A migration has rewritten the partition during its check."""


@dataclass(frozen=True, slots=True)
class Condition:
    """What a relay polls about a recorded table.

    Attributes:
        digest: Changes with anything that maintenance depends on, except the recording role's privileges.
        is_slow: The last renewal has failed, or the role cannot note whether it has.
        reported_change: `RecordedTable.changed`, while the table is reported as stale.
    """

    digest: int
    is_slow: bool
    reported_change: int | None


class RecordingMaintenance:
    """The statements for one schema. Connections are in autocommit mode."""

    def __init__(self, schema: str) -> None:
        self._schema = schema

    def survey(self, connection: Connection) -> dict[str, Condition]:
        """Return the tables' conditions by topic. Reads only the catalog and ``outbox_recordings``."""
        return {topic: Condition(*condition) for topic, *condition in self._execute(connection, _SURVEY)}

    def maintain_all(self, connection: Connection) -> list[str]:
        """Maintain each table, and leave its new partitions to a relay. Return the topics of the locked ones."""
        locked = []
        for (topic,) in self._execute(connection, "SELECT definition ->> 'topic' FROM {schema}._outbox_definitions()"):
            if not self._maintain(connection, topic, [], []):
                locked.append(topic)
        return locked

    def maintain(self, connection: Connection, topic: str) -> bool:
        """Maintain a table, and compare its new partitions with the events. Return False if it is locked."""
        recorded = []
        unrecorded = []
        for (partition,) in self._execute(connection, _NEW_PARTITIONS, topic=topic):
            try:
                is_recorded = self._is_recorded(connection, topic, partition)
            except (psycopg.errors.LockNotAvailable, _Rewritten):
                return False
            if is_recorded:
                recorded.append(partition)
            else:
                unrecorded.append(partition)
        return self._maintain(connection, topic, recorded, unrecorded)

    def clear_report(self, connection: Connection, topic: str, changed: int) -> None:
        """End the report of a change that every reader has repaired. A later reader with handlers needs the rows."""
        self._execute(connection, _CLEAR_REPORT, topic=topic, changed=changed)

    def note_failure(self, connection: Connection, topic: str) -> None:
        """Tell the status that nothing will repair the table's changes. The next maintenance that succeeds ends it."""
        self._execute(connection, _NOTE_FAILURE, topic=topic)

    def _maintain(self, connection: Connection, topic: str, recorded: list[int], unrecorded: list[int]) -> bool:
        statement = "SELECT {schema}._outbox_maintain({topic}, {recorded}::oid[], {unrecorded}::oid[])"
        with isolation.transaction(connection):
            [(is_done,)] = self._execute(connection, statement, topic=topic, recorded=recorded, unrecorded=unrecorded)
        return bool(is_done)

    def _is_recorded(self, connection: Connection, topic: str, partition: int) -> bool:
        """Return whether the partition's first rows provably have events. May scan the outbox."""
        table = table_of_topic(connection, self._schema, topic)
        if table is None:
            return False
        try:
            return any(self._has_events(connection, table, partition, events) for events in (_RECENT_EVENTS, None))
        except psycopg.ProgrammingError:  # the role may not take snapshots, or the recording has a fault
            return False

    def _has_events(self, connection: Connection, table: RecordedTable, partition: int, events: int | None) -> bool:
        with connection.transaction():
            # The queries share one snapshot, so a recorded row's event is visible too.
            self._execute(connection, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            self._execute(connection, "SET LOCAL jit = off")
            self._execute(connection, "SET LOCAL statement_timeout = 0")  # a scan that is cut short would be repeated
            self._execute(connection, "SET LOCAL lock_timeout = '1s'")
            with connection.transaction(force_rollback=True):  # the rollback to its savepoint releases the locks
                [(hashes,)] = self._execute(
                    connection, _SAMPLE, reader=sql.SQL(table.reader), rows=_SAMPLE_ROWS, partition=partition
                )
            [(is_rewritten,)] = self._execute(connection, _IS_REWRITTEN, partition=partition)
            if is_rewritten:
                raise _Rewritten
            [(has_events,)] = self._execute(
                connection,
                _IS_RECORDED,
                hashes=hashes,
                topic=table.topic,
                events=events,
                saved=f"{table.type}.saved",
            )
        return bool(has_events)

    def _execute(self, connection: Connection, statement: LiteralString, **values: Any) -> list[Any]:
        cursor = connection.execute(sql.SQL(statement).format(schema=sql.Identifier(self._schema), **values))
        return cursor.fetchall() if cursor.description else []
