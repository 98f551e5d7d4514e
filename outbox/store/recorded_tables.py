"""The tables that `outbox_record_changes` records, as the catalog describes them (see the migration ``outbox_0016``).

These queries need no privileges, and take no locks on those tables.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from psycopg.rows import kwargs_row

from outbox.store.statements import Connection

KEY_FUNCTION: Final = "_outbox_key__call_outbox_stop_recording_first"
PAYLOAD_FUNCTION: Final = "_outbox_payload__call_outbox_stop_recording_first"

#: A trigger function belongs to the table that has its triggers, or else to the table that its comment names. That
#: table may have been dropped and created again.
_RECORDED: Final = """
    WITH RECURSIVE recorders AS (
        SELECT p.proowner, p.pronamespace, coalesce(
            (SELECT min(tgrelid) FROM pg_catalog.pg_trigger
             WHERE tgfoid = p.oid AND tgparentid = 0 AND tgname IN ('outbox_changes', 'outbox_truncate')),
            (SELECT c.oid FROM pg_catalog.pg_class c
             WHERE relkind IN ('r', 'p') AND format('%%s.%%I', relnamespace::regnamespace, relname) = description)
        ) AS root
        FROM pg_catalog.pg_proc p LEFT JOIN pg_catalog.pg_description ON (objoid, classoid) = (p.oid, p.tableoid)
        WHERE pronamespace = (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = %(schema)s)
            AND proname ~ '^_outbox_changes_'
    ), members (root, member) AS (
        SELECT root, root FROM recorders
        UNION
        SELECT root, inhrelid FROM members JOIN pg_catalog.pg_inherits ON inhparent = member
    ), triggers AS (
        SELECT root, member, row_trigger.tgenabled AS on_rows, truncate_trigger.tgenabled AS on_truncate
        FROM members
        LEFT JOIN pg_catalog.pg_trigger row_trigger
            ON row_trigger.tgrelid = member AND row_trigger.tgname = 'outbox_changes'
        LEFT JOIN pg_catalog.pg_trigger truncate_trigger
            ON truncate_trigger.tgrelid = member
            AND truncate_trigger.tgname = CASE member
                WHEN root THEN 'outbox_truncate' ELSE 'outbox_truncate_partition' END
    )
    SELECT DISTINCT ON (name)
        c.oid,
        format('%%s.%%I', c.relnamespace::regnamespace, c.relname) AS name,
        ARRAY(SELECT member FROM members WHERE root = c.oid) AS members,
        CASE
            WHEN EXISTS (SELECT FROM triggers WHERE root = c.oid AND (
                on_rows IS NULL OR member = root AND on_truncate IS NULL))
            THEN 'missing'
            WHEN EXISTS (SELECT FROM triggers WHERE root = c.oid AND (
                on_rows IN ('D', 'R') OR on_truncate IN ('D', 'R')))
            THEN 'disabled'
            WHEN NOT EXISTS (
                SELECT FROM pg_catalog.pg_constraint, LATERAL (
                    SELECT array_agg(refobjsubid::smallint) AS used
                    FROM pg_catalog.pg_proc k JOIN pg_catalog.pg_depend ON (classid, objid) = (k.tableoid, k.oid)
                    WHERE k.proname = %(key_function)s AND k.pronamespace = r.pronamespace
                        AND refobjid = c.oid AND refobjsubid > 0
                ) key_function
                WHERE conrelid = c.oid AND contype = 'p' AND conkey @> used AND conkey <@ used)
            THEN 'key'
            WHEN NOT has_table_privilege(o.oid, c.oid, 'SELECT')
                OR c.relrowsecurity AND NOT (o.rolsuper OR o.rolbypassrls)
                    AND (c.relforcerowsecurity OR NOT pg_has_role(o.oid, c.relowner, 'USAGE'))
            THEN 'hidden'
        END AS fault,
        ARRAY(SELECT member::regclass::text FROM triggers WHERE root = c.oid AND on_truncate IS NULL ORDER BY 1)
            AS new_partitions
    FROM recorders r JOIN pg_catalog.pg_class c ON c.oid = r.root JOIN pg_catalog.pg_roles o ON o.oid = r.proowner
    ORDER BY name
"""

_FAULTS: Final = {
    "missing": "its trigger was dropped, as by DROP … CASCADE",
    "disabled": "its trigger is disabled",
    "key": "its primary key has changed",
    "hidden": "the role that records it cannot read all its rows",
}


@dataclass(frozen=True, slots=True)
class RecordedTable:
    """A table for which `outbox_record_changes` was called.

    Attributes:
        name: Qualified, and quoted as in SQL.
        members: The OIDs of the table and its partitions.
        fault: Why its changes are not reliably recorded, or None.
        new_partitions: The partitions that have no TRUNCATE trigger, because they were created after the call.
    """

    oid: int
    name: str
    members: list[int]
    fault: str | None
    new_partitions: list[str]


def recorded_tables(connection: Connection, schema: str) -> list[RecordedTable]:
    """Return the tables that record into the outbox in `schema`, by name."""
    with connection.cursor(row_factory=kwargs_row(_table)) as cursor:
        return cursor.execute(_RECORDED, {"schema": schema, "key_function": KEY_FUNCTION}).fetchall()


def _table(oid: int, name: str, members: list[int], fault: str | None, new_partitions: list[str]) -> RecordedTable:
    return RecordedTable(oid, name, members, fault and _FAULTS[fault], new_partitions)
