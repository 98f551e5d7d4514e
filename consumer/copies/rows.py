"""The statements that write to a copy's table. The caller has locked the versions of the keys, which are distinct.

A LIMIT tells the planner how many rows a statement has, so that it looks them up by the primary key.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec

from consumer.copies.layout import Layout
from consumer.copies.statements import identifier, query
from consumer.ledger.bound_values import bound
from consumer.ledger.statements import Connection


class Change(msgspec.Struct, frozen=True, gc=False):
    """The state of a row in the source.

    Attributes:
        key: As in an event.
        payload: A JSON object, or an empty string if the row does not exist.
    """

    key: str
    version: int
    payload: str


class Written(NamedTuple):
    """The number of rows that a write has changed."""

    inserted: int = 0
    updated: int = 0
    deleted: int = 0


def write_rows(connection: Connection, layout: Layout, changes: Sequence[Change], fields: Collection[str]) -> Written:
    """Make rows equal to the changes, whose payloads all have these fields. Other columns keep their values.

    Deletions come first, because they can free a unique value.
    """
    deletions = [change.key for change in changes if not change.payload]
    saves = [change for change in changes if change.payload]
    deleted = _delete(connection, layout, deletions) if deletions else 0
    if not saves:
        return Written(deleted=deleted)
    [(inserted, updated)] = query(connection, _save_statement(layout, saves, fields))
    return Written(inserted, updated, deleted)


def _delete(connection: Connection, layout: Layout, keys: Sequence[str]) -> int:
    statement = f"""
        WITH deleted AS (
            DELETE FROM {layout.name} c USING ({layout.key_rows(keys)}) g
            WHERE {layout.same_key("c")} RETURNING true
        )
        SELECT count(*) FROM deleted
    """
    [(deleted,)] = query(connection, statement)
    return int(deleted)


def _save_statement(layout: Layout, changes: Sequence[Change], fields: Collection[str]) -> str:
    """Return a statement that inserts the missing rows, updates the different ones, and counts both.

    An upsert would fail for an existing row that has a NOT NULL column whose field did not arrive.
    """
    columns = {field: column for field, column in layout.copied.items() if field in fields}
    keys = layout.key_names()
    values = [f"v{place}" for place in range(len(columns))]
    sources = [layout.key_records([change.key for change in changes])]
    selected = list(keys)
    updated = "SELECT WHERE false"
    if columns:
        payloads = bound("[" + ",".join([change.payload for change in changes]) + "]")
        definitions = ", ".join(f"{identifier(field)} {column.field_type}" for field, column in columns.items())
        sources.append(f"json_to_recordset({payloads}::json) AS ({definitions})")
        pairs = list(zip(columns.values(), values, strict=True))
        selected += [f"{column.value(value)} AS {value}" for column, value in pairs]
        assignments = ", ".join(f"{column.quoted} = g.{value}" for column, value in pairs)
        updated = f"""
            UPDATE {layout.name} c SET {assignments} FROM compared g
            WHERE g.is_different AND {layout.same_key("c")} RETURNING true"""
    stored = ", ".join(f"c.{column.quoted}" for column in columns.values())
    given = ", ".join(f"g.{value}" for value in values)
    names = ", ".join(column.quoted for column in (*layout.key, *columns.values()))
    return f"""
        WITH compared AS MATERIALIZED (
            SELECT g.*, (
                SELECT record_image_ne(ROW({stored}), ROW({given})) FROM {layout.name} c WHERE {layout.same_key("c")}
            ) AS is_different  -- NULL if the row is missing
            FROM (
                SELECT {", ".join(selected)}
                FROM ROWS FROM ({", ".join(sources)}) AS parsed ({", ".join(keys + values)}) LIMIT {len(changes)}) g
        ), updated AS ({updated}
        ), inserted AS (
            INSERT INTO {layout.name} ({names}) OVERRIDING SYSTEM VALUE
            SELECT {", ".join(keys + values)} FROM compared WHERE is_different IS NULL
        )
        SELECT count(*) FILTER (WHERE is_different IS NULL), count(*) FILTER (WHERE is_different) FROM compared
    """
