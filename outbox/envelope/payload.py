"""Lossless JSON encoding and strict decoding of payloads, using `pydantic_json` for pydantic objects."""

from __future__ import annotations

import dataclasses
import enum
import ipaddress
import json
import math
import sys
import uuid
from collections.abc import Collection, Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from pathlib import PurePath
from typing import Any, Final

import msgspec

from outbox.envelope import pydantic_json
from outbox.envelope.size import COLLECTIONS, UNIT, Budget, check_size
from outbox.envelope.unset_fields import encode_marked
from outbox.envelope.validation import MAX_INTEGER_BITS, short_repr
from outbox.errors import InvalidEvent

#: A tuple, because building `a | b` for every event costs more than the `isinstance` call.
BYTES_TYPES = (bytes, bytearray, memoryview)
WRITTEN_AS_TEXT: Final = (uuid.UUID, Decimal, datetime, date, time)


def encode_json(payload: Any, name: str = "payload", *, allow_naive: bool = False, is_typed: bool = False) -> bytes:
    """Encode a value losslessly as compact UTF-8 JSON.

    Args:
        name: The root of error paths.
        allow_naive: Write times without a zone, for a caller that verifies how they will be read.
        is_typed: Also write what only a type can restore, such as sets and integer keys, for such a caller.

    Raises:
        InvalidEvent: A value has no exact JSON form; the error names its path (``payload.items[2]``). Or the result
            would exceed the limits of `outbox.envelope.size`.
    """
    return _ENCODER.encode(_convert(payload, name, Budget(payload, name, allow_naive, is_typed)))


def encode_payload(payload: Any, *, is_typed: bool = False) -> bytes:
    """`encode_json`, with the marks of `outbox.envelope.unset_fields`."""
    budget = Budget(payload, "payload", allow_naive=False, is_typed=is_typed)
    plain = _convert(payload, "payload", budget)
    return encode_marked(payload, plain) if budget.has_objects else _ENCODER.encode(plain)


def to_json(payload: Any, name: str, *, allow_naive: bool = False) -> Any:
    """Return the value that `encode_json` writes, which has only JSON types. Raises as that function does."""
    return _convert(payload, name, Budget(payload, name, allow_naive))


def _convert(payload: Any, name: str, budget: Budget) -> Any:
    plain = _to_json(payload, name, 0, budget)
    if budget.repeated_ids is not None and budget.has_objects:
        check_size(plain, name)
    return plain


_ENCODER: Final = msgspec.json.Encoder()


def decode_json(data: bytes) -> Any:
    """Decode strict UTF-8 JSON, rejecting NaN, Infinity and float overflow (1e400). Integers are exact.

    Raises:
        ValueError: The data is not valid JSON.
    """
    try:
        return FAST_DECODER.decode(data)
    except (msgspec.MsgspecError, RecursionError):  # json accepts lone surrogates and explains other errors
        return _FALLBACK_DECODER.decode(data.decode())


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


def _finite(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError("a number is too large for a float; write it as a string")
    return number


FAST_DECODER: Final = msgspec.json.Decoder()
_FALLBACK_DECODER: Final = json.JSONDecoder(parse_constant=_reject_constant, parse_float=_finite)


_MAX_DEPTH = 64
#: Types that msgspec passes through, so that `_to_json` validates them and reports their path.
_LEAVES = (*WRITTEN_AS_TEXT, *BYTES_TYPES)
#: Standard types that pydantic reads from their text.
_READ_FROM_TEXT = (PurePath, ipaddress.IPv4Address, ipaddress.IPv6Address, ipaddress.IPv4Network, ipaddress.IPv6Network)


def _to_json(value: Any, path: str, depth: int, budget: Budget) -> Any:
    """Convert to JSON types, or raise InvalidEvent with the path of a value that has no exact JSON form."""
    kind = type(value)
    if kind is str:
        if len(value) > UNIT:
            budget.left -= len(value) // UNIT
            if budget.left < 0:
                budget.measure()
        if value.isascii():
            return value
        try:
            value.encode()
        except UnicodeEncodeError:
            raise InvalidEvent(path, "has a lone surrogate, which UTF-8 cannot encode") from None
        return value
    if kind is bool or value is None:
        return value
    if isinstance(value, int) and not isinstance(value, enum.Enum):
        if value.bit_length() > MAX_INTEGER_BITS:
            raise InvalidEvent(path, "has more than 4,000 digits, which exceeds the limit for parsing integers")
        return int(value)
    if kind is float:
        if not math.isfinite(value):
            raise InvalidEvent(path, f"is {value}, which JSON cannot represent")
        return value
    if depth > _MAX_DEPTH:
        raise InvalidEvent(path, f"is nested deeper than {_MAX_DEPTH}")
    if kind in WRITTEN_AS_TEXT:
        return _to_text(value, path, budget)
    convert = _CONVERTERS.get(kind, _object_to_json)
    # The output of serializers has not been measured, so any of it may be repeated.
    if budget.repeated_ids is None or not (budget.has_objects or id(value) in budget.repeated_ids):
        return convert(value, path, depth, budget)
    key = id(value), depth
    if key not in budget.converted:
        budget.converted[key] = value, convert(value, path, depth, budget)
    return budget.converted[key][1]


def _mapping_to_json(value: Mapping[Any, Any], path: str, depth: int, budget: Budget) -> dict[str, Any]:
    budget.left -= len(value)
    if budget.left < 0:
        budget.measure()
    plain: dict[str, Any] = {}
    for key, item in value.items():
        # Short ASCII strings and small integers skip `_to_json`: building their error path would dominate the cost.
        if type(key) is str and key.isascii() and len(key) <= UNIT:
            name = key
        elif isinstance(key, str):
            name = _to_json(str.__str__(key), f"{path}.<key>", depth, budget)
        elif budget.is_typed:
            name = _key_to_json(key, f"{path}.<key>", depth, budget)
        else:
            raise InvalidEvent(path, f"has the key {short_repr(key)}; keys must be strings")
        if type(item) is int and item.bit_length() < 64:  # noqa: SIM114  # one case per line
            plain[name] = item
        elif type(item) is str and item.isascii() and len(item) <= UNIT:
            plain[name] = item
        else:
            plain[name] = _to_json(item, f"{path}.{key}", depth + 1, budget)
    return plain


def _key_to_json(key: Any, path: str, depth: int, budget: Budget) -> str:
    plain = _to_json(key, path, depth + 1, budget)
    if isinstance(plain, list | dict):
        raise InvalidEvent(path, f"is a {type(key).__name__}, which cannot be a key in JSON")
    return plain if isinstance(plain, str) else _ENCODER.encode(plain).decode()


def _sequence_to_json(value: Collection[Any], path: str, depth: int, budget: Budget) -> list[Any]:
    budget.left -= len(value)
    if budget.left < 0:
        budget.measure()
    items = list(value)
    for index, item in enumerate(items):
        if type(item) is not int or item.bit_length() >= 64:  # small integers skip `_to_json`, as above
            items[index] = _to_json(item, f"{path}[{index}]", depth + 1, budget)
    return items


#: The most common containers, which skip the type tests of `_object_to_json`.
_CONVERTERS: Final[dict[type, Any]] = {dict: _mapping_to_json, list: _sequence_to_json}


def _object_to_json(value: Any, path: str, depth: int, budget: Budget) -> Any:
    kind = type(value)
    if pydantic_json.is_pydantic(kind):
        return _pydantic_to_json(value, path, depth, budget)
    if isinstance(value, Mapping):
        return _mapping_to_json(value, path, depth, budget)
    if isinstance(value, list | tuple):
        return _sequence_to_json(value, path, depth, budget)
    if isinstance(value, enum.Enum):
        return _to_json(value.value, path, depth + 1, budget)
    if isinstance(value, str):
        return _to_json(str.__str__(value), path, depth + 1, budget)
    if isinstance(value, float):
        return _to_json(float(value), path, depth + 1, budget)
    if isinstance(value, WRITTEN_AS_TEXT):
        return _to_text(value, path, budget)
    if isinstance(value, BYTES_TYPES) and not budget.is_typed:
        raise InvalidEvent(
            path, "is bytes, which JSON cannot represent; make the whole payload bytes with a content_type"
        )
    if isinstance(value, msgspec.Struct):
        return _struct_to_json(value, path, depth, budget)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _fields_to_json(value, dataclasses.fields(value), path, depth, budget)
    if hasattr(kind, "model_dump") and hasattr(kind, "model_fields"):  # imitates a pydantic model
        budget.has_objects = True
        return _to_json(value.model_dump(by_alias=True), path, depth + 1, budget)
    if _is_lazy_text(value):
        return _to_json(str(value), path, depth + 1, budget)
    if budget.is_typed:
        return _typed_to_json(value, path, depth, budget)
    raise _unsupported(value, path)


def _fields_to_json(value: Any, fields: Iterable[Any], path: str, depth: int, budget: Budget) -> Any:
    members = {field.name: item for field in fields if (item := getattr(value, field.name)) is not msgspec.UNSET}
    return _to_json(members, path, depth + 1, budget)


def _typed_to_json(value: Any, path: str, depth: int, budget: Budget) -> Any:
    """Convert the remaining types that msgspec or pydantic decodes."""
    if isinstance(value, COLLECTIONS):
        return _sequence_to_json(value, path, depth, budget)
    if isinstance(value, (timedelta, *BYTES_TYPES)):
        return _to_json(msgspec.to_builtins(value), path, depth, budget)
    if isinstance(value, msgspec.Raw):
        return _to_json(_decode_raw(value, path), path, depth + 1, budget)
    if hasattr(type(value), "__attrs_attrs__"):
        budget.has_objects = True  # `check_size` does not see its fields
        return _fields_to_json(value, value.__attrs_attrs__, path, depth, budget)
    if isinstance(value, _READ_FROM_TEXT) or type(value).__module__ == "pydantic.networks":
        return _to_json(str(value), path, depth, budget)
    raise _unsupported(value, path)


def _decode_raw(value: msgspec.Raw, path: str) -> Any:
    try:
        return decode_json(bytes(value))
    except (ValueError, RecursionError):
        raise InvalidEvent(path, "is not valid JSON") from None


def _unsupported(value: Any, path: str) -> InvalidEvent:
    return InvalidEvent(path, f"is a {type(value).__name__}, which cannot be encoded as JSON")


def _to_text(value: uuid.UUID | Decimal | date | time, path: str, budget: Budget) -> str:
    if isinstance(value, uuid.UUID):
        return uuid_text(value)
    if isinstance(value, Decimal):
        if not value.is_finite():
            raise InvalidEvent(path, f"is {value}, which JSON cannot represent")
        return str(value)
    if isinstance(value, datetime) and value.utcoffset() is None and not budget.allow_naive:
        raise InvalidEvent(path, "is a naive datetime; give it a time zone")
    if isinstance(value, time) and value.tzinfo is None and not budget.allow_naive:
        raise InvalidEvent(path, "is a naive time; give it a time zone")
    return value.isoformat()


def uuid_text(value: uuid.UUID) -> str:
    """Return ``str(value)``. msgspec is five times as fast, but would ignore a subclass's own form."""
    return str(msgspec.to_builtins(value) if type(value) is uuid.UUID else value)


def _is_lazy_text(value: object) -> bool:
    """Return whether it is one of Django's lazy strings, such as a translation. Other lazy values share their class."""
    functional = sys.modules.get("django.utils.functional")
    return functional is not None and isinstance(value, functional.Promise) and value == str(value)


def _struct_to_json(value: msgspec.Struct, path: str, depth: int, budget: Budget) -> Any:
    budget.spend_on_object(value)
    encode_model = partial(_pydantic_to_json, depth=depth, budget=budget)
    encode_other = partial(_struct_field_to_json, path, depth, budget)
    try:
        without_models = pydantic_json.dump_nested(value, path, encode_model)
        fields = msgspec.to_builtins(without_models, builtin_types=_LEAVES, enc_hook=encode_other)
    except InvalidEvent:
        raise
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidEvent(path, f"cannot be encoded as JSON: {error}") from None
    return _to_json(fields, path, depth + 1, budget)


def _struct_field_to_json(path: str, depth: int, budget: Budget, value: object) -> Any:
    """msgspec refuses Raw, lazy strings, and the subclasses of date and datetime that a frozen clock may return."""
    if not isinstance(value, date | msgspec.Raw) and not _is_lazy_text(value):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    return _to_json(value, path, depth + 1, budget)


def _pydantic_to_json(value: Any, path: str, depth: int, budget: Budget) -> Any:
    budget.spend_on_object(value)
    plain = partial(_to_json, path=path, depth=depth + 1, budget=budget)
    return plain(pydantic_json.dump(value, path, fallback=plain, allow_naive=budget.allow_naive))
