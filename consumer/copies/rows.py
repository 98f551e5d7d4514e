"""The statements that write to a copy's table. The caller has locked the versions of the keys, which are distinct.

A LIMIT tells the planner how many rows a statement has, so that it looks them up by the primary key.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from consumer.copies.layout import Column, Layout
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


def write_rows(
    connection: Connection, layout: Layout, changes: Sequence[Change], fields: Collection[str]
) -> dict[str, list[str]]:
    """Make rows equal to the changes, whose payloads all have these fields. Other columns keep their values.

    Deletions come first, because they can free a unique value.

    Returns:
        The keys of the rows that were ``extra``, ``missing`` or ``different``.
    """
    written = {}
    if deletions := [change.key for change in changes if not change.payload]:
        [(deleted,)] = query(connection, _delete_statement(layout, deletions))
        written["extra"] = [deletions[place] for place in parse_places(deleted)]
    if saves := [change for change in changes if change.payload]:
        [(inserted, updated)] = query(connection, _save_statement(layout, saves, fields))
        written["missing"] = [saves[place].key for place in parse_places(inserted)]
        written["different"] = [saves[place].key for place in parse_places(updated)]
    return written


def parse_places(text: str | None) -> list[int]:
    """Parse the result of ``string_agg(place::text, ' ')``."""
    return list(map(int, text.split())) if text else []


def payloads_of(changes: Sequence[Change]) -> str:
    """Return a `bound` JSON array. It is large, so it belongs in the outermost string, where it is copied only once."""
    return bound(f"[{','.join([change.payload for change in changes if change.payload])}]")


def compared_rows(layout: Layout, changes: Sequence[Change], fields: Collection[str]) -> str:
    """Return a query for each change's key (k0, k1, …), values (v0, v1, …), place from 0, and ``is_different``.

    That is NULL if the row is missing. The statement must define ``payloads`` as a query for `payloads_of`.
    """
    columns = _columns(layout, fields)
    keys = layout.key_names()
    sources = [layout.key_records([change.key for change in changes])]
    if columns:
        types = [f"{identifier(field)} {each.field_type}" for field, each in layout.copied.items() if field in fields]
        sources.append(f"json_to_recordset((TABLE payloads)) AS ({', '.join(types)})")
    values = [f"{column.value(value)} AS {value}" for value, column in columns.items()]
    stored = ", ".join(f"c.{column.quoted}" for column in columns.values())
    given = ", ".join(f"g.{value}" for value in columns)
    return f"""
        SELECT g.*, (
            SELECT record_image_ne(ROW({stored}), ROW({given})) FROM {layout.name} c WHERE {layout.same_key("c")}
        ) AS is_different
        FROM (
            SELECT {", ".join(keys + values)}, place - 1 AS place
            FROM ROWS FROM ({", ".join(sources)}) WITH ORDINALITY AS parsed ({", ".join([*keys, *columns])}, place)
            LIMIT {len(changes)}) g"""


def _columns(layout: Layout, fields: Collection[str]) -> dict[str, Column]:
    """Return the columns that these fields set, by their names in `compared_rows`."""
    columns = [column for field, column in layout.copied.items() if field in fields]
    return {f"v{place}": column for place, column in enumerate(columns)}


def _delete_statement(layout: Layout, keys: Sequence[str]) -> str:
    return f"""
        WITH deleted AS (
            DELETE FROM {layout.name} c USING ({layout.key_rows(keys)}) g
            WHERE {layout.same_key("c")} RETURNING g.place
        )
        SELECT string_agg(place::text, ' ') FROM deleted
    """


def _save_statement(layout: Layout, changes: Sequence[Change], fields: Collection[str]) -> str:
    """Return a statement that inserts the missing rows, updates the different ones, and returns the places of both.

    An upsert would fail for an existing row that has a NOT NULL column whose field did not arrive.
    """
    columns = _columns(layout, fields)
    updated = "SELECT WHERE false"
    if columns:
        assignments = ", ".join(f"{column.quoted} = g.{value}" for value, column in columns.items())
        updated = f"""
            UPDATE {layout.name} c SET {assignments} FROM compared g
            WHERE g.is_different AND {layout.same_key("c")} RETURNING true"""
    names = ", ".join(column.quoted for column in (*layout.key, *columns.values()))
    return f"""
        WITH payloads AS (SELECT {payloads_of(changes)}::json
        ), compared AS MATERIALIZED ({compared_rows(layout, changes, fields)}
        ), updated AS ({updated}
        ), inserted AS (
            INSERT INTO {layout.name} ({names}) OVERRIDING SYSTEM VALUE
            SELECT {", ".join([*layout.key_names(), *columns])} FROM compared WHERE is_different IS NULL
        )
        SELECT string_agg(place::text, ' ') FILTER (WHERE is_different IS NULL),
            string_agg(place::text, ' ') FILTER (WHERE is_different)
        FROM compared
    """
