"""Facts about the types that occur within an annotation."""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from types import UnionType
from typing import Any

import msgspec

from outbox.envelope.pydantic_json import is_pydantic


def is_record(kind: type) -> bool:
    """Return whether a class is a Struct, a dataclass, an attrs class or a pydantic model."""
    if issubclass(kind, msgspec.Struct) or dataclasses.is_dataclass(kind):
        return True
    return is_pydantic(kind) or hasattr(kind, "__attrs_attrs__")


def field_types(kind: type) -> dict[str, Any]:
    """Return the annotations of a class's fields, or nothing if they cannot be resolved."""
    if is_pydantic(kind):
        return {name: field.annotation for name, field in getattr(kind, "__pydantic_fields__", {}).items()}
    with suppress(Exception):  # an annotation is application code
        return typing.get_type_hints(kind)
    return {}


def contains_pydantic(kind: Any) -> bool:
    """Return whether a pydantic class occurs in a type's arguments or fields, at any depth."""
    return any(is_pydantic(_origin(part)) for part in _nested(kind, lambda _: True))


def contains_fields(kind: Any) -> bool:
    """Return whether a record or a TypedDict occurs in a type, at any depth."""
    classes = [cls for cls in map(_origin, _nested(kind, lambda _: True)) if isinstance(cls, type)]
    return any(is_record(cls) or hasattr(cls, "__required_keys__") for cls in classes)


def contains_union_of_objects(kind: Any) -> bool:
    """Return whether a type has a union of which several members are JSON objects, at any depth."""
    for part in _nested(kind, lambda _: True):
        if typing.get_origin(part) in (typing.Union, UnionType):
            classes = [cls for cls in map(_origin, typing.get_args(part)) if isinstance(cls, type)]
            if sum(is_record(cls) or issubclass(cls, dict) for cls in classes) > 1:
                return True
    return False


def contains_any(kind: Any) -> bool:
    """Return whether a type leaves some value untyped, as ``dict`` does. The fields of records do not count."""
    return any(map(_is_untyped, _nested(kind, lambda cls: not is_record(cls))))


def _is_untyped(kind: Any) -> bool:
    if kind is Any or kind is object or isinstance(kind, typing.TypeVar):
        return True
    cls = _origin(kind)
    if not isinstance(cls, type) or typing.get_args(kind) or is_record(cls) or field_types(cls):
        return False
    return issubclass(cls, Collection) and not issubclass(cls, str | bytes | bytearray)


def _nested(kind: Any, is_opened: Callable[[type], bool]) -> Iterator[Any]:
    """Yield a type and those in it, including the fields of the classes for which `is_opened` is true."""
    pending = [kind]
    seen = set()
    while pending:
        part = pending.pop()
        yield part
        cls = _origin(part)
        arguments = typing.get_args(part)
        pending += arguments[:1] if cls is typing.Annotated else arguments
        if id(cls) in seen:
            continue
        seen.add(id(cls))
        if isinstance(cls, typing.NewType):
            pending.append(cls.__supertype__)
        elif hasattr(cls, "__value__"):  # an alias declared with the `type` statement
            pending.append(cls.__value__)
        elif isinstance(cls, type) and is_opened(cls):
            pending += field_types(cls).values()


def _origin(kind: Any) -> Any:
    return typing.get_origin(kind) or kind
