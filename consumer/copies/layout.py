"""A copy's table, and the SQL that parses and compares its keys."""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from consumer.copies.columns import PLAIN, WITHOUT_TYPMOD, Column, Conversion
from consumer.copies.statements import bound_json, literal
from consumer.ledger.bound_values import bound
from consumer.ledger.statements import text_array

#: The key of an event has these as JSON instead of as text.
_STRUCTURED: Final = frozenset({"array_out", "record_out", "jsonb_out"})
_PARTS: Final = msgspec.json.Decoder(list[msgspec.Raw])


@dataclass(frozen=True, slots=True)
class Layout:
    """A copy's table as it is now.

    Attributes:
        name: Qualified, and quoted as in SQL.
        key: The columns of the primary key, in order.
        copied: The other columns that are copied, by field.
        others: The columns that are neither in the key nor copied.
        may_have_triggers: False if it has no trigger, rule or partition, and no foreign key refers to it.
        schema: That of the consumer's own tables. None if there may be none, as in a rehearsal.
        copies: The `KeptCopy.table` of each of the consumer's copies.
    """

    oid: int
    name: str
    key: Sequence[Column]
    copied: dict[str, Column]
    others: Sequence[Column]
    may_have_triggers: bool
    schema: str | None = None
    copies: Sequence[str] = ()

    @property
    def key_identity(self) -> str:
        """Changes if the table is replaced, or its keys may get another text."""
        return ",".join(column.identity for column in self.key)

    def identities(self, fields: Collection[str]) -> set[str]:
        """Identify the columns that a write of these fields sets, together with their fields."""
        written = {f"{column.identity} {field}" for field, column in self.copied.items() if field in fields}
        return {self.key_identity, *written}

    def key_conversions(self) -> dict[Column, Conversion]:
        """Return the conversions of the columns of `key_records`, which the query must name as in `key_names`."""
        names = zip(self.key, self.key_names(), strict=True)
        return {column: column.key_conversion(name, self.schema) for column, name in names}

    def key_records(self, keys: Sequence[str]) -> str:
        """Return a function call for ROWS FROM that parses the keys of events for `key_conversions`.

        Raises:
            ValueError: A key has another number of columns.
        """
        if len(self.key) == 1 and self.key[0].output in WITHOUT_TYPMOD:  # a third of the cost of parsing records
            return f"unnest({bound(text_array(keys))}::{self.key[0].type}[])"
        names = self.key_names()
        records: list[dict[str, object]]
        if len(self.key) > 1:
            records = [dict(zip(names, self._split(key), strict=True)) for key in keys]
        elif self.key[0].output in _STRUCTURED:
            records = [{"k0": msgspec.Raw(key)} for key in keys]
        else:
            records = [{"k0": key} for key in keys]
        conversions = zip(names, self.key_conversions().values(), strict=True)
        definitions = ", ".join(f"{name} {conversion.parsed_type}" for name, conversion in conversions)
        return f"json_to_recordset({bound_json(records)}) AS ({definitions})"

    def key_rows(self, keys: Sequence[str]) -> str:
        """Return a query for the keys of events. See `converted_rows` for its columns."""
        return converted_rows([self.key_records(keys)], self.key_names(), self.key_conversions(), len(keys))

    def reject_altered(self, name: str | None) -> None:
        """Raise ValueError if the column ``altered`` of `converted_rows` has a value."""
        for column in (*self.key, *self.copied.values()):
            if column.name != name:
                continue
            remedy = "give it the type of the source's column"
            if "timestamptz_out" in (column.output, column.element_output):
                remedy += ", or use the time zone UTC if that column has no zone"
            raise ValueError(
                f"column {column.name!r} of table {self.name} has type {column.type}, which would alter the value; "
                f"{remedy}"
            )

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

    def key_text(self, values: Sequence[str]) -> str:
        """Return SQL for the text under which a row's version is stored. It has the form of an event's key.

        It is computed from the values in the copy's own types, so it is the same for an event and for a row.
        """
        parts = [column.key_json(value, self.schema) for column, value in zip(self.key, values, strict=True)]
        if len(parts) > 1:
            text = "'[' || " + " || ',' || ".join(parts) + " || ']'"
        elif self.key[0].output in PLAIN:
            text = f"{values[0]}::text"
        else:
            text = f"{parts[0]} #>> '{{}}'"
        return f'(({text}) COLLATE "default")'

    def same_key(self, alias: str) -> str:
        """Return a condition that the table's row has the key of `key_rows`, whose alias is g, in the same form.

        Each form of a key has its own version; see `forms`.
        """
        return f"{self._is_equal(alias)} AND {self._is_identical(alias)}"

    def other_form(self) -> str:
        """Return SQL for the `key_text` of a row whose key equals that of `key_rows` (g) but is written differently."""
        if not any(column.has_several_forms for column in self.key):
            return "NULL::text"
        return f"""(
            SELECT {self.key_text(self.key_names("c"))} FROM {self.name} c
            WHERE {self._is_equal("c")} AND NOT {self._is_identical("c")} LIMIT 1)"""

    def follows(self, alias: str, key: str) -> str:
        """Return a condition that the table's row comes after a key in the order of the primary key."""
        own = self._operands(self.key_names(alias))
        given = self._operands(self.key_names())
        return f"({own}) > (SELECT {given} FROM ({self.key_rows([key])}) g)"

    def _is_equal(self, alias: str) -> str:
        given = [f"g.{name}" for name in self.key_names()]
        return f"({self._operands(self.key_names(alias))}) = ({self._operands(given)})"

    def _is_identical(self, alias: str) -> str:
        given = [f"g.{name}" for name in self.key_names()]
        return f"record_image_eq(ROW({', '.join(self.key_names(alias))}), ROW({', '.join(given)}))"

    def _operands(self, values: Sequence[str]) -> str:
        return ", ".join(column.operand(value) for column, value in zip(self.key, values, strict=True))


def converted_rows(
    sources: Sequence[str], names: Sequence[str], conversions: Mapping[Column, Conversion], count: int
) -> str:
    """Return a query that converts the columns of some calls for ROWS FROM, which have these names.

    It adds ``place``, from 0, and ``altered``, which names a column that cannot hold its value exactly. The caller
    passes that to `Layout.reject_altered`. The LIMIT tells the planner how many rows there are.
    """
    values = []
    alterations = []
    for name, (column, conversion) in zip(names, conversions.items(), strict=True):
        values.append(f"{conversion.value} AS {name}")
        if conversion.is_altered:
            alterations.append(f"WHEN {conversion.is_altered} THEN {literal(column.name)}")
    altered = f"CASE {' '.join(alterations)} END" if alterations else "NULL::text"
    return f"""
        SELECT {", ".join(values)}, place - 1 AS place, {altered} AS altered
        FROM ROWS FROM ({", ".join(sources)}) WITH ORDINALITY AS parsed ({", ".join(names)}, place) LIMIT {count}"""
