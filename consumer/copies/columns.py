"""A column of a copy's table, and the SQL that converts a key or field to its type.

PostgreSQL parses every value, so none passes through Python's types. Its input functions round or cut some values
without an error. Those are parsed as text first, so that the statement can compare the result with what it was given.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from consumer.copies.statements import identifier

#: A type's output function identifies its base type, through any domains. These have no length to which a cast would
#: silently cut a value.
WITHOUT_TYPMOD: Final = frozenset({"int2out", "int4out", "int8out", "uuid_out", "textout"})
#: The text of these is also that of their JSON, in any session.
PLAIN: Final = WITHOUT_TYPMOD | {"varcharout"}
#: Equal values of these are identical, unless their collation is nondeterministic.
_WITH_ONE_FORM: Final = PLAIN | {"boolout", "byteaout", "date_out", "enum_out", "timestamp_out", "timestamptz_out"}
_JSON: Final = frozenset({"json_out", "jsonb_out"})

#: For the base types that can round or cut their input, a type that keeps it, as `format_type` names it.
_WIDEST: Final = {
    "numeric_out": "numeric",
    "cash_out": "numeric",
    "varcharout": "character varying",
    "nameout": "text",
    "charout": "text",
    "timestamp_out": "timestamp without time zone",
    "time_out": "time without time zone",
    "timetz_out": "time with time zone",
    "interval_out": "interval",
}
_FLOATS: Final = frozenset({"float4out", "float8out"})
_RANGES: Final = frozenset({"range_out", "multirange_out"})
#: Matches what the text of a range gains if its dates become timestamps, or its timestamps get the zone UTC.
_RANGE_PADDING: Final = """'"| 00:00:00|[+]00'"""
#: Matches a timestamp that states its time zone.
_HAS_OFFSET: Final = "':[0-9.]+ ?(Z|[+-][0-9])'"


class Conversion(NamedTuple):
    """The SQL for one key or field.

    Attributes:
        parsed_type: The type as which its JSON is parsed.
        value: The result, in the column's type.
        is_altered: A condition that the result is not the given value. None if such a value causes an error.
    """

    parsed_type: str
    value: str
    is_altered: str | None = None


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
        is_deterministic: False if its collation takes different texts as equal.
    """

    name: str
    identity: str
    type: str
    output: str
    element_output: str | None
    key_place: int | None
    is_generated: bool
    is_required: bool
    is_deterministic: bool = True

    @property
    def quoted(self) -> str:
        return identifier(self.name)

    @property
    def is_array(self) -> bool:
        return self.output == "array_out"

    @property
    def has_parts(self) -> bool:
        return self.is_array or self.output == "record_out"

    @property
    def has_json(self) -> bool:
        """Whether its values, or its elements, are of type json or jsonb."""
        return self._leaf_output in _JSON

    @property
    def is_text(self) -> bool:
        return self.output in ("textout", "varcharout", "bpcharout")

    @property
    def has_several_forms(self) -> bool:
        """Whether equal values may be written differently, as 1.5 and 1.50 are."""
        return self.output not in _WITH_ONE_FORM or not self.is_deterministic

    @property
    def _leaf_output(self) -> str:
        return self.element_output or self.output

    def conversion(self, field: str, schema: str | None) -> Conversion:
        """Return the conversion of the field with this name in SQL. For `schema`, see `Layout.schema`."""
        if self._leaf_output == "hstore_out":
            return self._hstore_conversion(field)
        if self._leaf_output == "record_out":
            return self._composite_conversion(field, schema)
        brackets = "[]" if self.is_array else ""
        value = f"{field}::{self.type}"
        if self._leaf_output == "cash_out":  # the input of money depends on the locale
            value = f"{field}::numeric{brackets}::{self.type}"
        if not self.is_array:
            is_altered = self._is_altered(field, value, schema)
        elif is_altered := self._is_altered("given", "stored", schema):
            is_altered = f"EXISTS (SELECT FROM unnest({field}, {value}) AS elements (given, stored) WHERE {is_altered})"
        if is_altered is None:
            return Conversion(self.type, field)
        return Conversion(f"text{brackets}", value, is_altered)

    def key_conversion(self, field: str, schema: str | None) -> Conversion:
        """Like `conversion`, for a part of an event's key or of `Layout.key_text`."""
        if self.output == "cash_out":
            # An event has a number. The text of a stored key has the session's currency symbol.
            is_number = f"{field} ~ '^-?[0-9.]+$'"
            _, value, is_altered = self.conversion(field, schema)
            value = f"CASE WHEN {is_number} THEN {value} ELSE {field}::{self.type} END"
            return Conversion("text", value, f"CASE WHEN {is_number} THEN {is_altered} END")
        if self._leaf_output in ("cash_out", "hstore_out"):
            return Conversion(self.type, field)
        return self.conversion(field, schema)

    def _is_altered(self, given: str, stored: str, schema: str | None) -> str | None:
        """Return a condition that a value or an element differs from the text that it was parsed from."""
        output = self._leaf_output
        if output in _FLOATS:
            shortest = f"{_canonical_json(stored, schema)} #>> '{{}}'"
            return f"{stored}::text <> {given} AND ({shortest})::numeric <> {given}::numeric"
        if output == "date_out":  # some dates are beyond the range of timestamp
            return f"CASE WHEN strpos({given}, ':') > 0 THEN {stored}::timestamp <> {given}::timestamp END"
        if output == "timestamptz_out":  # a value without a zone must not depend on the session's
            is_same_instant = f"{given} ~ {_HAS_OFFSET} AND {stored} = {given}::timestamptz"
            return f"{stored} AT TIME ZONE 'UTC' <> {given}::timestamp AND NOT ({is_same_instant})"
        if output in _RANGES and schema is not None:
            texts = [f"{_canonical_json(stored, schema)} #>> '{{}}'", given]
            bounds = [f"regexp_replace({text}, {_RANGE_PADDING}, '', 'g')" for text in texts]
            return f"{stored}::text <> {given} AND {bounds[0]} <> {bounds[1]}"
        widest = _WIDEST.get(output)
        if widest is None or widest == self.type.removesuffix("[]"):
            return None
        return f"{stored}::{widest} <> {given}::{widest}"

    def _composite_conversion(self, field: str, schema: str | None) -> Conversion:
        """Compare the result's JSON with the field. The copy's type may have fewer or more attributes."""
        if schema is None:
            return Conversion(self.type, field)
        value = f"(SELECT parsed FROM json_to_record(json_build_object('parsed', {field})) AS (parsed {self.type}))"
        stored = f"jsonb_strip_nulls({_canonical_json(value, schema)}::jsonb)"
        is_altered = f"CASE WHEN json_typeof({field}) <> 'string' THEN NOT {field}::jsonb @> {stored} END"
        return Conversion("json", value, is_altered)

    def _hstore_conversion(self, field: str) -> Conversion:
        """The input of hstore is not JSON."""
        if not self.is_array:
            return Conversion("json", f"{_hstore_input(field)}::{self.type}")
        elements = f"ARRAY(SELECT {_hstore_input('element')} FROM unnest({field}) AS element)"
        value = f"CASE WHEN {field} IS NOT NULL THEN {elements} END::{self.type}"
        return Conversion("json[]", value, f"array_ndims({field}) > 1")

    def operand(self, value: str) -> str:
        """Return SQL for comparing a value of its type. A domain over an enum has no operators.

        CASE resolves a domain to its base type. The planner then removes the CASE, so an index still applies.
        """
        if self.output == "enum_out":
            return f"CASE WHEN true THEN {value} END"
        return value

    def key_json(self, value: str, schema: str | None) -> str:
        """Return SQL for a value's JSON in an event's key."""
        if self.output in PLAIN:
            return f"to_json({value})"
        if self.output == "numeric_out":
            return f"to_json({value}::text)"
        return _canonical_json(value, schema)


def _canonical_json(value: str, schema: str | None) -> str:
    """Return SQL for a value's JSON under the settings of a recorded table's trigger."""
    if schema is None:
        return f"to_json({value})"
    return f"{identifier(schema, '_consumer_key')}({value})"


def _hstore_input(value: str) -> str:
    """Return SQL that converts a JSON object to the input of hstore."""
    pair = f"{_hstore_text('key')} || '=>' || coalesce({_hstore_text('value')}, 'NULL')"
    text = f"SELECT coalesce(string_agg({pair}, ','), '') FROM json_each_text({value})"
    return f"CASE WHEN {value} IS NOT NULL THEN ({text}) END"


def _hstore_text(value: str) -> str:
    """Return SQL that quotes a text as in the input of hstore. It needs no standard_conforming_strings."""
    return f"""'"' || replace(replace({value}, chr(92), repeat(chr(92), 2)), '"', chr(92) || '"') || '"'"""
