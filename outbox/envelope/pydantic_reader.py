"""Read JSON as a pydantic type, including JSON that the type writes but does not accept.

Pydantic writes a field under its serialization alias and reads it under its validation alias. If they differ, it
silently uses the default. Before validation, the reader therefore moves each value to the key that pydantic reads,
guided by the type's core schema. An object may use:

* validation aliases, as external producers do;
* serialization aliases, as `outbox.Event` does;
* field names, except for models: stored events can have them.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import msgspec
from pydantic import TypeAdapter, ValidationError
from pydantic_core import SchemaValidator, core_schema

from outbox.envelope.pydantic_json import LOSSLESS, is_table, schema_nodes, table_rows
from outbox.errors import PayloadMismatch

#: Matches every JSON number with more digits than a float preserves (15).
_LONG_NUMBER = re.compile(rb"[:,\[]\s*-?[\d.]{16}")
_MISSING: Any = object()
#: Keys under which a core schema node wraps the schema that receives its JSON input.
_WRAPPED = ("schema", "json_schema", "lax_schema", "arguments_schema")

_Schema = dict[str, Any]
_Path = list[Any]  #: object keys and array indexes


class PydanticReader:
    """Validates JSON as one type."""

    def __init__(self, kind: Any) -> None:
        self._adapter: TypeAdapter[Any] = TypeAdapter(kind)
        self._schema: _Schema | None = None

    def read(self, data: bytes, path: str = "payload") -> Any:
        """Return the validated value.

        Raises:
            PayloadMismatch: the JSON does not fit the type. The message never quotes a value.
        """
        schema = self._schema or self._inspect()
        if self._asymmetric or _LONG_NUMBER.search(data):
            with suppress(msgspec.DecodeError):  # pydantic reports invalid JSON
                data = msgspec.json.encode(self._adapt(schema, LOSSLESS.decode(data)))
        try:
            return self._validate(self._adapter, data)
        except ValidationError as error:
            raise _mismatch(error, path) from None

    def convert(self, value: Any, path: str = "payload") -> Any:
        """`read` for a Python value."""
        try:
            return self._adapter.validate_python(value)
        except ValidationError as error:
            raise _mismatch(error, path) from None

    def _inspect(self) -> _Schema:
        """Index the schema on first use: forward references may be unresolved when a handler is registered."""
        schema = dict(self._adapter.core_schema)
        nodes = list(schema_nodes(schema))
        self._definitions = schema.get("definitions", [])
        self._references = {node["ref"]: node for node in nodes if "ref" in node}
        layouts = {id(node): _Layout(node, body) for node in nodes if (body := _fields_schema(node))}
        self._layouts = layouts
        self._tables = {layout.cls: layout for layout in layouts.values() if layout.table}
        self._validators: dict[int, SchemaValidator] = {}
        self._asymmetric = any(layout.asymmetric for layout in layouts.values()) or any(
            node["type"] == "json" for node in nodes
        )
        self._schema = schema  # last, because other threads may be reading
        return schema

    def _validate(self, validator: TypeAdapter[Any] | SchemaValidator, data: bytes) -> Any:
        value = validator.validate_json(data)
        if self._tables:
            for row in table_rows(value):
                if layout := self._tables.get(type(row)):
                    layout.validate_row(row)
        return value

    def _unwrap(self, schema: _Schema) -> _Schema:
        """Skip references, defaults and validator functions."""
        while id(schema) not in self._layouts and schema["type"] != "json":
            if schema["type"] == "definition-ref":
                schema = self._references[schema["schema_ref"]]
            elif schema["type"] == "chain":
                schema = schema["steps"][0]
            elif inner := next((schema[key] for key in _WRAPPED if isinstance(schema.get(key), dict)), None):
                schema = inner
            else:
                break
        return schema

    def _adapt(self, schema: _Schema | None, value: Any) -> Any:
        """Return `value` in the form that `schema` reads. The original is not modified."""
        if schema is None or value is None or isinstance(value, str):
            return value
        schema = self._unwrap(schema)
        if schema["type"] == "json":  # Json[T] is written as T and read as a string
            return msgspec.json.encode(self._adapt(schema.get("schema"), value)).decode()
        if schema["type"] == "decimal" and isinstance(value, msgspec.Raw):  # pydantic would parse it as a float
            text = bytes(value).decode()
            return value if Decimal(text) == Decimal(repr(float(text))) else text
        if not isinstance(value, dict | list):
            return value
        if "choices" in schema:
            return self._adapt_union(schema, value)
        if isinstance(value, list):
            return [self._adapt(_item_schema(schema, index), item) for index, item in enumerate(value)]
        if not (layout := self._layouts.get(id(schema))):
            return {key: self._adapt(schema.get("values_schema"), item) for key, item in value.items()}
        found = [
            (field, source, self._adapt(field.schema, _get(value, source))) for field, source in layout.locate(value)
        ]
        extras = {key: self._adapt(layout.extras_schema, value[key]) for key in value.keys() - layout.known}
        return layout.arrange(value | extras, found)

    def _adapt_union(self, schema: _Schema, value: Any) -> Any:
        """Adapt `value` for the valid member that recognizes most of its keys."""
        members = self._members(schema, value)
        forms = []
        for member in members:
            with suppress(PayloadMismatch):
                forms.append((member, self._adapt(member, value)))
        if not self._tables and len(forms) == len(members) and all(form == value for _, form in forms):
            return value
        valid = [
            (self._score(member, value), form, kind)
            for member, form in forms
            if (kind := self._validated_type(member, form))
        ]
        if not valid and len(forms) == len(members):
            return value  # pydantic reports why
        # A discriminator selects the member regardless of the score.
        best = max((score for score, _, _ in valid if "discriminator" not in schema), default=0)
        for score, form, kind in valid:
            if score >= best and self._validated_type(schema, form) is kind:
                return form
        raise PayloadMismatch("payload", "matches a union ambiguously; give the union a discriminator")

    def _members(self, union: _Schema, value: Any) -> list[_Schema]:
        """Return the members that `value` may belong to. Trying all is exponential in the depth of a recursive type."""
        choices = union["choices"].values() if isinstance(union["choices"], dict) else union["choices"]
        members = [choice[0] if isinstance(choice, tuple) else choice for choice in choices]
        return [member for member in members if not self._has_other_tag(member, value)] or members

    def _has_other_tag(self, member: _Schema, value: Any) -> bool:
        """Return whether `value` contradicts a field of `member` that is a Literal of strings."""
        layout = self._layouts.get(id(self._unwrap(member)))
        for field, source in layout.locate(value) if layout and isinstance(value, dict) else ():
            tags = (field.schema["schema"] if field.schema["type"] == "default" else field.schema).get("expected")
            if tags and all(isinstance(tag, str) for tag in tags) and _get(value, source) not in tags:
                return True
        return False

    def _score(self, schema: _Schema | None, value: Any) -> int:
        """Count the fields of `schema`, at any depth, that `value` provides."""
        if schema is None or not isinstance(value, dict | list):
            return 0
        schema = self._unwrap(schema)
        if "choices" in schema:
            return max(self._score(member, value) for member in self._members(schema, value))
        if isinstance(value, list):
            return sum(self._score(_item_schema(schema, index), item) for index, item in enumerate(value))
        if layout := self._layouts.get(id(schema)):
            return sum(1 + self._score(field.schema, _get(value, source)) for field, source in layout.locate(value))
        return sum(self._score(schema.get("values_schema"), item) for item in value.values())

    def _validated_type(self, schema: _Schema, value: Any) -> type | None:
        """Return the type that `schema` produces from `value`, or None if it rejects the value."""
        if (validator := self._validators.get(id(schema))) is None:
            validator = SchemaValidator(core_schema.definitions_schema(schema, self._definitions))
            self._validators[id(schema)] = validator
        try:
            return type(self._validate(validator, msgspec.json.encode(value)))
        except Exception:  # a member's validators may fail in any way on another member's data
            return None


@dataclass(frozen=True, slots=True)
class _Field:
    name: str
    schema: _Schema
    written: str | None  #: the serialization key; None for an excluded field
    accepted: list[_Path]  #: where validation looks, in order of precedence

    def find(self, data: dict[str, Any]) -> _Path | None:
        """Return the path from which pydantic would read this field."""
        for path in self.accepted:
            if _get(data, path) is not _MISSING:
                return path
        return None


class _Layout:
    """The keys that one model, dataclass or TypedDict writes and accepts."""

    def __init__(self, node: _Schema, body: _Schema) -> None:
        config = node.get("config", {})
        self.cls: Any = node.get("cls")
        self.table = is_table(self.cls)
        self.extras_schema = body.get("extras_schema")
        self._ignores_extras = (body.get("extra_behavior") or config.get("extra_fields_behavior")) in (None, "ignore")
        self._fields: list[_Field] = []
        output_only = {each.get("alias") or each["property_name"] for each in body.get("computed_fields", [])}
        fields = body["fields"] if isinstance(body["fields"], dict) else {each["name"]: each for each in body["fields"]}
        for name, field in fields.items():
            written = None if field.get("serialization_exclude") else field.get("serialization_alias") or name
            if field.get("init") is False:
                output_only |= {name, written}
            else:
                self._fields.append(_Field(name, field["schema"], written, _accepted_paths(name, field, config)))
        self._names = [field.name for field in self._fields] if node["type"] != "model" else []
        self._written = {field.written for field in self._fields if field.written}
        self._accepted = {path[0] for field in self._fields for path in field.accepted}
        self.known = {*self._names, *self._written, *self._accepted}
        self._dropped = set() if self._ignores_extras else output_only - self.known
        self.asymmetric = bool(self.table or self._dropped) or any(
            field.accepted[0] != [field.written or field.name] or (self._names and field.accepted[0] != [field.name])
            for field in self._fields
        )

    def locate(self, data: dict[str, Any]) -> list[tuple[_Field, _Path]]:
        """Return each field that `data` provides, with the path of its value."""
        # One field's alias may be another's name, so the naming scheme is decided for the whole object.
        keys = [key for key in data if key in self.known]
        present = set(keys)
        by_name = keys == self._names or (
            present.issubset(self._names) and not present <= self._written and not present <= self._accepted
        )
        by_alias = present == self._written or (present < self._written and not present <= self._accepted)
        found = []
        for field in self._fields:
            path = field.find(data)
            key = (
                field.name if by_name or (self._names and not by_alias and field.written not in data) else field.written
            )
            if key in data and not (path and path[0] == key):
                unclaimed = key not in self._accepted or key == field.accepted[0][0]
                if by_name or by_alias or (path is None and unclaimed):
                    path = [key]
            if path:
                found.append((field, path))
        return found

    def arrange(self, data: dict[str, Any], found: list[tuple[_Field, _Path, Any]]) -> dict[str, Any]:
        """Return a copy of `data` in which each field's value is under a name or alias that pydantic accepts.

        Args:
            found: Each field that is present, with its current path in `data` and its value.

        Raises:
            PayloadMismatch: Two fields need the same path.
        """
        if self.table:  # SQLModel's constructor ignores validation aliases
            return {self.cls.model_fields[field.name].alias or field.name: value for field, _, value in found}
        moved = {source[0] for field, source, _ in found if source not in field.accepted}
        # Keys that pydantic ignores are retained, because a "before" validator may read them.
        removed = moved & self._accepted if self._ignores_extras else moved | self._dropped
        result = {key: value for key, value in data.items() if key not in removed}
        for field, source, value in found:
            result = _put(result, source if source in field.accepted else field.accepted[0], value)
        for field, _, value in found if moved else ():
            if _get(result, field.find(result) or []) != value:
                raise PayloadMismatch("payload", f"the validation alias of {field.name} conflicts with another field")
        return result

    def validate_row(self, row: Any) -> None:
        """Validate a SQLModel table instance in place. Its constructor does not, so a Decimal would stay a string."""
        data: dict[str, Any] = {}
        for field in self._fields:
            value = getattr(row, field.name)
            # `id: int = Field(default=None)` is a common declaration whose default is not valid input.
            if field.name in row.model_fields_set and value is not self.cls.model_fields[field.name].default:
                data = _put(data, field.accepted[0], value)
        validated = self.cls.model_validate(data)
        provided = set(row.model_fields_set)
        for field in self._fields:
            setattr(row, field.name, getattr(validated, field.name))
        row.model_fields_set.intersection_update(provided)  # assignment has added every field


def validate_field(model: Any, name: str, data: bytes) -> Any:
    """Validate JSON as one field of a model, without the model's other fields and its own validators."""
    schema = TypeAdapter(model).core_schema
    node = next(node for node in schema_nodes(schema) if node["type"] == "model" and node["cls"] is model)
    body = _fields_schema(node)
    assert body is not None
    field = core_schema.definitions_schema(body["fields"][name]["schema"], schema.get("definitions", []))
    return SchemaValidator(field, node.get("config")).validate_json(data)


def _mismatch(error: ValidationError, path: str) -> PayloadMismatch:
    """Report only the error's type, because pydantic's messages may quote the value."""
    first, *more = error.errors(include_url=False, include_context=False, include_input=False)
    path += "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in first["loc"])
    others = f", and {len(more)} more" if more else ""
    return PayloadMismatch(path[:200], f"{first['type']}{others}")


def _fields_schema(node: _Schema) -> _Schema | None:
    """Return the node that lists the fields of a model, dataclass or TypedDict."""
    if node["type"] not in ("model", "dataclass", "typed-dict") or node.get("root_model"):
        return None
    while "schema" in node:
        node = node["schema"]
    return node if "fields" in node else None


def _item_schema(schema: _Schema, index: int) -> _Schema | None:
    """Return the schema of an item of a list, set, tuple or named tuple."""
    items = schema.get("items_schema")
    if schema["type"] in ("arguments", "named-tuple"):
        items = [each["schema"] for each in schema.get("arguments_schema") or schema.get("fields", [])]
    if items and isinstance(items, list):
        items = items[min(index, len(items) - 1)]
    return items or None


def _accepted_paths(name: str, field: _Schema, config: _Schema) -> list[_Path]:
    alias = field.get("validation_alias")
    if not alias or config.get("validate_by_alias") is False:
        return [[name]]
    paths = [[alias]] if isinstance(alias, str) else alias if isinstance(alias[0], list) else [alias]
    return [*paths, [name]] if config.get("validate_by_name") or config.get("populate_by_name") else paths


def _get(data: Any, path: _Path) -> Any:
    for key in path:
        if not isinstance(data, dict if isinstance(key, str) else list):
            return _MISSING
        try:
            data = data[key]
        except LookupError:
            return _MISSING
    return data


def _put(data: Any, path: _Path, value: Any) -> Any:
    """Return a copy of `data` with `value` at `path`, creating containers as needed."""
    if not path:
        return value
    key, *rest = path
    if isinstance(key, str):
        data = data if isinstance(data, dict) else {}
        return {**data, key: _put(data.get(key), rest, value)}
    items = list(data) if isinstance(data, list) else []
    items += [None] * (max(key + 1, -key) - len(items))
    items[key] = _put(items[key], rest, value)
    return items
