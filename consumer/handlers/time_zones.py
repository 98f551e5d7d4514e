"""Carry the time zone and the ``fold`` of the datetimes and times in a task's arguments, which JSON would lose.

The values are written as usual, with their offsets. An entry such as ``slots[].starts=Europe/Berlin`` gives the zone of
all values at one place. If they differ, it lists one zone for each, in the order of `_visit`. An empty zone leaves a
value as it was decoded, and ``;fold`` after a zone sets its ``fold``. This is a stored format.
"""

from __future__ import annotations

import enum
import functools
import re
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from datetime import datetime, time, timezone, tzinfo
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from outbox.envelope.comparison import compared_values
from outbox.envelope.pydantic_json import is_model
from outbox.errors import PayloadMismatch

_FOLD = ";fold"
_ZONE_NAME = re.compile(r"[\w/+.-]+")
_NAMELESS = frozenset([timezone, type(None)])
#: Containers of only these types are skipped without a call for each member.
_TIMELESS = frozenset([str, int, float, bool, type(None), Decimal, UUID])

_Time = datetime | time
#: Takes a value and its place, and returns the value or its replacement.
_Visitor = Callable[[_Time, str], _Time]


def may_have_zones(times: Iterable[_Time]) -> bool:
    """Return whether any of the values may need an entry. This costs far less than `zone_entries`."""
    return any(value.fold or type(value.tzinfo) not in _NAMELESS for value in times)


def zone_entries(arguments: Mapping[str, Any]) -> list[str]:
    """Return an entry for each place that has a value with a named zone or a ``fold``."""
    entries = []
    for place, values in _times_by_place(arguments).items():
        labels = [_label(value) for value in values]
        if not any(labels):
            continue
        if len(set(labels)) == 1:
            labels = labels[:1]
        entries.append(f"{place}={','.join(labels)}")
    return entries


def restore_zones(arguments: dict[str, Any], entries: Iterable[str]) -> None:
    """Apply the result of `zone_entries` to decoded arguments, in place.

    Raises:
        PayloadMismatch: A zone is unknown here, or an entry lists another number of zones than its place has values.
    """
    found = _times_by_place(arguments)
    pending = {}
    for entry in entries:
        place, _, text = entry.rpartition("=")
        if place not in found:  # this release of the task has dropped the field
            continue
        labels = text.split(",")
        if len(labels) == 1:
            labels *= len(found[place])
        if len(labels) != len(found[place]):
            raise PayloadMismatch(f"payload.{place}", "has another number of values than of time zones")
        pending[place] = iter(labels)

    def restore(value: _Time, place: str) -> _Time:
        label = next(pending[place]) if place in pending else ""
        return _restored(value, label, place) if label else value

    for name, value in arguments.items():
        arguments[name] = _visit(value, name, restore)


def _label(value: _Time) -> str:
    name = _zone_name(value.tzinfo)
    return name + _FOLD if value.fold else name


def _zone_name(zone: tzinfo | None) -> str:
    """Return a zone's IANA name, or an empty string. A pytz zone needs none: its arithmetic keeps the offset."""
    name = None
    if isinstance(zone, ZoneInfo):
        name = zone.key
    elif type(zone).__module__.startswith("dateutil."):  # version 2 has only the path of the zone's file
        name = getattr(zone, "key", None) or getattr(zone, "_filename", "").rpartition("zoneinfo/")[2]
    return name if name and _load(name) else ""


@functools.lru_cache(maxsize=1024)
def _load(name: str) -> ZoneInfo | None:
    if not _ZONE_NAME.fullmatch(name):
        return None
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return None


def _restored(value: _Time, label: str, place: str) -> _Time:
    name = label.removesuffix(_FOLD)
    restored = value.replace(fold=int(name != label))
    if not name:
        return restored
    if isinstance(value, datetime) and value.tzinfo is None:  # a validator that the producer lacks has converted it
        return value
    zone = _load(name)
    if zone is None:  # with only its offset, the task would compute wrong times
        rule = f"is in the time zone {name[:64]!r}, which this worker does not know; install or upgrade tzdata"
        raise PayloadMismatch(f"payload.{place}", rule)
    restored = restored.replace(tzinfo=zone)  # `astimezone` would move a time that the clocks skip
    if isinstance(value, datetime) and restored.utcoffset() != value.utcoffset():
        return value.astimezone(zone)  # the producer has other rules for the zone, and the instant takes precedence
    return restored


def _times_by_place(arguments: Mapping[str, Any]) -> dict[str, list[_Time]]:
    found = defaultdict(list)

    def collect(value: _Time, place: str) -> _Time:
        found[place].append(value)
        return value

    for name, value in arguments.items():
        _visit(value, name, collect)
    return found


def _visit(value: Any, place: str, visitor: _Visitor) -> Any:
    """Return a value with the visitor's replacements. If there are none, nothing is modified or copied.

    Sets and dictionaries are visited in sorted order, because decoding may reorder them.
    """
    if type(value) in _TIMELESS or isinstance(value, enum.Enum):
        return value
    if isinstance(value, _Time):
        return visitor(value, place)
    if (fields := compared_values(value)) is not None:
        _visit_record(value, fields, place, visitor)
    elif isinstance(value, Mapping):
        return _visit_mapping(value, place, visitor)
    elif isinstance(value, list | tuple | deque | set | frozenset):
        return _visit_collection(value, place, visitor)
    return value


def _visit_record(record: Any, fields: Mapping[str, Any], place: str, visitor: _Visitor) -> None:
    """Assign in place. Constructing the record again would repeat its validators and set all its fields."""
    for name, old in fields.items():
        new = _visit(old, f"{place}.{name}", visitor)
        if new is old:
            continue
        if isinstance(record, msgspec.Struct):
            msgspec.structs.force_setattr(record, name, new)
        elif is_model(record.__class__):  # a deprecated field has a read-only descriptor
            vars(record)[name] = new
        else:
            object.__setattr__(record, name, new)
    if is_model(record.__class__) and record.model_extra:
        _visit_mapping(record.model_extra, place, visitor)


def _visit_mapping(mapping: Any, place: str, visitor: _Visitor) -> Any:
    if _TIMELESS.issuperset(map(type, mapping.values())) and _TIMELESS.issuperset(map(type, mapping)):
        return mapping
    replaced = {}
    for key in sorted(mapping, key=_sort_key):
        item = mapping[key]
        new_key = _visit(key, f"{place}.<key>", visitor)
        new_item = _visit(item, f"{place}[]", visitor)
        if new_key is not key or new_item is not item:
            replaced[id(key)] = new_key, new_item
    if not replaced:
        return mapping
    rebuilt = dict(replaced.get(id(key), (key, item)) for key, item in mapping.items())
    if not isinstance(mapping, MutableMapping):
        return type(mapping)(rebuilt)
    mapping.clear()
    mapping.update(rebuilt)
    return mapping


def _visit_collection(collection: Any, place: str, visitor: _Visitor) -> Any:
    if _TIMELESS.issuperset(map(type, collection)):
        return collection
    is_set = isinstance(collection, set | frozenset)
    old = sorted(collection, key=_sort_key) if is_set else collection
    new = [_visit(member, f"{place}[]", visitor) for member in old]
    # The hash of a record in a set may have changed with its fields.
    is_intact = not is_set or all(member in collection for member in new)
    if is_intact and all(member is other for member, other in zip(old, new, strict=True)):
        return collection
    if isinstance(collection, deque):
        return deque(new, collection.maxlen)
    build = getattr(collection, "_make", type(collection))  # a named tuple's constructor takes separate arguments
    return build(new)


def _sort_key(value: Any) -> tuple[str, Any]:
    """Return a sort key that is the same for a key or set member and for its decoded copy, in any process."""
    if isinstance(value, enum.Enum):
        return _sort_key(value.value)
    if isinstance(value, int | float | Decimal):  # an annotation may convert one to another
        return "number", value
    if (fields := compared_values(value)) is not None:
        return _sort_key(tuple(fields.values()))
    if isinstance(value, tuple):
        return "tuple", [_sort_key(member) for member in value]
    if isinstance(value, frozenset):
        return "set", sorted(map(_sort_key, value))
    return "text", str(value)
