"""The statements that write to a copy's table. The caller has locked the versions of the keys, which are distinct.

A LIMIT tells the planner how many rows a statement has, so that it looks them up by the primary key.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec

from consumer.copies.cascades import cascades_of, refuse_cascades
from consumer.copies.columns import Column
from consumer.copies.layout import Layout, converted_rows
from consumer.copies.payloads import Payloads
from consumer.copies.statements import identifier, query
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

    Raises:
        ValueError: A column cannot hold a value exactly. The caller must roll back.
        SettingsError: See `refuse_cascades`. The caller must roll back.
    """
    written = {}
    if deletions := [change.key for change in changes if not change.payload]:
        [(deleted, altered, cascades)] = query(connection, _delete_statement(layout, deletions))
        layout.reject_altered(altered)
        refuse_cascades(connection, layout.name, cascades)
        written["extra"] = [deletions[place] for place in parse_places(deleted)]
    if saves := [change for change in changes if change.payload]:
        [(inserted, updated, altered)] = query(connection, _save_statement(layout, saves, fields))
        layout.reject_altered(altered)
        written["missing"] = [saves[place].key for place in parse_places(inserted)]
        written["different"] = [saves[place].key for place in parse_places(updated)]
    return written


def rewrite_keys(connection: Connection, layout: Layout, keys: Mapping[str, str]) -> list[str]:
    """Replace each key with an equal one that has another form, and return the new keys of the rows that exist."""
    new_keys = list(keys.values())
    names = zip(layout.key, layout.key_names(), strict=True)
    assignments = [f"{column.quoted} = given.{name}" for column, name in names if column.has_several_forms]
    statement = f"""
        WITH updated AS (
            UPDATE {layout.name} c SET {", ".join(assignments)}
            FROM ({layout.key_rows(list(keys))}) g JOIN ({layout.key_rows(new_keys)}) given USING (place)
            WHERE {layout.same_key("c")} RETURNING g.place
        )
        SELECT string_agg(place::text, ' ') FROM updated
    """
    [(updated,)] = query(connection, statement)
    return [new_keys[place] for place in parse_places(updated)]


def parse_places(text: str | None) -> list[int]:
    """Parse the result of ``string_agg(place::text, ' ')``."""
    return list(map(int, text.split())) if text else []


def payloads_of(layout: Layout, changes: Sequence[Change], fields: Collection[str]) -> Payloads:
    return Payloads(layout, [change.payload for change in changes if change.payload and fields], fields)


def compared_rows(layout: Layout, changes: Sequence[Change], payloads: Payloads) -> str:
    """Return `converted_rows` for each change's key (k0, k1, …) and values (v0, v1, …), with ``is_different``.

    That is NULL if the row is missing. The statement must define ``payloads`` as a query for `Payloads.array`.
    """
    columns = _columns(payloads)
    conversions = {column: payloads.conversion(column, name) for name, column in columns.items()}
    sources = [layout.key_records([change.key for change in changes])]
    if columns:
        types = [f"{identifier(field)} {conversions[each].parsed_type}" for field, each in payloads.columns.items()]
        sources.append(f"json_to_recordset((TABLE payloads)) AS ({', '.join(types)})")
    names = [*layout.key_names(), *columns]
    rows = converted_rows(sources, names, layout.key_conversions() | conversions, len(changes))
    stored = ", ".join(f"c.{column.quoted}" for column in columns.values())
    given = ", ".join(f"g.{value}" for value in columns)
    return f"""
        SELECT g.*, (
            SELECT record_image_ne(ROW({stored}), ROW({given})) FROM {layout.name} c WHERE {layout.same_key("c")}
        ) AS is_different
        FROM ({rows}) g"""


def _columns(payloads: Payloads) -> dict[str, Column]:
    """Return the columns that the payloads set, by their names in `compared_rows`."""
    return {f"v{place}": column for place, column in enumerate(payloads.columns.values())}


def _delete_statement(layout: Layout, keys: Sequence[str]) -> str:
    """The search for cascades costs more to plan than the deletion, so it is omitted without foreign keys."""
    cascades = "NULL"
    if layout.may_have_triggers and layout.schema is not None:  # a rehearsal does not know other consumers' copies
        cascades = cascades_of(layout.oid, layout.copies)
    return f"""
        WITH given AS MATERIALIZED ({layout.key_rows(keys)}), deleted AS (
            DELETE FROM {layout.name} c USING given g WHERE {layout.same_key("c")} RETURNING g.place
        )
        SELECT string_agg(place::text, ' '), (SELECT min(altered) FROM given), {cascades} FROM deleted
    """


def _save_statement(layout: Layout, changes: Sequence[Change], fields: Collection[str]) -> str:
    """Return a statement that inserts the missing rows, updates the different ones, and returns the places of both.

    An upsert would fail for an existing row that has a NOT NULL column whose field did not arrive.
    """
    payloads = payloads_of(layout, changes, fields)
    columns = _columns(payloads)
    updated = "SELECT WHERE false"
    if columns:
        assignments = ", ".join(f"{column.quoted} = g.{value}" for value, column in columns.items())
        updated = f"""
            UPDATE {layout.name} c SET {assignments} FROM compared g
            WHERE g.is_different AND {layout.same_key("c")} RETURNING true"""
    names = ", ".join(column.quoted for column in (*layout.key, *columns.values()))
    return f"""
        WITH payloads AS (SELECT {payloads.array()}
        ), compared AS MATERIALIZED ({compared_rows(layout, changes, payloads)}
        ), updated AS ({updated}
        ), inserted AS (
            INSERT INTO {layout.name} ({names}) OVERRIDING SYSTEM VALUE
            SELECT {", ".join([*layout.key_names(), *columns])} FROM compared WHERE is_different IS NULL
        )
        SELECT string_agg(place::text, ' ') FILTER (WHERE is_different IS NULL),
            string_agg(place::text, ' ') FILTER (WHERE is_different), min(altered)
        FROM compared
    """
