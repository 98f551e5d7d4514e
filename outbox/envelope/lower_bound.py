"""Find out that a value exceeds a known size limit, with work proportional to the limit and not to the value.

Invariants:

* The count never exceeds the size of the JSON, so nothing that fits is refused.
* Every member of a container adds to the count, so counting ends.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec

from outbox.envelope import pydantic_json
from outbox.envelope.payload import WRITTEN_AS_TEXT, encode_json
from outbox.envelope.size import (
    COLLECTIONS,
    MAX_DEPTH,
    SHORTEST_FORMS,
    TEXTS,
    check_size,
    exceeds,
    is_large,
    members_of,
)
from outbox.envelope.validation import DEFAULT_MAX_PAYLOAD_BYTES
from outbox.errors import InvalidEvent

#: Few payloads have fewer bytes per value, so one that fits is rarely measured in addition to being encoded.
_BYTES_PER_VALUE: Final = 5
#: Counting up to a higher limit would take longer than the encoder needs to refuse a cycle or repeated references.
_MAX_COUNTED_BYTES: Final = 16 << 20
#: The cost (see `outbox.envelope.size.UNIT`) up to which a model cannot exhaust the memory by repeating its values.
_SAFE_TO_SERIALIZE: Final = 1 << 21
#: The limits of this process's writers, in bytes. An event does not know which of them will record it.
_writer_limits = {DEFAULT_MAX_PAYLOAD_BYTES}


def add_writer_limit(max_bytes: int) -> None:
    """Make `refuse_unrecordable` accept payloads of this size."""
    _writer_limits.add(max_bytes)


def refuse_unrecordable(payload: Any) -> None:
    """Raise InvalidEvent for a payload that would be slow to encode, and that no existing writer would accept."""
    limit = max(_writer_limits)
    if limit > _MAX_COUNTED_BYTES:
        return
    if exceeds(payload, limit // _BYTES_PER_VALUE) and is_oversized(payload, limit):
        raise InvalidEvent(
            "payload",
            f"has more than the limit of {limit} bytes; store the data and pass its ID, or first create a Writer with "
            "a larger max_payload_bytes",
        )


def is_oversized(value: Any, max_bytes: int, tag_bytes: int = 0) -> bool:
    """Return whether a value is large, and its JSON is certain to exceed `max_bytes`.

    After False, the caller encodes the value and checks its exact size.

    Args:
        tag_bytes: Added for each UUID, Decimal, date and time, except inside pydantic objects and Structs.
    """
    try:
        return is_large(value) and min_size(value, max_bytes, tag_bytes) > max_bytes
    except InvalidEvent:  # the encoder reports it with its path
        return False


def min_size(value: Any, limit: int, tag_bytes: int = 0, depth: int = 0) -> int:
    """Return a lower bound of a value's JSON size in bytes. Counting stops above `limit`.

    Raises:
        InvalidEvent: A part of the value cannot be encoded.
    """
    if depth > MAX_DEPTH:
        raise InvalidEvent("payload", f"is nested deeper than {MAX_DEPTH}")
    if isinstance(value, enum.Enum):
        return min_size(value.value, limit, 0, depth + 1)
    if isinstance(value, TEXTS):
        return len(value) + len('""')
    if isinstance(value, int):
        return max(value.bit_length() * 3 // 10, 1)
    if isinstance(value, WRITTEN_AS_TEXT):
        text = str(value).partition("+")[0]  # a UTC offset may be written as Z
        return len(text) + len('""') + tag_bytes
    kind: Any = type(value)
    if kind in SHORTEST_FORMS:
        return SHORTEST_FORMS[kind]
    if pydantic_json.is_pydantic(kind) or isinstance(value, msgspec.Struct):
        return _model_size(value, limit, depth)
    if isinstance(value, (*COLLECTIONS, Mapping)) and len(value) > limit:
        return len(value)
    # Every JSON value has a byte besides its members, even one of a type that is unknown here.
    return 1 + _members_size(members_of(kind)(value), limit, tag_bytes, depth)


def _model_size(value: Any, limit: int, depth: int) -> int:
    """Count a pydantic object or Struct. If it has serializers, only their output tells its size."""
    kind: Any = type(value)
    if _may_omit_members(kind) or not is_large(value):
        return _serialized_size(value, limit, depth)
    members = [each for each in members_of(kind)(value) if each is not None and each is not msgspec.UNSET]
    return _members_size(members, limit, 0, depth)


def _serialized_size(value: Any, limit: int, depth: int) -> int:
    """Measure a model without the encoder's checks, which take most of its time."""
    if not hasattr(value, "model_dump"):
        return len(encode_json(value, allow_naive=True))
    if exceeds(value, _SAFE_TO_SERIALIZE):
        check_size(value, "payload")
    try:
        dumped = value.model_dump(by_alias=True, mode="json")
    except Exception:  # the encoder has a fallback, or reports the error with its path
        return len(encode_json(value, allow_naive=True))
    return min_size(dumped, limit, 0, depth + 1)


def _members_size(members: Collection[Any], limit: int, tag_bytes: int, depth: int) -> int:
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
    return pydantic_json.has_serializers(kind)
