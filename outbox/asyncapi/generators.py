"""Generate a type's JSON Schema with the library that decodes it.

Neither library can describe the other's classes, so each leaves a placeholder where one is nested.
"""

from __future__ import annotations

import dataclasses
import enum
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, get_origin

import msgspec
from msgspec import inspect as types
from pydantic import PydanticSchemaGenerationError, TypeAdapter
from pydantic.fields import FieldInfo
from pydantic.json_schema import GenerateJsonSchema

from outbox.envelope.payload_types import is_pydantic_type, type_parts
from outbox.envelope.pydantic_json import is_pydantic

Schema = dict[str, Any]
#: Returns the schema that stands for a class of the other library.
Placeholder = Callable[[Any], Schema]


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class Generated:
    """A schema of JSON Schema 2020-12. Each ``$ref`` is a key of `definitions`."""

    root: Schema
    definitions: dict[str, Schema]


def generate(kind: Any, placeholder: Placeholder) -> Generated:
    """Return the schema of the JSON that `outbox.Event` writes for a type."""
    if is_pydantic_type(kind):
        return _with_pydantic(kind, placeholder)
    try:
        return _with_msgspec(kind, placeholder)
    except TypeError as error:  # msgspec supports no union of models, for example
        try:
            return _with_pydantic(kind, placeholder)
        except PydanticSchemaGenerationError:  # the type is one of msgspec's, whose error is the relevant one
            raise error from None


class _Generator(GenerateJsonSchema):
    """Describes what pydantic writes, where its own generator describes something narrower."""

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Schema:
        return {}  # only the application's own code knows this value's form

    def ser_schema(self, schema: Any) -> Schema | None:
        if "function" in schema and "return_schema" not in schema and _is_foreign(schema["function"]):
            return {}  # pydantic would assume that the serializer keeps the type
        return super().ser_schema(schema)

    def model_schema(self, schema: Any) -> Schema:
        fields = super().model_schema(schema)
        if _is_foreign(schema["cls"].model_dump):
            return {"anyOf": [fields, {"description": "Whatever the class's own model_dump returns."}]}
        return fields

    def enum_schema(self, schema: Any) -> Schema:
        generated = super().enum_schema(schema)
        _allow_other_members(schema["cls"], generated)
        return generated

    def decimal_schema(self, schema: Any) -> Schema:
        return {"type": "string", "format": "decimal"}  # as msgspec has it

    def str_schema(self, schema: Any) -> Schema:
        generated = super().str_schema(schema)
        pattern = schema.get("pattern")
        if isinstance(pattern, re.Pattern) and pattern.flags != re.UNICODE:  # the schema cannot have its flags
            generated["x-pattern"] = generated.pop("pattern")
        return generated


def _is_foreign(function: object) -> bool:
    """Return whether a function is not pydantic's own, so that pydantic does not know what it returns."""
    module = getattr(function, "__module__", None) or ""
    return not module.startswith(("pydantic.", "pydantic_core.", "pydantic_extra_types.", "sqlmodel."))


def _allow_other_members(cls: Any, schema: Schema) -> None:
    """Make an enum's members mere examples if it can create others, as a flag does for combinations."""
    if cls._missing_.__func__ is enum.Enum._missing_.__func__:  # type: ignore[attr-defined]  # a class method
        return
    schema["examples"] = schema.pop("enum")
    if issubclass(cls, enum.Flag):
        schema["type"] = "integer"


def _with_pydantic(kind: Any, placeholder: Placeholder) -> Generated:
    class Generator(_Generator):
        def is_instance_schema(self, schema: Any) -> Schema:
            if issubclass(schema["cls"], msgspec.Struct):
                return placeholder(schema["cls"])
            return super().is_instance_schema(schema)

    roots, shared = TypeAdapter.json_schemas(
        [("payload", "serialization", TypeAdapter(kind))],
        by_alias=True,
        ref_template="{model}",
        schema_generator=Generator,
    )
    return Generated(roots["payload", "serialization"], shared.get("$defs", {}))


def _with_msgspec(kind: Any, placeholder: Placeholder) -> Generated:
    classes: list[Any] = [part for part in type_parts(kind) if _has_definition(part)]
    # Passing the nested classes too reveals the name of each one's definition.
    kinds = [kind, *(info.cls for info in classes)]
    with _hiding_pydantic_defaults(kinds):
        schemas, definitions = msgspec.json.schema_components(kinds, schema_hook=placeholder, ref_template="{name}")
    root, *references = schemas
    _add_time_formats(types.type_info(kind), root)
    for info, reference in zip(classes, references, strict=True):
        name = reference["$ref"]
        if is_pydantic(get_origin(info.cls) or info.cls):  # msgspec would ignore its aliases and serializers
            definitions[name] = placeholder(info.cls)
        elif isinstance(info, types.EnumType):
            _allow_other_members(info.cls, definitions[name])
        elif properties := definitions[name].get("properties"):
            for field in info.fields:
                _add_time_formats(field.type, properties[field.encode_name])
    return Generated(root, definitions)


def _has_definition(info: object) -> bool:
    return hasattr(info, "fields") or isinstance(info, types.EnumType)


@contextmanager
def _hiding_pydantic_defaults(kinds: list[Any]) -> Iterator[None]:
    """msgspec takes the ``Field(…)`` of a pydantic dataclass for a default value, and has no hook to encode that."""
    classes = [get_origin(kind) or kind for kind in kinds]
    fields = [field for cls in classes if dataclasses.is_dataclass(cls) for field in dataclasses.fields(cls)]
    hidden = {field: field.default for field in fields if isinstance(field.default, FieldInfo)}
    for field in hidden:
        field.default = None
    try:
        yield
    finally:
        for field, default in hidden.items():
            field.default = default


def _add_time_formats(info: types.Type, schema: Schema) -> None:
    """Mark times as RFC 3339. msgspec does not, because it allows naive ones, which payloads refuse."""
    if isinstance(info, types.Metadata):
        _add_time_formats(info.type, schema)
    elif isinstance(info, types.DateTimeType) and schema.get("type") == "string":
        schema.setdefault("format", "date-time")
    elif isinstance(info, types.TimeType) and schema.get("type") == "string":
        schema.setdefault("format", "time")
    elif isinstance(info, types.CollectionType):
        _add_time_formats(info.item_type, schema.get("items") or {})
    elif isinstance(info, types.DictType):
        _add_time_formats(info.value_type, schema.get("additionalProperties") or {})
    elif isinstance(info, types.UnionType):
        # msgspec allows a union one member of each JSON type, so only a member's own option can match.
        for member in info.types:
            for option in schema.get("anyOf", ()):
                _add_time_formats(member, option)
