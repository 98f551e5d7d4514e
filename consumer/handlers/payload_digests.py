"""Digests of payload types, by which workers tell whether they would decode a payload in the same way.

A digest covers a type's JSON Schema and, because a schema omits validators and computed fields, the source files of its
classes. A needless difference costs one more attempt at an invalid payload, whereas a missed one dead-letters a valid
payload.
"""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from pydantic import TypeAdapter
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue

from outbox.envelope.payload_types import Payload, is_pydantic_type, type_parts
from outbox.envelope.pydantic_json import schema_nodes


class _LenientSchema(GenerateJsonSchema):
    """Omits the parts of a type that have no JSON Schema."""

    def handle_invalid_for_json_schema(self, *args: Any, **kwargs: Any) -> JsonSchemaValue:
        return {}

    def emit_warning(self, *args: Any, **kwargs: Any) -> None:
        pass


def digest_key(topic: str | None, type: str) -> str:
    """Return the name under which workers list a handler's digest. `topic` is None for an unbound handler."""
    return type if topic is None else f"{type} in {topic}"


def payload_digests(payloads: Iterable[tuple[str, Payload | None]]) -> dict[str, str]:
    """Return a digest for each registered type. Different types have different digests, even for one payload type."""
    descriptions: dict[int, bytes] = {}  # by the ID of an annotation, which many handlers may share
    digests = {}
    for type, payload in payloads:
        digest = hashlib.blake2b(type.encode(), digest_size=6)
        for label, kind in payload.annotations() if payload else ():
            if id(kind) not in descriptions:
                descriptions[id(kind)] = _describe(kind)
            digest.update(label.encode() + descriptions[id(kind)])
        digests[type] = digest.hexdigest()
    return digests


def _describe(kind: Any) -> bytes:
    """Hash a type with the library that decodes it, as `value_reader` chooses one."""
    if not is_pydantic_type(kind):
        with suppress(Exception):  # msgspec does not support the type
            return _hash(_msgspec_parts(kind))
    with suppress(Exception):  # schema hooks are application code, and must not stop a worker
        return _hash(_pydantic_parts(kind))
    return b""


def _hash(parts: Iterable[bytes]) -> bytes:
    return hashlib.blake2b(b"\0".join(parts)).digest()


def _msgspec_parts(kind: Any) -> Iterator[bytes]:
    classes = [cls for part in type_parts(kind) if (cls := getattr(part, "cls", None))]
    yield from _sources(classes)
    yield from (_describe(cls) for cls in classes if is_pydantic_type(cls))
    schema = msgspec.json.schema(kind, schema_hook=lambda _: {"type": "object"})
    yield repr(_without_defaults(schema)).encode()


def _pydantic_parts(kind: Any) -> Iterator[bytes]:
    adapter: TypeAdapter[Any] = TypeAdapter(kind)
    yield from _sources(node["cls"] for node in schema_nodes(adapter.core_schema) if "cls" in node)
    schema = adapter.json_schema(schema_generator=_LenientSchema)
    yield repr(_without_defaults(schema)).encode()


def _without_defaults(schema: Any, parent: str = "") -> Any:
    """Remove default values. They reject nothing, and a set or a time differs between the processes of one release."""
    if isinstance(schema, list):
        return [_without_defaults(each) for each in schema]
    if isinstance(schema, dict):
        keys = [key for key in schema if key != "default" or parent == "properties"]
        return {key: _without_defaults(schema[key], key) for key in keys}
    return schema


def _sources(classes: Iterable[Any]) -> Iterator[bytes]:
    """Yield the content of the files that define the classes and their bases, if they have any."""
    bases = [base for cls in classes for base in getattr(cls, "__mro__", [cls])]
    for module in dict.fromkeys(map(inspect.getmodule, bases)):
        with suppress(OSError):
            if path := getattr(module, "__file__", None):
                yield Path(path).read_bytes()
