"""A payload type's schema in AsyncAPI's dialect, which extends JSON Schema draft 7.

Each payload has its own ``definitions``. Classes of different payloads can therefore share a name, and a new event
changes no other part of the document.
"""

from __future__ import annotations

import json
from collections.abc import Container
from typing import Any

from outbox.asyncapi.constraints import relax
from outbox.asyncapi.generators import Generated, Schema, generate

#: The keyword of a placeholder. Its value is an index of `_Converter._nested_classes`.
_NESTED = "x-nested-class"
#: Keywords whose value is a schema or a list of schemas.
_SUBSCHEMAS = frozenset(
    [
        "additionalProperties",
        "allOf",
        "anyOf",
        "contains",
        "contentSchema",
        "else",
        "if",
        "items",
        "not",
        "oneOf",
        "prefixItems",
        "propertyNames",
        "then",
    ]
)
#: Keywords whose value has schemas by name.
_NAMED_SUBSCHEMAS = frozenset(["patternProperties", "properties"])


def payload_schema(kind: Any, location: str) -> Schema:
    """Return the schema of a JSON payload. `location` is the reference at which the document will have it."""
    return _Converter(location).payload(kind)


def unused_name(name: str, used: Container[str]) -> str:
    """Return the name, with a number if it is already used."""
    candidate = name
    number = 1
    while candidate in used:
        number += 1
        candidate = f"{name}_{number}"
    return candidate


class _Converter:
    """Joins the schemas of one payload and of the other library's classes in it."""

    def __init__(self, location: str) -> None:
        self._location = location
        self._definitions: dict[str, Schema] = {}
        self._references: dict[tuple[Generated, str], str] = {}
        self._nested_classes: list[Any] = []
        self._generated: dict[int, Generated] = {}

    def payload(self, kind: Any) -> Schema:
        source = self._generate(self._placeholder(kind)[_NESTED])
        root = source.root
        if root.keys() == {"$ref"}:  # the payload's own class is written in place
            self._references[source, root["$ref"]] = self._location
            root = source.definitions[root["$ref"]]
        schema = self._convert(root, source)
        if self._definitions:
            schema["definitions"] = dict(sorted(self._definitions.items()))
        return schema

    def _placeholder(self, kind: Any) -> Schema:
        if kind not in self._nested_classes:
            self._nested_classes.append(kind)
        return {_NESTED: self._nested_classes.index(kind)}

    def _generate(self, index: int) -> Generated:
        """Generate each class once, so that a cycle through both libraries ends at a known reference."""
        if index not in self._generated:
            self._generated[index] = generate(self._nested_classes[index], self._placeholder)
        return self._generated[index]

    def _convert(self, schema: Schema, source: Generated) -> Schema:
        converted: Schema = {}
        for keyword, value in schema.items():
            if keyword == _NESTED:
                nested = self._generate(value)
                converted |= self._convert(nested.root, nested)
            elif keyword == "$ref":
                converted |= self._refer(value, source)
            elif keyword == "propertyNames" and not _describes_text(value, source):
                continue  # JSON has every key as a string
            elif keyword in _SUBSCHEMAS:
                converted[keyword] = self._convert_all(value, source)
            elif keyword in _NAMED_SUBSCHEMAS:
                converted[keyword] = {name: self._convert_all(each, source) for name, each in value.items()}
            elif _is_finite(value):
                converted[keyword] = value
        relax(converted)
        _omit_unstable_default(converted)
        _rewrite_as_draft_7(converted)
        return converted

    def _convert_all(self, value: Schema | list[Schema] | bool, source: Generated) -> Any:
        if isinstance(value, list):
            return [self._convert_all(each, source) for each in value]
        if isinstance(value, dict):
            return self._convert(value, source)
        return value

    def _refer(self, name: str, source: Generated) -> Schema:
        """Return a reference to a definition, which is converted on first use."""
        definition = source.definitions.get(name)
        if definition is None:  # the application's own reference to another document
            return {"$ref": name}
        if definition.keys() == {_NESTED}:
            return self._convert(definition, source)
        if (source, name) not in self._references:
            key = unused_name(name, self._definitions)
            self._references[source, name] = f"{self._location}/definitions/{key}"
            self._definitions[key] = {}  # reserves the name while its fields are converted
            self._definitions[key] = self._convert(definition, source)
        return {"$ref": self._references[source, name]}


def _describes_text(schema: Schema, source: Generated) -> bool:
    schema = source.definitions.get(schema.get("$ref", ""), schema)
    if "anyOf" in schema:
        return all(_describes_text(option, source) for option in schema["anyOf"])
    return schema.get("type", "string") == "string" and all(isinstance(value, str) for value in schema.get("enum", ()))


def _is_finite(value: Any) -> bool:
    """Return False if a value is or contains Infinity or NaN, which JSON lacks."""
    try:
        json.dumps(value, allow_nan=False)
    except ValueError:
        return False
    return True


def _omit_unstable_default(schema: Schema) -> None:
    """Omit a default that may be or contain a set, whose order depends on the hash seed."""
    default = schema.get("default")
    if isinstance(default, list | tuple | dict) and len(default) > 0:
        del schema["default"]


def _rewrite_as_draft_7(schema: Schema) -> None:
    if "prefixItems" in schema:
        if "items" in schema:
            schema["additionalItems"] = schema.pop("items")
        schema["items"] = schema.pop("prefixItems")
    for keyword in schema.keys() & {"enum", "required"}:  # aliases repeat a value
        schema[keyword] = list({json.dumps(value): value for value in schema[keyword]}.values())
    if schema.get("enum") == []:
        del schema["enum"]
        schema["not"] = {}
    if "$ref" in schema.get("properties", ()):  # a parser would take the field for a reference
        schema.setdefault("patternProperties", {})[r"^\$ref$"] = schema["properties"].pop("$ref")
    # The libraries write OpenAPI's discriminator. AsyncAPI's own requires each tag to be the name of a schema.
    if isinstance(schema.get("discriminator"), dict):
        del schema["discriminator"]
    if "$ref" in schema and len(schema) > 1:  # draft 7 ignores the keywords beside a reference
        schema["allOf"] = [{"$ref": schema.pop("$ref")}, *schema.get("allOf", ())]
