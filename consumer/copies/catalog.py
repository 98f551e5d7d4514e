"""Read a copy's table from the catalog, and check it.

Nothing is cached, so a migration of the table takes effect with the next transaction.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
import psycopg

from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Column, Layout
from consumer.copies.statements import Transaction, identifier, literal, query
from consumer.ledger.statements import Connection
from outbox.errors import SettingsError
from outbox.text.exceptions import SafeError

#: A subquery for the JSON of a `_Table`, or NULL. It takes no lock.
_DESCRIBE: Final = """(
    SELECT json_build_array(c.oid::bigint, c.relnamespace::regnamespace::text || '.' || quote_ident(c.relname), (
        SELECT coalesce(json_agg(json_build_array(
            attname, concat_ws(' ', attrelid, attnum, atttypid, atttypmod), format_type(atttypid, atttypmod),
            (SELECT proname FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_type t ON p.oid = typoutput
             WHERE t.oid = atttypid),
            (SELECT proname FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_type t ON p.oid = typoutput
             WHERE t.oid = (SELECT typelem FROM pg_catalog.pg_type WHERE oid = atttypid)),
            array_position(conkey, attnum), attgenerated <> '' OR attidentity = 'a' AND attnum <> ALL (conkey),
            attnotnull AND NOT atthasdef AND attidentity = ''
        ) ORDER BY attnum), '[]')
        FROM pg_catalog.pg_attribute LEFT JOIN pg_catalog.pg_constraint ON conrelid = c.oid AND contype = 'p'
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped))::text
    FROM pg_catalog.pg_class c WHERE {relation} AND relkind IN ('r', 'p'))"""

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


def describing(copy: KeptCopy, qualified_name: str | None = None) -> str:
    """Return a subquery whose result `parse_layout` takes.

    Args:
        qualified_name: `Layout.name`, for a connection that lacks the application's search path and privileges.
    """
    if qualified_name is None:
        return _DESCRIBE.format(relation=f"c.oid = to_regclass({literal(copy.table)})")
    parts = f"parse_ident({literal(qualified_name)})"
    schema = f"(SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = ({parts})[1]::name)"
    return _DESCRIBE.format(relation=f"c.relname = ({parts})[2]::name AND c.relnamespace = {schema}")


def parse_layout(copy: KeptCopy, description: str | None) -> Layout:
    """Return the layout for a result of `describing`.

    Raises:
        SettingsError: The table, its primary key or a listed column is missing.
    """
    if description is None:
        raise SettingsError(
            f"table {copy.table} does not exist or is not a table; create it with the source's primary key"
        )
    table = msgspec.json.decode(description, type=_Table)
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
    return Layout(table.oid, table.name, key, copied, others)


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


def check_copies(consumer: str, copies: Sequence[KeptCopy], transaction: Transaction) -> list[tuple[KeptCopy, str]]:
    """Return the copies with their qualified names.

    Raises:
        SettingsError: See `check_table`. Also if a name is invalid, or two copies have the same table.
        DatabaseUnavailable: PostgreSQL failed.
    """
    tables: dict[str, KeptCopy] = {}
    for copy in copies:
        try:
            with transaction() as connection:
                name = check_table(connection, copy).name
        except SettingsError as error:
            raise SettingsError(f"consumer {consumer}: keep_copy: {error}") from None
        except psycopg.Error as error:
            raise SettingsError(
                f"consumer {consumer}: keep_copy: table {copy.table}: {SafeError(error).summary()}"
            ) from None
        if name in tables:
            raise SettingsError(f"consumer {consumer}: keep_copy: table {name} is a copy of two topics")
        tables[name] = copy
    return [(copy, name) for name, copy in tables.items()]
