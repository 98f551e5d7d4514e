"""Decode payloads as the type in an `EventType` or a handler's annotation.

msgspec decodes dataclasses, Structs and its other supported types strictly, without coercing strings to numbers.
Pydantic validates its own models and dataclasses as configured, even when they are nested in other types.
"""

from __future__ import annotations

import dataclasses
import inspect
import re
import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime, time
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec import inspect as types

from outbox.envelope.events import Envelope
from outbox.envelope.payload import encode_json
from outbox.envelope.pydantic_json import LOSSLESS, is_pydantic
from outbox.envelope.type_hints import contains_pydantic, contains_union_of_objects
from outbox.envelope.unset_fields import restore_unset
from outbox.envelope.validation import is_json
from outbox.errors import PayloadMismatch, SettingsError

if TYPE_CHECKING:
    from outbox.envelope.pydantic_reader import PydanticReader

#: The types that admit every payload.
UNTYPED = (Any, object)
_ANY = types.AnyType()
#: The only msgspec message that quotes the payload.
_QUOTING = re.compile(r"(Invalid (?:enum )?value) .*", re.DOTALL)
_ERROR_PATH = re.compile(r"(.*) - at `(?:(key)` in `)?\$(.*)`", re.DOTALL)
_UNION_REMEDY = (
    "A union of several classes needs pydantic models, pydantic dataclasses (pydantic.dataclasses.dataclass) "
    "or msgspec Structs with tag=True"
)


class Payload:
    """A payload type and its decoder.

    Raises:
        SettingsError: The type cannot be decoded from a payload.
    """

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self._reader = value_reader(kind)

    def typed(self, event: Envelope) -> Envelope:
        """Return the event with its payload converted to the type. Raises as `decode` does."""
        return msgspec.structs.replace(event, payload=self.decode(event.data, event.content_type))

    def decode(self, data: bytes, content_type: str) -> Any:
        """Return an encoded payload as the type.

        Raises:
            PayloadMismatch: The payload does not match. The message gives the path and rule, never the value.
        """
        if self.kind is bytes:
            if is_json(content_type):
                raise PayloadMismatch("payload", f"is {content_type}, but the handler expects bytes")
            return data
        if not is_json(content_type):
            raise PayloadMismatch("payload", f"is {content_type}, but the handler expects JSON")
        try:
            return self._read(data)
        except PayloadMismatch:
            raise
        except Exception as error:  # a custom validator, whose message may quote the value
            raise PayloadMismatch("payload", f"failed validation: {type(error).__name__}") from None

    def annotations(self) -> list[tuple[str, Any]]:
        """Return the types that decide which payloads match, each with a label for its place in the payload."""
        return [("bytes" if self.kind is bytes else "payload", self.kind)]

    def _read(self, data: bytes) -> Any:
        return with_unset_fields(self._reader(data), data)


def decoder_of(kind: Any) -> Payload | None:
    """Return the decoder of a payload type, or None if the type admits every payload.

    Raises:
        SettingsError: The type cannot be decoded from a payload.
    """
    if kind in UNTYPED:
        return None
    try:
        return Payload(kind)
    except Exception as error:
        raise SettingsError(f"{inspect.formatannotation(kind)} cannot be the type of a payload: {error}") from error


def with_unset_fields(value: Any, data: bytes) -> Any:
    """Return a value that was decoded from `data`, after unsetting the fields that the producer had not set."""
    restore_unset(value, data, _encode_member)
    return value


def _encode_member(value: Any) -> bytes:
    return encode_json(value, allow_naive=True, is_typed=True)


def value_reader(kind: Any, *, allow_naive: bool = False) -> Callable[[bytes], Any]:
    """Return a function that decodes JSON as the type, or raises PayloadMismatch."""
    if is_pydantic_type(kind):
        return _pydantic_reader(kind).read
    try:
        return _msgspec_reader(kind, allow_naive)
    except TypeError as error:  # msgspec supports no union of models, for example
        if contains_pydantic(kind):
            return _pydantic_reader(kind).read
        if contains_union_of_objects(kind):
            raise TypeError(f"{error}. {_UNION_REMEDY}") from None
        raise


def _pydantic_reader(kind: Any) -> PydanticReader:
    """Import pydantic only for its own types, because that slows down the start of a producer."""
    from outbox.envelope.pydantic_reader import PydanticReader

    return PydanticReader(kind)


def value_converter(kind: Any) -> Callable[[Any], Any]:
    """Return a function that converts a Python value to the type, or raises PayloadMismatch."""

    def convert(value: Any) -> Any:
        try:
            return msgspec.convert(value, kind)
        except msgspec.ValidationError as error:
            raise _mismatch(error) from None

    with suppress(TypeError):  # as in `value_reader`
        if not is_pydantic_type(kind) and not any(map(_pydantic_class, type_parts(kind))):
            return convert
    # Pydantic objects are written in JSON mode, so they must be read in it.
    read = value_reader(kind, allow_naive=True)
    return lambda value: read(msgspec.json.encode(value))


def _msgspec_reader(kind: Any, allow_naive: bool) -> Callable[[bytes], Any]:
    decoder: msgspec.json.Decoder[Any] = msgspec.json.Decoder(kind)
    info = types.type_info(kind)
    parts = set()
    readers = {}
    for part in _parts(info, set()):
        if cls := _pydantic_class(part):
            readers[cls] = _pydantic_reader(cls)
        elif isinstance(part, types.CustomType):
            raise SettingsError(f"JSON cannot be decoded as {part.cls.__qualname__}")
        parts.add(type(part))
    may_be_ambiguous = not parts.isdisjoint({types.DecimalType, types.DateTimeType, types.TimeType})

    def read(data: bytes) -> Any:
        try:
            if readers:
                prepared = _read_nested(info, LOSSLESS.decode(data), "payload", readers)
                value = msgspec.convert(prepared, kind, str_keys=True)
            else:
                value = decoder.decode(data)
        except msgspec.ValidationError as error:
            raise _mismatch(error) from None
        except (msgspec.DecodeError, RecursionError) as error:
            raise PayloadMismatch("payload", f"cannot be read: {error}") from None
        if may_be_ambiguous:
            _reject_ambiguous(value, "payload", allow_naive)
        return value

    return read


def _read_nested(info: types.Type, value: Any, path: str, readers: Mapping[Any, PydanticReader]) -> Any:
    """Replace the pydantic parts of decoded JSON with validated objects, which `msgspec.convert` passes through."""
    options = _options(info)
    for option in options:
        if cls := _pydantic_class(option):
            # In a union, a dataclass takes objects; a model can only be combined with None.
            is_model = isinstance(option, types.CustomType)
            if len(options) == 1 or isinstance(value, dict) or (is_model and value is not None):
                return readers[cls].read(msgspec.json.encode(value), path)
        elif isinstance(value, dict) and (fields := _field_types(option, value)):
            return {
                key: _read_nested(
                    fields.get(key, _ANY),
                    item,
                    f"{path}.{key}" if hasattr(option, "fields") else f"{path}[...]",
                    readers,
                )
                for key, item in value.items()
            }
        elif isinstance(value, list) and (items := dict(enumerate(_item_types(option, value)))):
            return [_read_nested(items.get(n, _ANY), item, f"{path}[{n}]", readers) for n, item in enumerate(value)]
    if isinstance(value, msgspec.Raw) and types.DecimalType() in options:
        return Decimal(bytes(value).decode())
    return msgspec.json.decode(msgspec.json.encode(value))


def _options(info: types.Type) -> list[types.Type]:
    """Return the members of a union, or the type itself, without metadata."""
    if isinstance(info, types.Metadata):
        return _options(info.type)
    return [each for member in info.types for each in _options(member)] if isinstance(info, types.UnionType) else [info]


def _field_types(info: types.Type, value: dict[str, Any]) -> dict[str, types.Type]:
    """Return the types of a JSON object's values; empty if `info` does not describe the object."""
    if isinstance(info, types.DictType):
        return dict.fromkeys(value, info.value_type)
    if isinstance(info, types.StructType) and info.tag_field and value.get(info.tag_field, info.tag) != info.tag:
        return {}
    return {field.encode_name: field.type for field in getattr(info, "fields", ())}


def _item_types(info: types.Type, value: list[Any]) -> list[types.Type]:
    """Return the types of a JSON array's items; empty if `info` does not describe the array."""
    if isinstance(info, types.CollectionType):
        return [info.item_type] * len(value)
    if isinstance(info, types.TupleType):
        return list(info.item_types)
    if isinstance(info, types.NamedTupleType) or (isinstance(info, types.StructType) and info.array_like):
        items = [field.type for field in info.fields]
        tag = getattr(info, "tag", None)
        return items if tag is None else [_ANY, *items] if value[:1] == [tag] else []
    return []


def _pydantic_class(info: object) -> Any:
    """Return the pydantic class that a msgspec type description stands for, or None."""
    cls = getattr(info, "cls", None)
    return cls if is_pydantic(typing.get_origin(cls) or cls) else None


def type_parts(kind: Any) -> Iterator[object]:
    """Return `_parts` for a type. Raises TypeError if msgspec does not support it."""
    return _parts(types.type_info(kind), set())


def _parts(info: object, seen: set[int]) -> Iterator[object]:
    """Yield a type description and each nested one once, excluding the fields of pydantic classes."""
    if isinstance(info, tuple):
        for each in info:
            yield from _parts(each, seen)
    elif isinstance(info, types.Type | types.Field) and id(info) not in seen:
        seen.add(id(info))
        yield info
        for name in () if _pydantic_class(info) else info.__struct_fields__:
            yield from _parts(getattr(info, name), seen)


def _mismatch(error: msgspec.ValidationError) -> PayloadMismatch:
    text, path = str(error), ""
    if place := _ERROR_PATH.fullmatch(text):
        text, key, path = place.groups()
        path += ".<key>" if key else ""
    if error.__cause__ is not None:  # raised by the type's own check
        text = f"failed validation: {type(error.__cause__).__name__}"
    return PayloadMismatch(f"payload{path}", _QUOTING.sub(r"\1", text)[:200])


def _reject_ambiguous(value: Any, path: str, allow_naive: bool) -> None:
    """Reject non-finite decimals and, unless they are allowed, naive datetimes and times."""
    if isinstance(value, Decimal):
        if not value.is_finite():
            raise PayloadMismatch(path, "Expected a finite decimal")
    elif isinstance(value, datetime | time):
        if value.tzinfo is None and not allow_naive:
            raise PayloadMismatch(path, f"Expected `{type(value).__name__}` with a timezone component")
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            _reject_ambiguous(getattr(value, name), f"{path}.{name}", allow_naive)
    elif dataclasses.is_dataclass(value) and not is_pydantic(type(value)):
        for field in dataclasses.fields(value):
            _reject_ambiguous(getattr(value, field.name, None), f"{path}.{field.name}", allow_naive)
    elif isinstance(value, Mapping):
        for key, item in value.items():
            _reject_ambiguous(key, f"{path}.<key>", allow_naive)
            _reject_ambiguous(item, f"{path}[...]", allow_naive)
    elif isinstance(value, list | tuple | set | frozenset):
        for index, item in enumerate(value):
            _reject_ambiguous(item, f"{path}[{index}]", allow_naive)


def is_pydantic_type(kind: Any) -> bool:
    """Whether a type is a pydantic model or dataclass, or consists of such (``Deposit | Refund``)."""
    cls = typing.get_origin(kind) or kind
    if isinstance(cls, msgspec.StructMeta):  # pydantic cannot decode a generic Struct, whatever its arguments are
        return False
    return is_pydantic(cls) or any(map(is_pydantic_type, typing.get_args(kind)))
