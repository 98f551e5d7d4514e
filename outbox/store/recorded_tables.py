"""The tables that `outbox_record_changes` records, as the catalog describes them (see the migration ``outbox_0016``).

These queries need no privileges, and take no locks on those tables.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

KEY_FUNCTION: Final = "_outbox_key__call_outbox_stop_recording_first"
PAYLOAD_FUNCTION: Final = "_outbox_payload__call_outbox_stop_recording_first"

#: Planning `_RECORDED` takes far longer than this index scan, and most databases record no table.
_ANY_RECORDED: Final = "SELECT 1 FROM pg_catalog.pg_proc WHERE proname ~ '^_outbox_changes_' LIMIT 1"

#: A trigger function belongs to the table that has its triggers, or else to the table that its comment names. That
#: table may have been dropped and created again. A member is the table or one of its partitions.
_RECORDED: Final = """
    WITH RECURSIVE functions AS (
        SELECT proowner, pronamespace,
            (SELECT min(tgrelid) FROM pg_catalog.pg_trigger
             WHERE tgfoid = p.oid AND tgparentid = 0 AND tgname IN ('outbox_changes', 'outbox_truncate')) AS triggered,
            (SELECT c.oid FROM pg_catalog.pg_class c
             WHERE relkind IN ('r', 'p') AND format('%%s.%%I', relnamespace::regnamespace, relname) = description
            ) AS named
        FROM pg_catalog.pg_proc p LEFT JOIN pg_catalog.pg_description ON (objoid, classoid) = (p.oid, p.tableoid)
        WHERE pronamespace = (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = %(schema)s)
            AND proname ~ '^_outbox_changes_'
    ), recorders AS (
        SELECT *, coalesce(triggered, named) AS root FROM functions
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
    ), missing AS (
        SELECT root FROM triggers WHERE on_rows IS NULL OR (member = root AND on_truncate IS NULL)
    ), disabled AS (
        SELECT root FROM triggers WHERE on_rows IN ('D', 'R') OR on_truncate IN ('D', 'R')
    ), replaced AS (
        SELECT root FROM recorders r WHERE named <> root AND NOT EXISTS (SELECT FROM recorders WHERE root = r.named)
    ), recorded_keys AS (
        SELECT root, array_agg(refobjsubid::smallint) AS columns
        FROM recorders r
        JOIN pg_catalog.pg_proc k ON k.proname = %(key_function)s AND k.pronamespace = r.pronamespace
        JOIN pg_catalog.pg_depend ON (classid, objid, refobjid) = (k.tableoid, k.oid, root) AND refobjsubid > 0
        GROUP BY root
    ), same_key AS (
        SELECT root FROM recorded_keys JOIN pg_catalog.pg_constraint ON conrelid = root AND contype = 'p'
        WHERE conkey @> columns AND conkey <@ columns
    ), hidden AS (
        SELECT root FROM recorders
        JOIN pg_catalog.pg_class c ON c.oid = root
        JOIN pg_catalog.pg_roles o ON o.oid = proowner
        WHERE NOT has_table_privilege(proowner, root, 'SELECT') OR (
            relrowsecurity AND NOT rolsuper AND NOT rolbypassrls
            AND (relforcerowsecurity OR NOT pg_has_role(proowner, relowner, 'USAGE')))
    )
    SELECT
        c.oid,
        format('%%s.%%I', relnamespace::regnamespace, relname) AS name,
        ARRAY(SELECT member FROM members WHERE root = c.oid) AS members,
        CASE
            WHEN c.oid IN (TABLE missing) THEN 'its trigger was dropped, as by DROP COLUMN with CASCADE'
            WHEN c.oid IN (TABLE disabled) THEN 'its trigger is disabled'
            WHEN c.oid IN (TABLE replaced) THEN 'it was renamed, and a table that is not recorded has taken its name'
            WHEN c.oid NOT IN (TABLE same_key) THEN 'its primary key has changed'
            WHEN c.oid IN (TABLE hidden) THEN 'the role that records it cannot read all its rows'
        END AS fault,
        ARRAY(SELECT member::regclass::text FROM triggers WHERE root = c.oid AND on_truncate IS NULL ORDER BY 1)
            AS new_partitions
    FROM pg_catalog.pg_class c WHERE c.oid IN (SELECT root FROM recorders)
    ORDER BY name
"""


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


def recorded_tables(connection: Any, schema: str) -> list[RecordedTable]:
    """Return the tables that record into the outbox in `schema`, by name. Accepts Django's connection too."""
    with connection.cursor() as cursor:
        cursor.execute(_ANY_RECORDED)
        if cursor.fetchone() is None:
            return []
        cursor.execute(_RECORDED, {"schema": schema, "key_function": KEY_FUNCTION})
        return [RecordedTable(*row) for row in cursor.fetchall()]
