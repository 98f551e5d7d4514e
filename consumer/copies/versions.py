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
from consumer.ledger.statements import Connection, ConsumerQueries
from consumer.ledger.versions import SHARED


class Exceptions(NamedTuple):
    """The places of the changes that `CopyVersions.advance` singles out, counted from 0.

    Attributes:
        superseded: The copy has a newer version.
        behind: The copy had not reached the change's own version.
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

    def advance(self, changes: Sequence[Change], floor: int | None = None) -> Exceptions:
        """Raise the versions to those of the changes, whose keys are distinct. Locks them, and uses the primary key.

        Args:
            floor: For entries of a snapshot, its floor. The rows that it lists get at least that version, which marks
                them as listed. A change's version is then 0 if the outbox has no event for it.

        Raises:
            psycopg.errors.UniqueViolation: A concurrent event has given one of several entries its first version. They
                are inserted without ON CONFLICT, which would add a quarter to the cost of a fill. Try fewer entries.
        """
        layout = self._layout
        keys = layout.key_names()
        versions = _array([change.version for change in changes])
        target = "version"
        is_behind = "false"
        is_new = "false"
        if floor is not None:
            deletions = _array([place for place, change in enumerate(changes) if not change.payload])
            target = f"CASE WHEN place - 1 = ANY ({deletions}) THEN version ELSE greatest(version, {floor}) END"
            is_behind = f"version > 0 AND version > {self._stored('given.key')}"
        if floor is not None and len(changes) > 1:
            is_new = f"key NOT IN ({self._with_versions('ARRAY(SELECT key FROM parsed)')})"
        insert = (
            f"INSERT INTO {self._table} AS v (consumer, topic, type, key, version) SELECT {self._scope}, key, target"
        )
        statement = f"""
            WITH parsed AS MATERIALIZED (
                SELECT {layout.key_text(keys, self._schema)} AS key, version, {target} AS target, place - 1 AS place
                FROM ROWS FROM ({layout.key_records([change.key for change in changes])}, unnest({versions}))
                    WITH ORDINALITY AS changes ({", ".join(keys)}, version, place)
            ), given AS MATERIALIZED (
                SELECT *, {is_new} AS is_new FROM parsed ORDER BY key COLLATE "C"
            ), inserted AS (
                {insert} FROM given WHERE is_new
            ), advanced AS (
                {insert} FROM given WHERE NOT is_new
                ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = excluded.version, updated_at = now()
                WHERE coalesce(v.version, 0) <= excluded.version
                RETURNING key
            )
            SELECT string_agg(place::text, ' ') FILTER (WHERE NOT is_new AND key NOT IN (TABLE advanced)),
                string_agg(place::text, ' ') FILTER (WHERE {is_behind})
            FROM given
        """
        [(superseded, behind)] = query(self._connection, statement)
        return Exceptions(_places(superseded), _places(behind))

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

    def _with_versions(self, keys: str) -> str:
        """Return a query for the keys in an array that have a row. It is one index scan."""
        return f"SELECT key FROM {self._table} WHERE (consumer, topic, type) = ({self._scope}) AND key = ANY ({keys})"

    def _stored(self, key: str) -> str:
        """Return SQL for a key's version as of the statement's start."""
        return f"""coalesce((
            SELECT v.version FROM {self._table} v WHERE (v.consumer, v.topic, v.type, v.key) = ({self._scope}, {key})
        ), 0)"""


def _array(numbers: Sequence[int]) -> str:
    return "'{" + ",".join(map(str, numbers)) + "}'::bigint[]"


def _places(text: str | None) -> set[int]:
    return set(map(int, text.split())) if text else set()
