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
from datetime import date, datetime, time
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
MAX_DEPTH: Final = 128
#: Characters encoded at a time to measure a string's escapes.
_SLICE: Final = 1 << 20
_SCALARS: Final = frozenset([int, float, bool, type(None)])
#: Remembering a string of up to this many characters would cost more than counting it again.
_SHORT: Final = 40
#: The fewest bytes that a value has as JSON, for the types whose size varies little.
SHORTEST_FORMS: Final = {
    float: len("0.0"),
    bool: len("true"),
    type(None): len("null"),
    uuid.UUID: len('"00000000-0000-0000-0000-000000000000"'),
    datetime: len('"2030-01-02T03:04:05"'),
    date: len('"2030-01-02"'),
    time: len('"03:04:05"'),
}
TEXTS: Final = (str, bytes, bytearray, memoryview)
COLLECTIONS: Final = (list, tuple, set, frozenset, deque)


class Budget:
    """The work left before a payload must be measured.

    Attributes:
        left: The remaining cost, as defined at `UNIT`. Subtract from it, and call `measure` when it is negative.
        repeated_ids: The IDs of the values that the payload has more than once. None until it has been measured.
        converted: (original, JSON value) by ID and depth, so that shared values are converted once. Holding the
            original keeps its ID unique.
        has_objects: Serializers were called, whose output the payload's own size does not predict.
        allow_naive, is_typed: See `encode_json`.
    """

    __slots__ = ("_name", "_payload", "allow_naive", "converted", "has_objects", "is_typed", "left", "repeated_ids")

    def __init__(self, payload: Any, name: str, allow_naive: bool, is_typed: bool = False) -> None:
        self._payload, self._name, self.has_objects = payload, name, False
        self.allow_naive = allow_naive
        self.is_typed = is_typed
        self.left: float = _FREE_UNITS
        self.repeated_ids: set[int] | None = None
        self.converted: dict[tuple[int, int], tuple[Any, Any]] = {}

    def measure(self) -> None:
        """Check the whole payload, and stop counting.

        Raises:
            InvalidEvent: It is too large.
        """
        self.repeated_ids = check_size(self._payload, self._name)
        self.left = math.inf

    def spend_on_object(self, value: Any) -> None:
        """Count the contents of an object before pydantic or msgspec expands it."""
        self.has_objects = True
        if self.repeated_ids is not None:
            return
        self.left = _units_left(value, self.left)
        if self.left < 0:
            self.measure()


def is_large(value: Any) -> bool:
    """Return whether a value is worth measuring before it is encoded. The cost does not grow with its size."""
    return exceeds(value, _FREE_UNITS)


def exceeds(value: Any, units: int) -> bool:
    """Return whether a value costs more than `units`, as defined at `UNIT`. Counting stops there."""
    return _units_left(value, units) < 0


def _units_left(value: Any, left: float) -> float:
    """Subtract the cost of a value's contents from `left`. Counting stops when the result is negative."""
    pending = [value]
    while pending:
        value = pending.pop()
        members = members_of(value.__class__)(value)
        left -= len(members)
        if left < 0:
            break
        for item in members:
            if type(item) in _SCALARS:
                continue
            if isinstance(item, TEXTS):
                left -= len(item) // UNIT
            else:
                pending.append(item)
    return left


def check_size(payload: Any, name: str) -> set[int]:
    """Estimate the JSON size, visiting each distinct container once. Return the IDs of the values that are repeated.

    Raises:
        InvalidEvent: It is too large.
    """
    sizes: dict[int, int] = {}
    visited: list[Any] = []  # keeps the IDs unique
    repeated_ids: set[int] = set()
    repeated = 0

    def size_of_all(values: Collection[Any], depth: int) -> int:
        size = len(values)  # separators
        for value in values:
            kind = type(value)
            if kind is int:
                size += value.bit_length() * 3 // 10 + 1
            elif kind is str and len(value) <= _SHORT:
                size += len(value) + 2
            elif kind in SHORTEST_FORMS:
                size += SHORTEST_FORMS[kind]
            else:
                size += size_once(value, depth)
        return size

    def size_once(value: Any, depth: int) -> int:
        nonlocal repeated
        key = id(value)
        if key in sizes:
            repeated += sizes[key]
            repeated_ids.add(key)
            return sizes[key]
        visited.append(value)
        sizes[key] = 0  # ends a cycle, which the encoder rejects
        if isinstance(value, str):
            sizes[key] = _string_size(value)
        elif isinstance(value, TEXTS):
            sizes[key] = len(value)
        elif isinstance(value, Decimal):
            sizes[key] = len(str(value))
        elif depth < MAX_DEPTH:
            sizes[key] = 1 + size_of_all(members_of(value.__class__)(value), depth + 1)
        return sizes[key]

    size = size_once(payload, 0)
    limit = _MAX_EXPANDED_BYTES if 2 * repeated > size else MAX_BYTES
    if size > limit:
        raise InvalidEvent(name, f"would have about {size} bytes as JSON, more than the limit of {limit}")
    return repeated_ids


def _string_size(text: str) -> int:
    text = str.__str__(text)
    try:
        if len(text) <= _SLICE:
            return len(msgspec.json.encode(text))
        return sum(len(msgspec.json.encode(text[at : at + _SLICE])) for at in range(0, len(text), _SLICE))
    except UnicodeEncodeError:  # the encoder reports it with its path
        return len(text)


@functools.lru_cache(maxsize=512)
def members_of(kind: Any) -> Callable[[Any], Collection[Any]]:
    """Return a function that lists the keys and values serialized with an instance of `kind`.

    Cached, because inspecting a pydantic class costs more than counting a small model.
    """
    if issubclass(kind, COLLECTIONS):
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
