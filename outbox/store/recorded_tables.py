"""The tables that `outbox_record_changes` records or has recorded; see ``migrations/outbox/recorded_tables.sql``.

These queries need no privileges on those tables, and do not wait for their locks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, LiteralString

from psycopg import sql

from outbox.store.applications import relay_application

#: Planning the other queries takes far longer than these index scans, and most databases record no table.
_KINDS: Final = """
    SELECT EXISTS (SELECT FROM pg_catalog.pg_proc WHERE pronamespace = n.oid AND proname ~ '^_outbox_recording_'),
           pg_relation_size(state.oid) > 0, has_table_privilege(state.oid, 'SELECT')
    FROM pg_catalog.pg_namespace n
    LEFT JOIN pg_catalog.pg_class state ON relnamespace = n.oid AND relname = 'outbox_recordings'
    WHERE nspname = {schema_name} AND has_schema_privilege(n.oid, 'USAGE')
"""

#: A successor is an unrecorded table that has one of the recorded table's names. The CASE keeps the usual
#: match, the recorded table itself, from reading the other definitions.
_DEFINED: Final = """
    WITH recordings AS MATERIALIZED (
        SELECT *, definition ->> 'topic' AS topic FROM {schema}._outbox_definitions({topic})
    )
    SELECT topic, definition ->> 'type', relation::oid,
        format('%I.%s', {schema_name}, {schema}._outbox_recorder_name(topic)),
        coalesce((SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_catalog.pg_class
                  WHERE oid = relation), definition -> 'names' ->> -1),
        (SELECT min(name) FROM jsonb_array_elements_text(definition -> 'names') AS name, parse_ident(name) AS parts
         JOIN pg_catalog.pg_namespace n ON nspname = parts[1]::name
         JOIN pg_catalog.pg_class c ON relnamespace = n.oid AND relname = parts[2]::name AND relkind IN ('r', 'p')
         WHERE CASE WHEN c.oid = relation THEN false ELSE c.oid <> ALL (ARRAY(
             SELECT other.relation::oid FROM {schema}._outbox_definitions() other WHERE other.relation IS NOT NULL))
         END) AS successor,
        CASE WHEN relation IS NOT NULL THEN {schema}._outbox_fault(topic) END,
        ARRAY(SELECT ARRAY[field, listed, name] FROM {schema}._outbox_columns(relation, definition)
              WHERE field IS NOT NULL ORDER BY place),
        ARRAY(SELECT {schema}._outbox_members(relation) WHERE relation IS NOT NULL),
        ARRAY(SELECT member::regclass::text FROM {schema}._outbox_members(relation) AS member
              WHERE member <> relation AND NOT EXISTS (
                  SELECT FROM pg_catalog.pg_trigger
                  WHERE tgrelid = member AND tgname = 'outbox_truncate_partition' AND tgfoid = recorder)
              ORDER BY 1)
    FROM recordings
"""

#: A version is the time in microseconds. Any role can see a session's role and application.
_REMEMBERED: Final = """
    SELECT topic, name, is_filled, slow, stale, changed,
        CASE WHEN stale IS NOT NULL THEN date_part('epoch', clock_timestamp()) - changed / 1e6 END,
        (SELECT min(reason) FROM {schema}._outbox_shape(topic) AS present,
             {schema}._outbox_differences(shape, present) AS reason
         WHERE present IS NOT NULL),
        NOT shape ? 'unmaintained' AND EXISTS (
            SELECT FROM pg_catalog.pg_stat_activity
            WHERE application_name = {relay} AND datname = current_database()
                AND has_table_privilege(usesysid, outbox_recordings.tableoid, 'UPDATE'))
    FROM {schema}.outbox_recordings
"""

#: The transactions that hold a write lock on the table or a partition, including prepared ones. One that attaches a
#: partition can write to it before others see it, and holds only SHARE UPDATE EXCLUSIVE on the parent.
_WRITERS: Final = """
    WITH locks AS MATERIALIZED (SELECT * FROM pg_catalog.pg_locks WHERE granted)
    SELECT DISTINCT own.transactionid::text FROM locks own JOIN locks written USING (virtualtransaction)
    WHERE own.locktype = 'transactionid' AND written.relation = ANY (%s::oid[])
        AND written.mode IN ('RowExclusiveLock', 'ShareUpdateExclusiveLock')
        AND written.database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())
"""


@dataclass(frozen=True, slots=True)
class RecordedTable:
    """A table for which `outbox_record_changes` was called.

    Attributes:
        name: Qualified, and quoted as in SQL. If another table has replaced the recorded one, that table's name.
        type: The name for the event types. Empty if the recording was stopped.
        columns: The listed columns that exist, as the call takes them today. Empty if the recording was stopped.
        recorder: The trigger function's qualified name. None if the recording was stopped.
        oid: None if the recording was stopped or the table was dropped.
        members: The OIDs of the table and its partitions.
        fault: Why its changes are not reliably recorded, or None.
        dropped: A listed column that was dropped, if that is the fault.
        stale: Why its events may no longer describe its rows, or None.
        changed: The `Recording.changed` that covers `stale`. None until a relay or a migration has noted that reason.
        changed_seconds: The time since that reason was noted.
        awaits_relay: The reason is not noted yet, but a relay is connected that may note it and has not failed to.
        slow: Why its trigger function could not be renewed, or None.
        is_filled: False while some rows were never recorded with all of today's fields.
        is_state_hidden: The role cannot read ``outbox_recordings``, so the attributes from `stale` on are unknown.
        new_partitions: The partitions that have no TRUNCATE trigger, because they were created after the call.
    """

    name: str
    topic: str
    type: str = ""
    columns: Sequence[str] = ()
    recorder: str | None = None
    oid: int | None = None
    members: Sequence[int] = ()
    fault: str | None = None
    dropped: str | None = None
    stale: str | None = None
    changed: int | None = None
    changed_seconds: float | None = None
    awaits_relay: bool = False
    slow: str | None = None
    is_filled: bool = True
    is_state_hidden: bool = False
    new_partitions: Sequence[str] = ()

    @property
    def is_recorded(self) -> bool:
        """Whether the table and its recording still exist."""
        return self.oid is not None

    @property
    def reader(self) -> str:
        """The qualified name of the function through which a relay reads the table. Requires `recorder`."""
        return self._function("reading")

    @property
    def renewer(self) -> str:
        """The same for the function through which it renews the trigger function."""
        return self._function("renewing")

    def _function(self, purpose: str) -> str:
        schema, _, topic_hash = (self.recorder or "").rpartition("._outbox_recording_")
        return f"{schema}._outbox_{purpose}_{topic_hash}"


def recorded_tables(connection: Any, schema: str) -> list[RecordedTable]:
    """Return the tables that record or have recorded into the outbox in `schema`, by name.

    Accepts Django's connection too.
    """
    rows = partial(_rows, connection, schema)
    [(has_defined, has_state, can_read_state)] = rows(_KINDS) or [(False, False, False)]
    tables = [*_defined(rows(_DEFINED))] if has_defined else []
    if has_state and can_read_state:
        tables = [*_remembered(rows(_REMEMBERED), tables)]
    elif has_state:
        tables = [replace(table, is_state_hidden=True) for table in tables]
    return sorted(tables, key=lambda table: (table.name, table.is_recorded))


def recorded_topics(connection: Any, schema: str) -> set[str]:
    """Return the topics of the tables that are recorded now."""
    return {table.topic for table in recorded_tables(connection, schema) if table.is_recorded}


def table_of_topic(connection: Any, schema: str, topic: str) -> RecordedTable | None:
    """Return the table that records into a topic, without its stored state. Inspects no other one."""
    for table in _defined(_rows(connection, schema, _DEFINED, topic)):
        if table.is_recorded:
            return table
    return None


def open_writers(connection: Any, table: RecordedTable) -> set[str]:
    """Return the IDs of the open transactions that have written to the table."""
    return {xid for (xid,) in connection.execute(_WRITERS, (table.members,))}


def maintain_visible(connection: Any, schema: str) -> None:
    """Renew the trigger functions of the tables in the search path, and note their migrations."""
    with connection.cursor() as cursor:
        cursor.execute(sql.SQL("SELECT {}._outbox_renew_visible()").format(sql.Identifier(schema)).as_string(None))


def _rows(connection: Any, schema: str, query: LiteralString, topic: str | None = None) -> list[Any]:
    statement = sql.SQL(query).format(
        schema=sql.Identifier(schema), schema_name=schema, topic=topic, relay=relay_application(schema)
    )
    with connection.cursor() as cursor:
        cursor.execute(statement.as_string(None))
        return list(cursor.fetchall())


def _defined(rows: list[Any]) -> Iterator[RecordedTable]:
    for topic, event_type, oid, recorder, name, successor, fault, fields, members, new_partitions in rows:
        dropped = None
        if successor and oid is None:
            fault = "it was dropped and created again"
        elif successor:
            fault = f"it has taken an earlier name of the recorded table {name}"
        elif oid and not fault:
            dropped = next((listed for _, listed, column in fields if column is None), None)
            fault = dropped and f"its listed column {dropped} was dropped"
        yield RecordedTable(
            name=successor or name,
            topic=topic,
            type=event_type,
            columns=[_as_listed(column or listed, field) for field, listed, column in fields if column or oid is None],
            recorder=recorder,
            oid=oid,
            members=members,
            fault=fault,
            dropped=dropped,
            new_partitions=new_partitions,
        )


def _as_listed(column: str, field: str) -> str:
    return column if column == field else f"{column} AS {field}"


def _remembered(rows: list[Any], tables: list[RecordedTable]) -> Iterator[RecordedTable]:
    """Add their state to the tables. A topic that has only a state was stopped."""
    topics = {row[0] for row in rows}
    yield from (table for table in tables if table.topic not in topics)
    by_topic = {table.topic: table for table in tables}
    for topic, name, is_filled, slow, stale, changed, changed_seconds, unnoted, has_relay in rows:
        table = replace(by_topic.get(topic) or RecordedTable(name, topic), is_filled=is_filled, slow=slow)
        if unnoted:
            yield replace(table, stale=unnoted, awaits_relay=has_relay)
        else:
            yield replace(table, stale=stale, changed=changed, changed_seconds=changed_seconds)
