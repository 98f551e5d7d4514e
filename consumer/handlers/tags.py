"""Tagged JSON, for task arguments whose types plain JSON would lose.

A tag is an object with one member whose name begins with ``$``, such as ``{"$decimal": "1.50"}``. A dictionary of that
shape, or one with a key that is not a string, is written as ``{"$dict": [[key, value], …]}``. Tags are a stored format,
and only select an entry of the tables below.
"""

from __future__ import annotations

import base64
import dataclasses
import uuid
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from typing import Any

import msgspec
from pydantic import AnyUrl, MongoDsn, NameEmail, NatsDsn, PostgresDsn

from outbox.envelope.payload import BYTES_TYPES, to_json, uuid_text
from outbox.envelope.pydantic_json import is_pydantic
from outbox.envelope.wire_decoding import parse_uuid
from outbox.errors import InvalidEvent, PayloadMismatch

#: Each tag's type, and its conversions to and from text. A datetime is also a date, so it comes first.
_SCALARS: dict[str, tuple[Any, Callable[[Any], str], Callable[[str], Any]]] = {
    "$uuid": (uuid.UUID, uuid_text, parse_uuid),
    "$decimal": (Decimal, str, Decimal),
    "$datetime": (datetime, datetime.isoformat, datetime.fromisoformat),
    "$date": (date, date.isoformat, date.fromisoformat),
    "$time": (time, time.isoformat, time.fromisoformat),
    "$timedelta": (timedelta, lambda span: str(span // timedelta.resolution), lambda n: int(n) * timedelta.resolution),
    "$bytes": (BYTES_TYPES, lambda data: base64.b64encode(data).decode(), lambda text: msgspec.convert(text, bytes)),
}
_COLLECTIONS: dict[str, type[Any]] = {"$tuple": tuple, "$set": set, "$frozenset": frozenset}
_JSON_SCALARS = frozenset([str, int, float, bool, type(None)])
#: The types that are strings in plain JSON.
TEXT_TYPES = (str, bytes, uuid.UUID, Decimal, datetime, date, time, timedelta)
#: Before pydantic 2.10, most of its URL types are not classes.
_URLS = [kind for kind in (AnyUrl, MongoDsn, NatsDsn, PostgresDsn) if isinstance(kind, type)]
#: The values of pydantic's scalar types that it restores from their text.
_PYDANTIC_VALUES = (*_URLS, NameEmail, IPv4Address, IPv4Network, IPv6Address, IPv6Network, PurePath)
#: The fewest bytes that a tag adds to a scalar.
MIN_TAG_BYTES = len('{"$uuid":}')
#: A level takes up to three in JSON, where the limit is 64.
_MAX_DEPTH = 20


class Tagger:
    """Writes the arguments of one call.

    Args:
        repeated_ids: The IDs of the values that occur more than once. They are converted once per depth.
    """

    def __init__(self, repeated_ids: set[int]) -> None:
        self._repeated_ids = repeated_ids
        #: (original, result) by ID and depth. Holding the original keeps its ID unique.
        self._converted: dict[tuple[int, int], tuple[Any, Any]] = {}

    def tag(self, value: Any, path: str, depth: int = 0) -> Any:
        """Return a value as valid JSON with tags. Other objects take their plain form, which an annotation restores.

        Raises:
            InvalidEvent: The value at the given path cannot be encoded.
        """
        if id(value) not in self._repeated_ids:
            return self._convert(value, path, depth)
        key = id(value), depth
        if key not in self._converted:
            self._converted[key] = value, self._convert(value, path, depth)
        return self._converted[key][1]

    def _convert(self, value: Any, path: str, depth: int) -> Any:
        if depth > _MAX_DEPTH:
            raise InvalidEvent(path, f"is nested deeper than {_MAX_DEPTH}")
        if type(value) in _JSON_SCALARS:
            return to_json(value, path)
        if isinstance(value, time) and value.tzinfo and value.utcoffset() is None:
            raise InvalidEvent(path, "is a time whose zone has no fixed offset; pass a datetime instead")
        if isinstance(value, Decimal) and not value.is_finite():
            raise InvalidEvent(path, f"is {value}, which JSON cannot represent")
        for name, (kind, write, _) in _SCALARS.items():
            if isinstance(value, kind):
                return {name: write(value)}
        if isinstance(value, _PYDANTIC_VALUES):
            return to_json(str(value), path)
        if isinstance(value, list | tuple | set | frozenset):
            items = [self.tag(item, f"{path}[{index}]", depth + 1) for index, item in enumerate(value)]
            return next(({name: items} for name, kind in _COLLECTIONS.items() if isinstance(value, kind)), items)
        if dataclasses.is_dataclass(type(value)) and not is_pydantic(type(value)):
            fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
            value = {name: item for name, item in fields.items() if item is not msgspec.UNSET}
        if isinstance(value, Mapping):
            return self._convert_mapping(value, path, depth)
        plain = to_json(value, path, allow_naive=True)
        return self.tag(plain, path, depth) if isinstance(plain, dict | list) else plain

    def _convert_mapping(self, value: Mapping[Any, Any], path: str, depth: int) -> dict[str, Any]:
        pairs = []
        for key in value:
            tagged_key = self.tag(key, f"{path}.<key>", depth + 1)
            pairs.append((tagged_key, self.tag(value[key], f"{path}.{key}", depth + 1)))
        is_plain = all(isinstance(key, str) for key in value) and not _is_tag(value)
        return dict(pairs) if is_plain else {"$dict": pairs}


def untag(value: Any, path: str) -> Any:
    """Reverse `tag`. Dictionary keys are data, so paths omit them.

    Raises:
        PayloadMismatch: A tag is unknown or malformed.
    """
    if isinstance(value, list):
        return [untag(item, f"{path}[{index}]") for index, item in enumerate(value)]
    if not isinstance(value, dict):
        return value
    if not _is_tag(value):
        return {key: untag(item, f"{path}[...]") for key, item in value.items()}
    [(name, content)] = value.items()
    try:
        if name in _SCALARS and isinstance(content, str):
            _, _, read = _SCALARS[name]
            return read(content)
        if name == "$dict":
            pairs = msgspec.convert(content, list[tuple[Any, Any]])
            return {untag(key, f"{path}.<key>"): untag(item, f"{path}[...]") for key, item in pairs}
        kind, items = _COLLECTIONS[name], untag(msgspec.convert(content, list), path)
    except (KeyError, TypeError, ValueError, ArithmeticError):
        raise PayloadMismatch(path, "has an unknown or malformed tag, or a key that cannot be restored") from None
    try:
        return kind(items)
    except TypeError:  # the members of a set of dataclasses are not hashable until the annotation restores them
        return items


def _is_tag(value: Mapping[str, Any]) -> bool:
    return len(value) == 1 and next(iter(value)).startswith("$")
