"""Refuse a payload that is far too large before it is written out.

A small object graph can expand to gigabytes of JSON, because JSON repeats every shared value. Measuring each payload
would slow down small ones, so the encoder only counts what it visits, and measures once the count is high. The limits
here protect the process; `outbox.Writer` enforces the configured limit on the encoded bytes.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import math
import uuid
from collections import deque
from collections.abc import Callable, Collection, Mapping
from datetime import date, time
from decimal import Decimal
from typing import Any, Final

import msgspec

from outbox.envelope import pydantic_json
from outbox.errors import InvalidEvent

#: PostgreSQL cannot store a larger value.
MAX_BYTES: Final = 1 << 30
#: The limit for a payload that consists mostly of repeated references.
_MAX_EXPANDED_BYTES: Final = 256 << 20
#: An item costs one unit, and a string one more for every UNIT characters.
UNIT: Final = 256
_FREE_UNITS: Final = 1 << 15
#: Deeper values are not measured; the encoder rejects them.
_MAX_DEPTH: Final = 128
#: Characters encoded at a time to measure a string's escapes.
_SLICE: Final = 1 << 20
_SCALARS: Final = frozenset([int, float, bool, type(None)])
_TEXTS: Final = (str, bytes, bytearray)
_WRITTEN_AS_TEXT: Final = (uuid.UUID, Decimal, date, time)
_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)


class Budget:
    """The work left before a payload must be measured.

    Attributes:
        left: The remaining cost, as defined at `UNIT`. Subtract from it, and call `measure` when it is negative.
        converted: Once the payload is known to be large, (original, JSON value) by ID and depth, so that shared values
            are converted once. Holding the original keeps its ID unique.
        has_objects: Serializers were called, whose output the payload's own size does not predict.
        allow_naive: See `encode_json`.
    """

    __slots__ = ("_name", "_payload", "allow_naive", "converted", "has_objects", "left")

    def __init__(self, payload: Any, name: str, allow_naive: bool) -> None:
        self._payload, self._name, self.has_objects = payload, name, False
        self.allow_naive = allow_naive
        self.left: float = _FREE_UNITS
        self.converted: dict[tuple[int, int], tuple[Any, Any]] | None = None

    def measure(self) -> None:
        """Check the whole payload, and stop counting.

        Raises:
            InvalidEvent: It is too large.
        """
        check_size(self._payload, self._name)
        self.left, self.converted = math.inf, {}

    def spend_on_object(self, value: Any) -> None:
        """Count the contents of an object before pydantic or msgspec expands it."""
        self.has_objects = True
        if self.converted is not None:
            return
        left, pending = self.left, [value]
        while pending and left >= 0:
            value = pending.pop()
            members = _members_of(value.__class__)(value)
            left -= len(members)
            if left >= 0:
                for item in members:
                    if type(item) in _SCALARS:
                        continue
                    if type(item) in _TEXTS:
                        left -= len(item) // UNIT
                    else:
                        pending.append(item)
        self.left = left
        if left < 0:
            self.measure()


def check_size(payload: Any, name: str) -> None:
    """Estimate the JSON size, visiting each distinct value once.

    Raises:
        InvalidEvent: It is too large.
    """
    sizes: dict[int, tuple[Any, int]] = {}
    repeated = 0

    def size_of(value: Any, depth: int) -> int:
        nonlocal repeated
        kind: Any = type(value)
        if kind in _SCALARS:
            return value.bit_length() * 3 // 10 + 1 if kind is int else len(repr(value))
        if known := sizes.get(id(value)):
            repeated += known[1]
            return known[1]
        if isinstance(value, str):
            size = _string_size(value)
        elif isinstance(value, _TEXTS):
            size = len(value)
        elif isinstance(value, Decimal):
            size = len(str(value))
        else:
            sizes[id(value)] = value, 0  # ends a cycle, which the encoder rejects
            members = _members_of(kind)(value) if depth < _MAX_DEPTH else ()
            size = 1 + len(members) + sum([size_of(item, depth + 1) for item in members])
        sizes[id(value)] = value, size
        return size

    size = size_of(payload, 0)
    limit = _MAX_EXPANDED_BYTES if 2 * repeated > size else MAX_BYTES
    if size > limit:
        raise InvalidEvent(name, f"would have about {size} bytes as JSON, more than the limit of {limit}")


def min_size(value: Any, limit: int, tag_bytes: int = 0, depth: int = 0) -> int:
    """Return a lower bound of a value's JSON size in bytes. Counting stops above `limit`, which bounds its cost.

    Args:
        tag_bytes: Added for each UUID, Decimal, date and time, except inside objects.
    """
    if isinstance(value, _TEXTS):
        return len(value)
    if isinstance(value, int):
        return value.bit_length() * 3 // 10
    if isinstance(value, _WRITTEN_AS_TEXT):
        text = str(value).partition("+")[0]  # a UTC offset may be written as Z
        return len(text) + len('""') + tag_bytes
    if not isinstance(value, (*_COLLECTIONS, Mapping)):
        tag_bytes = 0
    elif len(value) > limit:
        return len(value)
    kind: Any = type(value)
    if depth >= _MAX_DEPTH or _may_omit_members(kind):
        return 0
    members = [each for each in _members_of(kind)(value) if each is not None and each is not msgspec.UNSET]
    size = max(len(members) - 1, 0)  # separators
    for member in members:
        if size > limit:
            break
        size += min_size(member, limit - size, tag_bytes, depth + 1)
    return size


@functools.lru_cache(maxsize=512)
def _may_omit_members(kind: Any) -> bool:
    if issubclass(kind, msgspec.Struct):
        return bool(kind.__struct_config__.omit_defaults)
    return pydantic_json.is_pydantic(kind) and pydantic_json.has_serializers(kind)


def _string_size(text: str) -> int:
    text = str.__str__(text)
    try:
        if len(text) <= _SLICE:
            return len(msgspec.json.encode(text))
        return sum(len(msgspec.json.encode(text[at : at + _SLICE])) for at in range(0, len(text), _SLICE))
    except UnicodeEncodeError:  # the encoder reports it with its path
        return len(text)


@functools.lru_cache(maxsize=512)
def _members_of(kind: Any) -> Callable[[Any], Collection[Any]]:
    """Return a function that lists the keys and values serialized with an instance of `kind`.

    Cached, because inspecting a pydantic class costs more than counting a small model.
    """
    if issubclass(kind, _COLLECTIONS):
        return lambda value: value
    if issubclass(kind, msgspec.Struct):
        return msgspec.structs.astuple
    if pydantic_json.is_pydantic(kind):
        return pydantic_json.value_getter(kind)
    if issubclass(kind, Mapping):
        return lambda value: [*value, *value.values()]
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
        return lambda value: [getattr(value, name, None) for name in names]
    return (lambda value: [value.value]) if issubclass(kind, enum.Enum) else lambda _: ()
