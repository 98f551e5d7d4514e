"""The versions of a copy's rows: one row of ``entity_versions`` per key.

It is the row that handlers with ``across_types`` share, and it is locked in the same order. Workers with such handlers
and workers with the copy can therefore run together.

Invariant: a key's version is advanced, and thus locked, before its row is written in the same transaction.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from consumer.copies.layout import Layout
from consumer.copies.rows import Change
from consumer.copies.statements import identifier, literal, query
from consumer.ledger.statements import Connection, ConsumerQueries, number_array
from consumer.ledger.versions import SHARED


class Standing(NamedTuple):
    """The places of some entries, counted from 0.

    Attributes:
        superseded: The copy has a newer version.
        behind: The copy had not reached the entry's own version.
    """

    superseded: set[int]
    behind: set[int]


class CopyVersions:
    """The statements for one copy in one transaction."""

    def __init__(self, connection: Connection, ledger: ConsumerQueries, topic: str, layout: Layout) -> None:
        self._connection = connection
        self._layout = layout
        self._schema = ledger.schema
        self._table = identifier(ledger.schema, "entity_versions")
        self._scope = f"{literal(ledger.consumer)}, {literal(topic)}, {literal(SHARED)}"

    def advance(self, keys: Sequence[str], versions: Sequence[int]) -> set[int]:
        """Lock and raise the versions of distinct keys. Return the places of those that have a newer version."""
        given = self._parsed(keys, versions)
        statement = f"""
            WITH given AS MATERIALIZED ({given}), advanced AS ({self._upsert("version", "true")})
            SELECT string_agg(place::text, ' ') FROM given WHERE key NOT IN (TABLE advanced)
        """
        [(superseded,)] = query(self._connection, statement)
        return _places(superseded)

    def list_entries(self, entries: Sequence[Change], floor: int) -> Standing:
        """Like `advance`, for a snapshot. A row that it lists gets at least its floor, which marks the row as listed.

        Raises:
            psycopg.errors.UniqueViolation: A concurrent event has given one of several keys its first version. They
                are inserted without ON CONFLICT, which would add a quarter to the cost of a fill. Try fewer entries.
        """
        deletions = _array([place for place, entry in enumerate(entries) if not entry.payload])
        parsed = self._parsed([entry.key for entry in entries], [entry.version for entry in entries])
        has_version = self._with_versions("ARRAY(SELECT key FROM parsed)")
        statement = f"""
            WITH parsed AS MATERIALIZED ({parsed}), given AS MATERIALIZED (
                SELECT *, {len(entries)} > 1 AND key NOT IN ({has_version}) AS is_new,
                    CASE WHEN place = ANY ({deletions}) THEN version ELSE greatest(version, {floor}) END AS target
                FROM parsed
            ), inserted AS ({self._insert("target", "is_new")}
            ), advanced AS ({self._upsert("target", "NOT is_new")})
            SELECT string_agg(place::text, ' ') FILTER (WHERE NOT is_new AND key NOT IN (TABLE advanced)),
                string_agg(place::text, ' ') FILTER (WHERE version > 0 AND version > {self._stored("given.key")})
            FROM given
        """
        [(superseded, behind)] = query(self._connection, statement)
        return Standing(_places(superseded), _places(behind))

    def unlisted_after(self, key: str | None, limit: int, floor: int) -> tuple[list[str], str | None]:
        """Examine the copy's next rows, in the order of its primary key.

        Returns:
            The keys of those whose version is missing or below `floor`, and the last key. That is None at the end.
        """
        layout = self._layout
        columns = ", ".join(layout.key_names("c"))
        condition = "true" if key is None else layout.follows("c", key)
        statement = f"""
            WITH examined AS MATERIALIZED (
                SELECT ARRAY(
                    SELECT {layout.key_text(layout.key_names("c"), self._schema)} FROM {layout.name} c
                    WHERE {condition} ORDER BY {columns} LIMIT {limit}) AS keys
            )
            SELECT to_json(ARRAY(
                SELECT unnest(keys) EXCEPT {self._with_versions("keys")} AND version >= {floor}
            ))::text, keys[cardinality(keys)]
            FROM examined
        """
        [(unlisted, last)] = query(self._connection, statement)
        return msgspec.json.decode(unlisted), last

    def _parsed(self, keys: Sequence[str], versions: Sequence[int]) -> str:
        """Return a query for each key, its version and its place."""
        layout = self._layout
        names = layout.key_names()
        return f"""
            SELECT {layout.key_text(names, self._schema)} AS key, version, place - 1 AS place
            FROM ROWS FROM ({layout.key_records(keys)}, unnest({_array(versions)}))
                WITH ORDINALITY AS changes ({", ".join(names)}, version, place)"""

    def _insert(self, version: str, condition: str) -> str:
        return f"""
            INSERT INTO {self._table} AS v (consumer, topic, type, key, version)
            SELECT {self._scope}, key, {version} FROM given WHERE {condition} ORDER BY key COLLATE "C"
        """

    def _upsert(self, version: str, condition: str) -> str:
        """Return a statement that returns the keys that have no newer version."""
        return f"""{self._insert(version, condition)}
            ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = excluded.version, updated_at = now()
            WHERE coalesce(v.version, 0) <= excluded.version RETURNING key"""

    def _with_versions(self, keys: str) -> str:
        """Return a query for the keys in an array that have a row. It is one index scan."""
        return f"SELECT key FROM {self._table} WHERE (consumer, topic, type) = ({self._scope}) AND key = ANY ({keys})"

    def _stored(self, key: str) -> str:
        """Return SQL for a key's version as of the statement's start."""
        return f"""coalesce((
            SELECT v.version FROM {self._table} v WHERE (v.consumer, v.topic, v.type, v.key) = ({self._scope}, {key})
        ), 0)"""


def _array(numbers: Sequence[int]) -> str:
    return f"'{number_array(numbers)}'::bigint[]"


def _places(text: str | None) -> set[int]:
    return set(map(int, text.split())) if text else set()
