"""Read a copy's table from the catalog, and check it.

Nothing is cached, so a migration of the table takes effect with the next transaction.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

import msgspec
import psycopg

from consumer.copies.cascades import cascades_of, refuse_cascades
from consumer.copies.columns import Column
from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.copies.statements import Transaction, identifier, literal, query
from consumer.ledger.statements import Connection
from outbox.errors import SettingsError
from outbox.text.exceptions import SafeError

#: A subquery for the JSON of a `_Table`, or NULL. It takes no lock. A domain over an array has no typelem.
#: Every transaction of a copy plans it, and each subquery adds to that cost.
_DESCRIBE: Final = """(
    SELECT json_build_array(c.oid::bigint, c.relnamespace::regnamespace::text || '.' || quote_ident(c.relname), (
        SELECT coalesce(json_agg(json_build_array(
            attname, concat_ws(' ', attrelid, attnum, atttypid, atttypmod), format_type(atttypid, atttypmod),
            split_part(t.typoutput::text, '.', -1),
            CASE WHEN t.typoutput = 'pg_catalog.array_out'::regproc THEN (
                WITH RECURSIVE bases (base, element) AS (
                    SELECT t.typbasetype, t.typelem
                    UNION ALL SELECT typbasetype, typelem FROM bases JOIN pg_catalog.pg_type ON oid = base
                )
                SELECT split_part(typoutput::text, '.', -1) FROM pg_catalog.pg_type
                WHERE oid = (SELECT element FROM bases WHERE base = 0)) END,
            array_position(conkey, attnum), attgenerated <> '' OR attidentity = 'a' AND attnum <> ALL (conkey),
            attnotnull AND NOT atthasdef AND attidentity = '',
            (SELECT collisdeterministic FROM pg_catalog.pg_collation WHERE oid = attcollation) IS NOT FALSE
        ) ORDER BY attnum), '[]')
        FROM pg_catalog.pg_attribute LEFT JOIN pg_catalog.pg_constraint ON conrelid = c.oid AND contype = 'p',
            LATERAL (
                SELECT typoutput, typbasetype, typelem FROM pg_catalog.pg_type WHERE oid = atttypid OFFSET 0) t
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped),
        relhastriggers OR relhasrules OR relhassubclass, {is_source})::text
    FROM pg_catalog.pg_class c WHERE {relation} AND relkind IN ('r', 'p'))"""

#: Whether the table ``c`` is recorded into the topic; see ``migrations/outbox/recorded_tables.sql``. A clone has the
#: triggers, but not the marker.
_IS_SOURCE: Final = """EXISTS (
    SELECT FROM pg_catalog.pg_trigger
    WHERE tgrelid = c.oid AND NOT tgisinternal AND strpos(tgfoid::regproc::text, {recorder}) > 0 AND EXISTS (
        SELECT FROM pg_catalog.pg_statistic_ext
        WHERE stxrelid = coalesce(pg_partition_root(c.oid), c.oid) AND starts_with(stxname, {recorder})))"""

_ACCESS: Final = """
    SELECT current_user::text AS role,
        row_security_active({oid}) AS hides_rows,
        (SELECT string_agg(privilege, ', ') FROM unnest('{{SELECT,INSERT,UPDATE,DELETE}}'::text[]) AS privilege
         WHERE NOT has_table_privilege({oid}, privilege)) AS lacking,
        (SELECT min(opcnamespace::regnamespace::text) FROM pg_catalog.pg_index, pg_catalog.pg_opclass o
         WHERE indrelid = {oid} AND indisprimary AND o.oid = ANY (indclass) AND NOT pg_opclass_is_visible(o.oid)
        ) AS hidden_schema
"""


class _Table(msgspec.Struct, array_like=True, frozen=True):
    oid: int
    name: str
    columns: list[Column]
    may_have_triggers: bool
    is_source: bool


def describing(copy: KeptCopy, qualified_name: str | None = None) -> str:
    """Return a subquery whose result `parse_layout` takes.

    Args:
        qualified_name: `Layout.name`, for a connection that lacks the application's search path and privileges.
    """
    relation = f"c.oid = to_regclass({literal(copy.table)})"
    if qualified_name is not None:
        relation = _has_name(literal(qualified_name))
    recorder = "_outbox_recording_" + hashlib.sha256(copy.topic.encode()).hexdigest()[:16]  # _outbox_recorder_name
    is_source = _IS_SOURCE.format(recorder=literal(recorder))
    return _DESCRIBE.format(relation=relation, is_source=is_source)


def crash_mark(name: str) -> str:
    """Return a subquery for `State.crash_mark`, given an expression for `Layout.name`.

    Crash recovery empties unlogged tables, and also resets the statistics. A promoted standby has its own.
    """
    return f"""(
        WITH RECURSIVE parts AS (
            SELECT c.oid FROM pg_catalog.pg_class c WHERE {_has_name(name)}
            UNION ALL SELECT inhrelid FROM pg_catalog.pg_inherits JOIN parts ON inhparent = parts.oid
        )
        SELECT (SELECT concat(extract(epoch FROM stats_reset)) FROM pg_catalog.pg_stat_get_archiver())
        FROM parts WHERE (SELECT relpersistence FROM pg_catalog.pg_class c WHERE c.oid = parts.oid) = 'u' LIMIT 1)"""


def _has_name(name: str) -> str:
    """Return a condition on the row ``c`` of pg_class. Unlike a cast to regclass, it needs no privilege."""
    parts = f"parse_ident({name})"
    schema = f"(SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = ({parts})[1]::name)"
    return f"c.relname = ({parts})[2]::name AND c.relnamespace = {schema}"


def may_alter_writes(connection: Connection, layout: Layout) -> bool:
    """Return whether the table or a partition has a rule, or a trigger that is not part of a foreign key."""
    if not layout.may_have_triggers:
        return False
    statement = f"""
        SELECT bool_or(relhasrules OR EXISTS (
            SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = c.oid AND NOT tgisinternal))
        FROM pg_catalog.pg_class c
        WHERE c.oid = ANY ({layout.oid}::oid || ARRAY(SELECT relid::oid FROM pg_partition_tree({layout.oid}::oid)))
    """
    [(may_alter,)] = query(connection, statement)
    return bool(may_alter)


def cascading_tables(connection: Connection, name: str) -> list[str]:
    """Return the tables whose foreign keys delete or change their rows when the table with this name loses one."""
    statement = f"""
        SELECT DISTINCT conrelid::regclass::text FROM pg_catalog.pg_constraint, pg_catalog.pg_class c
        WHERE {_has_name(literal(name))} AND confrelid = c.oid AND confdeltype IN ('c', 'n', 'd') AND conparentid = 0
        ORDER BY 1
    """
    return [table for (table,) in query(connection, statement)]


def parse_layout(copy: KeptCopy, description: str | None, schema: str | None = None) -> Layout:
    """Return the layout for a result of `describing`. For `schema`, see `Layout.schema`.

    Raises:
        SettingsError: The table, its primary key or a listed column is missing, or the table is the copy's source.
    """
    if description is None:
        raise SettingsError(
            f"table {copy.table} does not exist or is not a table; create it with the source's primary key"
        )
    table = msgspec.json.decode(description, type=_Table)
    if table.is_source:
        raise SettingsError(
            f"table {table.name} is recorded into topic {copy.topic}, so it is the source, and a copy would overwrite "
            "its rows with older ones; check the database's URL and the table's name. Only if this database is a "
            "clone that has become the consumer's, call outbox_stop_recording for the table in it"
        )
    key = sorted((column for column in table.columns if column.key_place), key=lambda column: column.key_place or 0)
    if not key:
        raise SettingsError(f"table {table.name} has no primary key; give it that of the source")
    for column in key:
        if column.is_generated:
            raise SettingsError(
                f"column {column.name!r} of table {table.name} is in the key, so it cannot be generated"
            )
    writable = {column.name: column for column in table.columns if not column.is_generated}
    fields = {name: name for name in writable} if copy.fields is None else copy.fields
    for name in fields:
        if name not in writable:
            raise SettingsError(f"table {table.name} has no column {name!r} to copy into; it has {', '.join(writable)}")
    copied = {field: writable[name] for name, field in fields.items() if not writable[name].key_place}
    others = [column for name, column in writable.items() if not column.key_place and name not in fields]
    copies = [each.table for each in copy.all_copies]
    return Layout(table.oid, table.name, key, copied, others, table.may_have_triggers, schema, copies)


def read_layout(connection: Connection, copy: KeptCopy) -> Layout:
    """Return the table's layout. See `parse_layout`."""
    [(description,)] = query(connection, f"SELECT {describing(copy)}")
    return parse_layout(copy, description)


def check_table(connection: Connection, copy: KeptCopy) -> Layout:
    """Like `read_layout`, but also raise SettingsError if no row could be stored or compared."""
    layout = read_layout(connection, copy)
    for column in layout.others:
        if column.is_required:
            raise SettingsError(
                f"column {column.name!r} of table {layout.name} is not copied, so it needs a default in the "
                "database or must allow NULL"
            )
    [(role, hides_rows, lacking, hidden_schema)] = query(connection, _ACCESS.format(oid=f"{layout.oid}::oid"))
    if lacking:
        raise SettingsError(
            f"role {role} lacks privileges; run: GRANT {lacking} ON {layout.name} TO {identifier(role)}"
        )
    if hides_rows:
        raise SettingsError(f"row-level security can hide rows of table {layout.name} from role {role}")
    if hidden_schema:  # a citext key would be compared as text, and thus in another order than its index has
        raise SettingsError(
            f"the primary key of table {layout.name} has operators in schema {hidden_schema}; add it to the search path"
        )
    return layout


def check_copies(
    consumer: str, copies: Sequence[KeptCopy], transaction: Transaction
) -> tuple[dict[KeptCopy, str], dict[KeptCopy, SettingsError]]:
    """Return the qualified name of each copy that passes `check_table` and `refuse_cascades`, and the others' errors.

    Raises:
        SettingsError: Two copies have the same table.
        DatabaseUnavailable: PostgreSQL failed.
    """
    subject = f"consumer {consumer}: keep_copy"
    tables: dict[KeptCopy, str] = {}
    errors = {}
    for copy in copies:
        try:
            with transaction() as connection:
                layout = check_table(connection, copy)
                [(cascades,)] = query(connection, f"SELECT {cascades_of(layout.oid, layout.copies)}")
                refuse_cascades(connection, layout.name, cascades)
        except SettingsError as error:
            errors[copy] = SettingsError(f"{subject}: {error}")
        except psycopg.Error as error:
            errors[copy] = SettingsError(f"{subject}: table {copy.table}: {SafeError(error).summary()}")
        else:
            if layout.name in tables.values():
                raise SettingsError(f"{subject}: table {layout.name} is a copy of two topics")
            tables[copy] = layout.name
    return tables, errors
