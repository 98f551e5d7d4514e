"""The catalog query for the objects of a branch that have privileges."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from psycopg import sql

#: Partitions and their sequences are found through their tables.
_SEQUENCES: Final = {"outbox": ["outbox_version"], "consumer": []}
#: Patterns for the functions that the migrations create. The names of private ones begin with an underscore.
_FUNCTIONS: Final = {
    "outbox": ["^outbox_(record|json|rules|wake|record_changes|stop_recording)$", "^_outbox(_[a-z]+)+$"],
    "consumer": ["^_consumer_key$"],
}

_OBJECTS: Final = """
    WITH home AS (
        SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = {schema}
    ), tables AS (
        SELECT c.oid FROM pg_catalog.pg_class c, home WHERE relnamespace = home.oid AND relname ~ {tables}
    ), objects (kind, name, owner, acl) AS (
        SELECT CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, oid::regclass::text, relowner, relacl
        FROM pg_catalog.pg_class WHERE oid IN (TABLE tables)
            OR oid IN (SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhparent IN (TABLE tables))
            OR relkind = 'S' AND oid IN (
                SELECT objid FROM pg_catalog.pg_depend WHERE classid = 'pg_catalog.pg_class'::regclass
                AND refclassid = classid AND refobjid IN (TABLE tables))
        UNION ALL
        SELECT 'FUNCTION', p.oid::regprocedure::text, proowner, proacl FROM pg_catalog.pg_proc p, home
        WHERE pronamespace = home.oid AND proname ~ ANY ({functions}::text[])
    )"""


def objects_clause(branch: str, schema: str, tables: Collection[str]) -> sql.Composed:
    """Return a WITH clause that defines `home`, `tables` and `objects`: the schema, its tables, and all objects.

    Args:
        tables: Names or regular expressions, each of which must match a table's whole name.
    """
    names = "|".join(sorted({*tables, *_SEQUENCES[branch]}))
    return sql.SQL(_OBJECTS).format(schema=schema, tables=f"^({names})$", functions=_FUNCTIONS[branch])
