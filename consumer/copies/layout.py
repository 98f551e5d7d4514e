"""The columns of a copy's table, and the SQL that converts keys and fields to their types.

PostgreSQL parses every value, so none passes through Python's types.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from consumer.copies.statements import bound_json, identifier
from consumer.ledger.bound_values import bound
from consumer.ledger.statements import text_array

#: A type's output function identifies its base type, through any domains. These have no length to which a cast would
#: silently cut a value.
_WITHOUT_TYPMOD: Final = frozenset({"int2out", "int4out", "int8out", "uuid_out", "textout"})
#: Each value of these has one text.
_PLAIN: Final = _WITHOUT_TYPMOD | {"varcharout"}
#: The key of an event has these as JSON instead of as text.
_STRUCTURED: Final = frozenset({"array_out", "record_out", "jsonb_out"})
#: The input of money depends on the locale, and that of hstore is not JSON.
_PARSED_AS: Final = {"cash_out": "numeric", "hstore_out": "json"}


class Column(msgspec.Struct, array_like=True, frozen=True):
    """A column of the table.

    Attributes:
        identity: Changes if the table or the column is replaced, or the column's type changes.
        type: As in SQL, with its modifiers.
        output: The name of its type's output function.
        element_output: The same for its elements, if it is an array.
        key_place: Its place in the primary key, if it has one.
        is_generated: No statement may write to it.
        is_required: An INSERT must give it a value.
    """

    name: str
    identity: str
    type: str
    output: str
    element_output: str | None
    key_place: int | None
    is_generated: bool
    is_required: bool

    @property
    def quoted(self) -> str:
        return identifier(self.name)

    @property
    def field_type(self) -> str:
        """The type as which its field is parsed."""
        if self.element_output in _PARSED_AS:
            return _PARSED_AS[self.element_output] + "[]"
        return _PARSED_AS.get(self.output, self.type)

    def value(self, field: str) -> str:
        """Return SQL that converts a value of `field_type` to the column's type."""
        if self.output == "hstore_out":
            return f"{_hstore_input(field)}::{self.type}"
        if self.element_output == "hstore_out":
            elements = f"ARRAY(SELECT {_hstore_input('element')} FROM unnest({field}) AS element)"
            return f"CASE WHEN {field} IS NOT NULL THEN {elements} END::{self.type}"
        if self.field_type != self.type:
            return f"{field}::{self.type}"
        return field

    def operand(self, value: str) -> str:
        """Return SQL for comparing a value of its type. A domain over an enum has no operators.

        CASE resolves a domain to its base type. The planner then removes the CASE, so an index still applies.
        """
        if self.output == "enum_out":
            return f"CASE WHEN true THEN {value} END"
        return value

    def key_json(self, value: str, schema: str) -> str:
        """Return SQL for a value's JSON in an event's key."""
        if self.output in _PLAIN:
            return f"to_json({value})"
        if self.output == "numeric_out":
            return f"to_json({value}::text)"
        return f"{identifier(schema, '_consumer_key')}({value})"


@dataclass(frozen=True, slots=True)
class Layout:
    """A copy's table as it is now.

    Attributes:
        name: Qualified, and quoted as in SQL.
        key: The columns of the primary key, in order.
        copied: The other columns that are copied, by field.
        others: The columns that are neither in the key nor copied.
        may_have_triggers: False if it has no trigger, rule or partition.
    """

    oid: int
    name: str
    key: Sequence[Column]
    copied: dict[str, Column]
    others: Sequence[Column]
    may_have_triggers: bool

    @property
    def key_identity(self) -> str:
        """Changes if the table is replaced, or its keys may get another text."""
        return ",".join(column.identity for column in self.key)

    def identities(self, fields: Collection[str]) -> set[str]:
        """Identify the columns that a write of these fields sets, together with their fields."""
        written = {f"{column.identity} {field}" for field, column in self.copied.items() if field in fields}
        return {self.key_identity, *written}

    def key_records(self, keys: Sequence[str]) -> str:
        """Return a function call for ROWS FROM that parses the keys of events into the key's columns.

        Raises:
            ValueError: A key has another number of columns.
        """
        if len(self.key) == 1 and self.key[0].output in _WITHOUT_TYPMOD:  # a third of the cost of parsing records
            return f"unnest({bound(text_array(keys))}::{self.key[0].type}[])"
        names = self.key_names()
        records: list[dict[str, object]]
        if len(self.key) > 1:
            records = [dict(zip(names, self._split(key), strict=True)) for key in keys]
        elif self.key[0].output in _STRUCTURED:
            records = [{"k0": msgspec.Raw(key)} for key in keys]
        else:
            records = [{"k0": key} for key in keys]
        definitions = ", ".join(f"{name} {column.type}" for name, column in zip(names, self.key, strict=True))
        return f"json_to_recordset({bound_json(records)}) AS ({definitions})"

    def key_rows(self, keys: Sequence[str]) -> str:
        """Return a query for `key_records`, with the columns k0, k1 and so on, and the place from 0."""
        names = ", ".join(self.key_names())
        return f"""
            SELECT {names}, place - 1 AS place
            FROM ROWS FROM ({self.key_records(keys)}) WITH ORDINALITY AS parsed ({names}, place) LIMIT {len(keys)}"""

    def _split(self, key: str) -> list[msgspec.Raw]:
        try:
            parts = _PARTS.decode(key)
        except msgspec.DecodeError:
            parts = []
        if len(parts) != len(self.key):
            raise ValueError(f"the primary key of table {self.name} has {len(self.key)} columns, unlike the source's")
        return parts

    def key_names(self, alias: str = "") -> list[str]:
        """Return the names of the key's columns in the table with this alias, or else those of `key_rows`."""
        if alias:
            return [f"{alias}.{column.quoted}" for column in self.key]
        return [f"k{place}" for place in range(len(self.key))]

    def key_text(self, values: Sequence[str], schema: str) -> str:
        """Return SQL for the text under which a row's version is stored. It has the form of an event's key.

        It is computed from the values in the copy's own types, so it is the same for an event and for a row.
        """
        parts = [column.key_json(value, schema) for column, value in zip(self.key, values, strict=True)]
        if len(parts) > 1:
            text = "'[' || " + " || ',' || ".join(parts) + " || ']'"
        elif self.key[0].output in _PLAIN:
            text = f"{values[0]}::text"
        else:
            text = f"{parts[0]} #>> '{{}}'"
        return f'(({text}) COLLATE "default")'

    def same_key(self, alias: str) -> str:
        """Return a condition that compares the table's row with `key_rows`, which has the alias g.

        Values that are equal can still be different keys, as with citext.
        """
        own = self.key_names(alias)
        given = [f"g.{name}" for name in self.key_names()]
        is_equal = f"({self._operands(own)}) = ({self._operands(given)})"
        return f"{is_equal} AND record_image_eq(ROW({', '.join(own)}), ROW({', '.join(given)}))"

    def follows(self, alias: str, key: str) -> str:
        """Return a condition that the table's row comes after a key in the order of the primary key."""
        own = self._operands(self.key_names(alias))
        given = self._operands(self.key_names())
        return f"({own}) > (SELECT {given} FROM ({self.key_rows([key])}) g)"

    def _operands(self, values: Sequence[str]) -> str:
        return ", ".join(column.operand(value) for column, value in zip(self.key, values, strict=True))


_PARTS: Final = msgspec.json.Decoder(list[msgspec.Raw])


def _hstore_input(value: str) -> str:
    """Return SQL that converts a JSON object to the input of hstore."""
    pair = f"{_hstore_text('key')} || '=>' || coalesce({_hstore_text('value')}, 'NULL')"
    text = f"SELECT coalesce(string_agg({pair}, ','), '') FROM json_each_text({value})"
    return f"CASE WHEN {value} IS NOT NULL THEN ({text}) END"


def _hstore_text(value: str) -> str:
    """Return SQL that quotes a text as in the input of hstore. It needs no standard_conforming_strings."""
    return f"""'"' || replace(replace({value}, chr(92), repeat(chr(92), 2)), '"', chr(92) || '"') || '"'"""
