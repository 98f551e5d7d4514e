"""The versions of a copy's rows: one row of ``entity_versions`` per key.

It is the row that handlers with ``across_types`` share, and it is locked in the same order. Workers with such handlers
and workers with the copy can therefore run together.

Invariant: a key's version is advanced, and thus locked, before its row is written in the same transaction.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

import msgspec

from consumer.copies.layout import Layout
from consumer.copies.rows import Change, compared_rows, parse_places, payloads_of
from consumer.copies.statements import identifier, literal, query
from consumer.ledger.bound_values import bound
from consumer.ledger.statements import Connection, ConsumerQueries, number_array, text_array
from consumer.ledger.versions import SHARED

#: `Suspect.fault`, from a row of `compared_rows`.
_FAULT_OF_SAVE: Final = """
    CASE WHEN is_different OR other_form IS NOT NULL THEN 'different' WHEN is_different IS NULL THEN 'missing' END"""
_FAULT_OF_DELETION: Final = "CASE WHEN is_different IS NOT NULL THEN 'extra' END"
#: `Standing.other_forms`, from the rows of `CopyVersions._parsed`.
_OTHER_FORMS: Final = "json_object_agg(place, other_form) FILTER (WHERE other_form IS NOT NULL)::text"


class Standing(NamedTuple):
    """The places of some entries, counted from 0.

    Attributes:
        superseded: The copy has a newer version.
        unreached: The copy had not reached the entry's own version. Only `list_entries` finds these.
        other_forms: The key of the entry's row, if that has another form; see `forms`.
    """

    superseded: set[int]
    unreached: set[int]
    other_forms: dict[int, str]


class Suspect(NamedTuple):
    """An entry whose row is not equal, or has not reached the entry's version.

    Attributes:
        key: In the form of `keys_after`.
        fault: ``missing``, ``different`` or ``extra``. None if the row is equal.
        version: That of the row, or 0.
        other_form: As in `Standing`.
    """

    entry: Change
    key: str
    fault: str | None
    version: int
    other_form: str | None


class Examined(NamedTuple):
    """The keys of all saves and deletions among some entries, in the form of `keys_after`, and the suspects."""

    saved: list[str]
    deleted: list[str]
    suspects: list[Suspect]

    def saved_rows(self) -> list[str]:
        """Return `saved`, with each key in the form that its row has."""
        other_forms = {each.key: each.other_form for each in self.suspects if each.other_form is not None}
        return [other_forms.get(key, key) for key in self.saved]


class CopyVersions:
    """The statements for one copy in one transaction. They raise ValueError as in `Layout.reject_altered`."""

    def __init__(self, connection: Connection, ledger: ConsumerQueries, topic: str, layout: Layout) -> None:
        self._connection = connection
        self._layout = layout
        self._table = identifier(ledger.schema, "entity_versions")
        self._topic = topic
        self._scope = _scope(ledger.consumer, topic)

    def advance(self, keys: Sequence[str], versions: Sequence[int]) -> Standing:
        """Lock the versions of distinct keys, and raise those that are not newer."""
        given = self._parsed(keys, versions)
        statement = f"""
            WITH given AS MATERIALIZED ({given}), advanced AS ({self._upsert("version", "true")})
            SELECT string_agg(place::text, ' ') FILTER (WHERE key NOT IN (TABLE advanced)), NULL,
                {_OTHER_FORMS}, min(altered)
            FROM given
        """
        return self._standing(statement)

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
                string_agg(place::text, ' ') FILTER (WHERE version > 0 AND version > {self._stored("given.key")}),
                {_OTHER_FORMS}, min(altered)
            FROM given
        """
        return self._standing(statement)

    def _standing(self, statement: str) -> Standing:
        [(superseded, unreached, other_forms, altered)] = query(self._connection, statement)
        self._layout.reject_altered(altered)
        forms = msgspec.json.decode(other_forms or "{}", type=dict[int, str])
        return Standing(set(parse_places(superseded)), set(parse_places(unreached)), forms)

    def examine(self, entries: Sequence[Change], fields: Collection[str]) -> Examined:
        """Compare entries with their rows. A row and its version are read in one snapshot, and nothing is locked."""
        saves = [entry for entry in entries if entry.payload]
        deletions = [entry for entry in entries if not entry.payload]
        saved, suspects = self._examine(saves, fields, _FAULT_OF_SAVE)
        deleted, further = self._examine(deletions, (), _FAULT_OF_DELETION)
        return Examined(saved, deleted, suspects + further)

    def _examine(
        self, entries: Sequence[Change], fields: Collection[str], fault: str
    ) -> tuple[list[str], list[Suspect]]:
        if not entries:
            return [], []
        layout = self._layout
        stored = self._stored("given.key")
        payloads = payloads_of(layout, entries, fields)
        statement = f"""
            WITH payloads AS (SELECT {payloads.array()})
            SELECT to_json(array_agg(key))::text, json_agg(json_build_array(place, key, fault, {stored}, other_form))
                FILTER (WHERE fault IS NOT NULL OR version > 0 AND version > {stored})::text, min(altered)
            FROM (
                SELECT {layout.key_text(layout.key_names())} AS key, place, {fault} AS fault, other_form, altered,
                    ({_array([entry.version for entry in entries])})[place + 1] AS version
                FROM (
                    SELECT *, CASE WHEN is_different IS NULL THEN {layout.other_form()} END AS other_form
                    FROM ({compared_rows(layout, entries, payloads)} OFFSET 0) g OFFSET 0) compared) given
        """
        [(keys, suspects, altered)] = query(self._connection, statement)
        layout.reject_altered(altered)
        found = msgspec.json.decode(suspects or "[]")
        return msgspec.json.decode(keys), [Suspect(entries[place], *rest) for place, *rest in found]

    def keys_after(self, key: str | None, limit: int) -> list[str]:
        """Return the keys of the copy's next rows, in the order of its primary key."""
        layout = self._layout
        columns = layout.key_names("c")
        condition = "true" if key is None else layout.follows("c", key)
        statement = f"""
            SELECT to_json(ARRAY(
                SELECT {layout.key_text(columns)} FROM {layout.name} c
                WHERE {condition} ORDER BY {", ".join(columns)} LIMIT {limit}))::text
        """
        [(keys,)] = query(self._connection, statement)
        return msgspec.json.decode(keys, type=list[str])

    def below(self, floor: int, keys: list[str], consumers: Sequence[str]) -> list[str]:
        """Return those of `keys_after` for which none of these consumers has a version from `floor` onwards."""
        for consumer in consumers:
            if not keys:
                break
            statement = f"""
                WITH given AS MATERIALIZED (SELECT {bound(text_array(keys))}::text[] AS keys)
                SELECT to_json(ARRAY(
                    SELECT unnest(keys) EXCEPT SELECT key FROM {self._table}
                    WHERE (consumer, topic, type) = ({_scope(consumer, self._topic)}) AND version >= {floor}
                        AND key = ANY (keys)
                    ORDER BY 1))::text
                FROM given
            """
            [(older,)] = query(self._connection, statement)
            keys = msgspec.json.decode(older, type=list[str])
        return keys

    def _parsed(self, keys: Sequence[str], versions: Sequence[int]) -> str:
        """Return a query for each key's text, version, place and `Layout.other_form`, and ``altered``."""
        layout = self._layout
        return f"""
            SELECT {layout.key_text(layout.key_names())} AS key, ({_array(versions)})[place + 1] AS version, place,
                {layout.other_form()} AS other_form, altered
            FROM ({layout.key_rows(keys)}) g"""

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


def _scope(consumer: str, topic: str) -> str:
    return f"{literal(consumer)}, {literal(topic)}, {literal(SHARED)}"
