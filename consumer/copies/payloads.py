"""Prepare payloads for ``json_to_recordset``, which does not return every JSON value as it was written.

JSON cannot tell SQL NULL from JSON null, or an array's dimensions from its elements. The trigger of a recorded table
therefore puts a *mark* between a field's name and the colon; see ``_outbox_mark``. Any other reader skips it as
whitespace.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from consumer.copies.columns import Column, Conversion
from consumer.copies.layout import Layout
from consumer.ledger.bound_values import bound

#: The field is a value of type json or jsonb, or a one-dimensional array of such values, and none is SQL NULL.
_IS_JSON: Final = "\t"
#: The field's JSON does not determine the source's value.
_IS_AMBIGUOUS: Final = "\t\t"

_LABEL: Final = re.compile(r'\s*[{,]\s*(?P<name>"(?:[^"\\]|\\.)*")(?P<mark>\s*):')
_SPACE: Final = re.compile(r"\s*")
#: It only finds the end of a value, so it converts no number.
_SCANNER: Final = json.JSONDecoder(parse_float=str, parse_int=str)


class Payloads:
    """Some payloads with the same fields, for one statement.

    Raises:
        ValueError: A field has not carried its value exactly.
    """

    def __init__(self, layout: Layout, payloads: Sequence[str], fields: Collection[str]) -> None:
        self._layout = layout
        self.columns = {field: column for field, column in layout.copied.items() if field in fields}
        self._text = ",".join(payloads)
        # Most payloads need no work. PostgreSQL refuses some escapes even in a field that is not copied.
        has_json_text = any(column.output == "json_out" for column in self.columns.values())
        self._is_rewritten = has_json_text or "\t:" in self._text or "\\u" in self._text
        if self._is_rewritten:
            self._text = ",".join(map(self._rewritten, payloads))

    def array(self) -> str:
        """Return a `bound` JSON array. It is large, so it belongs in the outermost string, which copies it once."""
        return f"{bound(f'[{self._text}]')}::json"

    def conversion(self, column: Column, name: str) -> Conversion:
        """See `Column.conversion`."""
        if self._is_rewritten and column.has_json and not column.is_array:
            return Conversion("text", f"{name}::{column.type}")
        return column.conversion(name, self._layout.schema)

    def _rewritten(self, payload: str) -> str:
        """Return the copied fields. Those for JSON columns become strings with the input of the column's type."""
        members = []
        for label, text in _members(payload):
            column = self.columns.get(json.loads(label["name"]))
            if column:
                members.append(f"{label['name']}:{self._field(column, label['mark'], text)}")
        return f"{{{','.join(members)}}}"

    def _field(self, column: Column, mark: str, text: str) -> str:
        if mark == _IS_AMBIGUOUS and column.has_parts:
            raise ValueError(
                f"column {column.name!r} of table {self._layout.name} cannot receive the value exactly, because an "
                "event's JSON cannot represent it; copy it into a jsonb column, or leave it out of keep_copy's columns"
            )
        if mark == _IS_JSON and text.strip() == "null" and column.output not in ("json_out", "jsonb_out"):
            if column.is_text:
                return _string(text.strip())
            raise ValueError(
                f"column {column.name!r} of table {self._layout.name} has type {column.type}, which cannot hold JSON "
                "null; give it the type of the source's column"
            )
        if not column.has_json:
            return text
        if not column.is_array:
            is_null = text.strip() == "null" and mark != _IS_JSON
            return text if is_null else _string(text)
        if mark == _IS_JSON and text.startswith("["):
            elements = [element.replace("\\", "\\\\").replace('"', '\\"') for element in _elements(text)]
            return _string("{" + ",".join(f'"{element}"' for element in elements) + "}")
        return text


def _members(payload: str) -> Iterator[tuple[re.Match[str], str]]:
    """Yield the label and the text of each member of a JSON object."""
    end = 0
    while label := _LABEL.match(payload, end):
        end = _end_of_value(payload, label.end())
        yield label, payload[label.end() : end]


def _elements(array: str) -> Iterator[str]:
    """Yield the text of each element of a JSON array."""
    if array[1:].strip() == "]":
        return
    end = 0
    while array[end] != "]":
        start = end + 1
        end = _end_of_value(array, start)
        yield array[start:end]


def _end_of_value(text: str, start: int) -> int:
    """Return the end of the JSON value at this position. The whitespace around it is part of a value of type json."""
    try:
        _, end = _SCANNER.raw_decode(text, _after_space(text, start))
    except RecursionError:
        raise ValueError("a JSON value is nested too deeply") from None
    return _after_space(text, end)


def _after_space(text: str, start: int) -> int:
    space = _SPACE.match(text, start)
    assert space is not None
    return space.end()


def _string(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)
