"""Find a field of a task's argument that the worker's classes have dropped.

A member of the JSON is unknown if no field reads it and the decoded value does not write it either. The first test is
cheap, and settles most jobs. The second accepts whatever serializers add, so a job from the same classes always runs.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import product
from typing import Any

import msgspec

from outbox.envelope.comparison import compared_values
from outbox.envelope.pydantic_json import is_model, is_pydantic, is_root_model
from outbox.envelope.size import COLLECTIONS
from outbox.envelope.unset_fields import field_keys
from outbox.errors import InvalidEvent

#: The keys that lead to a member. Every index is `_ITEM`, because a set is written in any order.
_Place = tuple[Any, ...]
#: Members that no field reads, each with its path for a message. A path omits a dictionary's keys, which are data.
_Unread = Iterator[tuple[_Place, str]]
_ITEM = object()
_CONTAINERS = (dict, *COLLECTIONS)


def unknown_field(value: Any, sent: Any, write: Callable[[Any], Any]) -> str | None:
    """Return the path within `sent` of a member that `value`, which was decoded from it, has lost.

    Args:
        write: Converts a value to the form of `sent`, as a producer does.
    """
    unread = list(_unread(value, sent, (), ""))
    if not unread:
        return None
    try:
        written = write(value)
    except InvalidEvent:  # then these classes did not write the job
        written = None
    lost = Counter(_places(sent, ())) - Counter(_places(written, ()))
    return next((path for place, path in unread if place in lost), None)


def _unread(value: Any, sent: Any, place: _Place, path: str) -> _Unread:
    if not isinstance(sent, _CONTAINERS):
        return
    if is_root_model(value.__class__):
        yield from _unread(value.root, sent, place, path)
    elif isinstance(sent, dict) and isinstance(value, Mapping):
        yield from _unread_in_mapping(value, sent, place, path)
    elif isinstance(sent, dict) and (fields := compared_values(value)) is not None:
        yield from _unread_in_record(value, fields, sent, place, path)
    elif not isinstance(sent, dict) and isinstance(value, msgspec.Struct):
        yield from _unread_in_array_struct(value, sent, place, path)
    elif not isinstance(sent, dict) and isinstance(value, COLLECTIONS):
        for member, (index, item) in _pair_items(value, sent):
            yield from _unread(member, item, (*place, _ITEM), f"{path}[{index}]")
    else:
        yield from _all_within(sent, place, path)


def _unread_in_record(value: Any, fields: dict[str, Any], sent: dict[Any, Any], place: _Place, path: str) -> _Unread:
    others = dict(sent)
    for name, keys in _known_keys(value.__class__):
        key = next((key for key in keys if key in others), None)
        item = others.pop(key, None)
        if name in fields:  # the class computes or excludes any other
            yield from _unread(fields[name], item, (*place, key), f"{path}.{key}")
    extras = value.model_extra if is_model(value.__class__) else None
    yield from _unread_by_key(extras or {}, others, place, path)


def _unread_in_mapping(value: Mapping[Any, Any], sent: dict[Any, Any], place: _Place, path: str) -> _Unread:
    if len(value) == len(sent) and value.keys() != sent.keys():  # the keys were converted, as to UUIDs
        value = dict(zip(sent, value.values(), strict=True))
    return _unread_by_key(value, sent, place, path)


def _unread_by_key(value: Mapping[Any, Any], sent: dict[Any, Any], place: _Place, path: str) -> _Unread:
    for key, item in sent.items():
        if key in value:
            yield from _unread(value[key], item, (*place, key), f"{path}[...]")
        else:
            yield (*place, key), f"{path}.{key}"
            yield from _all_within(item, (*place, key), f"{path}.{key}")


def _unread_in_array_struct(value: msgspec.Struct, sent: Any, place: _Place, path: str) -> _Unread:
    members = msgspec.structs.astuple(value)
    if value.__struct_config__.tag is not None:
        members = (None, *members)
    for index, item in enumerate(sent):
        if index < len(members):
            yield from _unread(members[index], item, (*place, _ITEM), f"{path}[{index}]")
        else:
            yield (*place, _ITEM), f"{path}[{index}]"


def _pair_items(value: Any, sent: Any) -> Iterator[tuple[Any, tuple[int, Any]]]:
    """Pair members with their numbered items. If positions do not correspond, pair each item with each class."""
    if len(value) == len(sent) and not isinstance(value, set | frozenset):
        return zip(value, enumerate(sent), strict=True)
    return product({type(member): member for member in value}.values(), enumerate(sent))


def _all_within(sent: Any, place: _Place, path: str) -> _Unread:
    """Yield the members of JSON whose layout only a serializer knows."""
    for inner in _places(sent, place):
        step = "[...]" if len(inner) > len(place) + 1 else ""
        if inner[-1] is not _ITEM:
            yield inner, f"{path}{step}.{inner[-1]}"


def _places(node: Any, place: _Place) -> Iterator[_Place]:
    """Yield the place of every member, before those within it."""
    if isinstance(node, _CONTAINERS):
        for key, item in node.items() if isinstance(node, dict) else product([_ITEM], node):
            yield (*place, key)
            yield from _places(item, (*place, key))


@functools.lru_cache(maxsize=512)
def _known_keys(kind: Any) -> list[tuple[str | None, tuple[Any, ...]]]:
    """Return each field's name with the keys that it may have. A tag and a computed field have no name."""
    known: list[tuple[str | None, tuple[Any, ...]]] = []
    for name, keys in field_keys(kind):
        if is_model(kind) and not _is_read_by_name(kind, name):
            keys = keys[:-1]
        known.append((name, tuple(getattr(key, "path", [key])[0] for key in keys if key)))  # it may be an AliasPath
    if issubclass(kind, msgspec.Struct):
        known.append((None, (kind.__struct_config__.tag_field,)))
    elif is_pydantic(kind):
        computed = kind.__pydantic_decorators__.computed_fields
        known += [(None, (field.info.alias or name,)) for name, field in computed.items()]
    return known


def _is_read_by_name(model: Any, name: str) -> bool:
    config = model.model_config
    is_enabled = config.get("populate_by_name") or config.get("validate_by_name")
    return bool(is_enabled) or model.model_fields[name].validation_alias is None
