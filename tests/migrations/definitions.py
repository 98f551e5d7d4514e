"""Describe a schema's objects as text, for comparing two schemas on one server."""

from __future__ import annotations

import difflib
from collections import defaultdict
from typing import Any

import psycopg
from psycopg import sql

#: By the name of a table, view, sequence or function, the lines that describe it.
Definitions = dict[str, list[str]]

#: The rows are (name, section, place in the section, text). Owners and OIDs are left out. So are the NOT NULL
#: constraints that PostgreSQL 18 lists, because the columns show them in every version.
_CATALOG = """
    WITH home AS (
        SELECT oid FROM pg_namespace WHERE nspname = %s
    ), relations AS (
        SELECT * FROM pg_class WHERE relnamespace = (TABLE home) AND relkind NOT IN ('i', 'I')
    )
    SELECT relname::text, 1, 0, concat_ws(
        E'\\n', 'kind ' || relkind::text, 'persistence ' || relpersistence::text, 'options ' || reloptions::text,
        'TOAST options ' || (SELECT reloptions::text FROM pg_class WHERE oid = r.reltoastrelid),
        'replica identity ' || relreplident::text, 'row security ' || relrowsecurity || ' ' || relforcerowsecurity,
        'partition by ' || pg_get_partkeydef(oid), 'partition bound ' || pg_get_expr(relpartbound, oid),
        'parent ' || (SELECT string_agg(inhparent::regclass::text, ', ') FROM pg_inherits WHERE inhrelid = r.oid),
        'privileges ' || nullif(relacl, acldefault('r', relowner))::text,
        'comment ' || obj_description(oid, 'pg_class'))
    FROM relations r
    UNION ALL
    SELECT relname, 2, attnum, concat_ws(
        ' ', 'column', attname, format_type(atttypid, atttypmod), CASE WHEN attnotnull THEN 'NOT NULL' END,
        'DEFAULT ' || pg_get_expr(adbin, adrelid), 'identity ' || nullif(attidentity::text, ''),
        'generated ' || nullif(attgenerated::text, ''), 'COLLATE ' || nullif(attcollation, typcollation)::regcollation,
        'storage ' || nullif(attstorage, typstorage)::text, 'compression ' || nullif(attcompression::text, ''),
        'statistics ' || nullif(attstattarget, -1), 'options ' || attoptions::text, 'privileges ' || attacl::text,
        'comment ' || col_description(attrelid, attnum))
    FROM relations r
    JOIN pg_attribute ON attrelid = r.oid AND attnum > 0 AND NOT attisdropped
    JOIN pg_type t ON t.oid = atttypid
    LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
    UNION ALL
    SELECT relname, 3, 0, concat_ws(
        ' ', 'constraint', conname, pg_get_constraintdef(c.oid), obj_description(c.oid, 'pg_constraint'))
    FROM relations r JOIN pg_constraint c ON conrelid = r.oid AND contype <> 'n'
    UNION ALL
    SELECT relname, 4, 0, concat_ws(
        ' ', pg_get_indexdef(indexrelid), 'valid ' || indisvalid, obj_description(indexrelid, 'pg_class'))
    FROM relations r JOIN pg_index ON indrelid = r.oid
    UNION ALL
    SELECT relname, 5, 0, concat_ws(
        ' ', pg_get_triggerdef(t.oid), 'enabled ' || tgenabled::text, obj_description(t.oid, 'pg_trigger'))
    FROM relations r JOIN pg_trigger t ON tgrelid = r.oid AND NOT tgisinternal
    UNION ALL
    SELECT relname, 6, 0, pg_get_ruledef(w.oid) FROM relations r JOIN pg_rewrite w ON ev_class = r.oid
    UNION ALL
    SELECT relname, 7, 0, 'policy ' || p::text
    FROM relations JOIN pg_policies p ON schemaname = %s AND tablename = relname
    UNION ALL
    SELECT relname, 8, 0, format(
        'sequence %%s start %%s increment %%s range %%s to %%s cache %%s cycle %%s',
        seqtypid::regtype, seqstart, seqincrement, seqmin, seqmax, seqcache, seqcycle)
    FROM relations r JOIN pg_sequence ON seqrelid = r.oid
    UNION ALL
    SELECT proname, 9, 0, concat_ws(
        E'\\n', pg_get_functiondef(oid), 'privileges ' || proacl::text, 'comment ' || obj_description(oid, 'pg_proc'))
    FROM pg_proc WHERE pronamespace = (TABLE home)
    UNION ALL
    SELECT coalesce(o.name, o.identity), 10, 0, o.type  -- any other object, such as a type
    FROM pg_depend, pg_identify_object(classid, objid, objsubid) o
    WHERE refclassid = 'pg_namespace'::regclass AND refobjid = (TABLE home)
        AND classid NOT IN ('pg_class'::regclass, 'pg_proc'::regclass)
    ORDER BY 1, 2, 3, 4
"""
#: Each table with its timestamp columns, whose values depend on when it was built.
_TABLES = """
    SELECT relname, ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND atttypid = %s::regtype)
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = %s AND relkind = 'r'
"""


def read_definitions(connection: psycopg.Connection[Any], schema: str) -> Definitions:
    """Describe the objects and rows of a schema. Indentation and empty lines are dropped."""
    definitions: Definitions = defaultdict(list)
    for name, _, _, text in connection.execute(_CATALOG, (schema, schema)):
        definitions[name] += [line.strip() for line in text.splitlines() if line.strip()]
    for name, timestamps in connection.execute(_TABLES, ("timestamptz", schema)).fetchall():
        rows = sql.SQL("SELECT (to_jsonb(t) - %s::text[])::text FROM {} t ORDER BY 1")
        for (row,) in connection.execute(rows.format(sql.Identifier(schema, name)), (timestamps,)):
            definitions[name].append(f"row {row}")
    return dict(definitions)


def diff(migrated: Definitions, declared: Definitions) -> str:
    """Return a unified diff for each object that differs between the migrations and a schema file."""
    lines: list[str] = []
    for name in sorted(migrated.keys() | declared.keys()):
        old = migrated.get(name, [])
        new = declared.get(name, [])
        lines += difflib.unified_diff(old, new, f"{name} (migrations)", f"{name} (schema.sql)", n=2, lineterm="")
    return "\n".join(lines)
