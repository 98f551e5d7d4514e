"""Carry which fields of a pydantic model were not set, because partial updates rely on ``exclude_unset``.

An unset field is written too, except as `unset_defaults` describes. A tab before a member's value marks it as unset,
and a tab at the end of the payload tells these marks from another producer's indentation. This is a stored format. JSON
parsers skip whitespace, so other readers see the same value. Unlike a header, the marks have no size limit and cannot
be separated from their payload.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from outbox.envelope.pydantic_json import LOSSLESS, field_value, is_model, is_pydantic, is_root_model, set_fields
from outbox.envelope.size import COLLECTIONS

MARK: Final = b"\t"
#: Appended to the keys of marked members while a payload is read, so that the parser keeps the marks.
_SUFFIX: Final = "\0"
_SUFFIXED_KEY_END: Final = b'\\u0000":'
_CONTAINERS: Final = frozenset([dict, list])

_Object = dict[str, Any]
#: Returns the members of a set, each with its item of a JSON array.
_SetPairer = Callable[[Any, list[Any]], Iterator[tuple[Any, Any]]]


def encode_marked(value: Any, plain: Any, is_omitted: Callable[[Any, str, Any], bool] | None = None) -> bytes:
    """Encode `plain`, the JSON form of `value`, with marks. `plain` is modified.

    Args:
        is_omitted: Takes a model, an unset field's name and its JSON value. Returns whether to leave the field out.
    """
    unset = []
    omitted = []
    for model, node in _models(value, plain, zip):
        fields_set = set_fields(model)
        for name, keys in field_keys(model.__class__):
            if name not in fields_set and (key := _find(keys, node)) is not None:
                if is_omitted and is_omitted(model, name, node[key]):
                    omitted.append((node, key))
                else:
                    unset.append((node, key))
    for node, key in omitted:
        del node[key]
    for node, key in reversed(unset):  # a value is encoded after the marks within it
        node[key] = msgspec.Raw(MARK + msgspec.json.encode(node[key]))
    data = msgspec.json.encode(plain)
    return data + MARK if unset else data


def restore_unset(value: Any, data: bytes, encode: Callable[[Any], bytes]) -> None:
    """Unset the marked fields of the models in `value`, which was decoded from `data`.

    Args:
        encode: Returns a value's JSON without marks. That identifies the members of a set, which have no order.
    """
    if not data.endswith(MARK):
        return

    def pair_set(members: Any, items: list[Any]) -> Iterator[tuple[Any, Any]]:
        by_json = {msgspec.json.encode(item).replace(_SUFFIXED_KEY_END, b'":'): item for item in items}
        return ((member, by_json.get(encode(member))) for member in members)

    # A JSON string cannot contain a literal tab, so only marks match.
    plain = LOSSLESS.decode(data.replace(b'":' + MARK, _SUFFIXED_KEY_END))
    for model, node in _models(value, plain, pair_set):
        for name, keys in _keys_with_extras(model):
            key = _find(keys, node)
            if key is not None and key.endswith(_SUFFIX):
                model.model_fields_set.discard(name)


def _models(value: Any, plain: Any, pair_set: _SetPairer) -> Iterator[tuple[Any, _Object]]:
    """Yield each pydantic model in a value with its JSON object, outer ones first."""
    pending = [(value, plain)]
    seen = set()  # the encoder converts a shared value once
    while pending:
        value, node = pending.pop()
        if type(node) not in _CONTAINERS:
            continue
        if is_root_model(value.__class__):
            pending.append((value.root, node))
        elif id(node) not in seen:
            seen.add(id(node))
            if is_model(value.__class__) and type(node) is dict:
                yield value, node
            pending.extend(_members(value, node, pair_set))


def _members(value: Any, node: Any, pair_set: _SetPairer) -> Iterator[tuple[Any, Any]]:
    """Yield the members of a value, each with its JSON. A serializer may have left a member without one."""
    items = _items(node)
    if _CONTAINERS.isdisjoint(map(type, items)):
        return
    if isinstance(value, COLLECTIONS):
        if type(node) is dict:  # a task's tag, such as {"$tuple": […]}
            items = _items(items[0])
        yield from pair_set(value, items) if isinstance(value, set | frozenset) else zip(value, items, strict=False)
    elif isinstance(value, Mapping) and type(node) is dict and list(node) == ["$dict"] and type(items[0]) is list:
        yield from zip(value.items(), items[0], strict=False)  # a task's tag, which has [key, value] pairs
    elif isinstance(value, Mapping):
        yield from _by_key([(member, (key,)) for key, member in value.items()], node)
    elif isinstance(value, msgspec.Struct) and type(node) is list:
        has_tag = value.__struct_config__.tag is not None
        yield from zip(msgspec.structs.astuple(value), node[has_tag:], strict=False)
    else:
        if is_model(value.__class__) and value.model_extra and type(node) is dict:
            yield from ((member, node.get(name)) for name, member in value.model_extra.items())
        yield from _by_key([(field_value(value, name), keys) for name, keys in field_keys(value.__class__)], node)


def _by_key(members: list[tuple[Any, tuple[Any, ...]]], node: Any) -> Iterator[tuple[Any, Any]]:
    """Pair members with their JSON by key, or else by position, because a key may have been converted."""
    items = _items(node)
    for position, (member, keys) in enumerate(members):
        if type(node) is dict and (key := _find(keys, node)) is not None:
            yield member, node[key]
        elif len(items) == len(members):
            yield member, items[position]


def _items(node: Any) -> list[Any]:
    if type(node) is dict:
        return list(node.values())
    return node if type(node) is list else []


def _find(keys: tuple[Any, ...], node: _Object) -> str | None:
    """Return the first of the keys that an object has, as the object spells it."""
    for key in keys:
        if isinstance(key, str):
            if key in node:
                return key
            if key + _SUFFIX in node:
                return key + _SUFFIX
    return None


def _keys_with_extras(model: Any) -> list[tuple[str, tuple[Any, ...]]]:
    """A field of the producer's class may be an extra of the consumer's."""
    return field_keys(model.__class__) + [(name, (name,)) for name in model.model_extra or ()]


@functools.lru_cache(maxsize=512)
def field_keys(kind: Any) -> list[tuple[str, tuple[Any, ...]]]:
    """Return the name of each field of a class, and the keys that it may have in JSON, in order of precedence."""
    if is_pydantic(kind):
        return [(name, _aliases(name, field)) for name, field in kind.__pydantic_fields__.items()]
    if issubclass(kind, msgspec.Struct):
        return [(name, (key,)) for name, key in zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True)]
    if dataclasses.is_dataclass(kind):
        return [(field.name, (field.name,)) for field in dataclasses.fields(kind)]
    return [(field.name, (field.name,)) for field in getattr(kind, "__attrs_attrs__", ())]


def _aliases(name: str, field: Any) -> tuple[Any, ...]:
    """Include the validation aliases, because the consumer may have another class than the producer."""
    accepted = getattr(field.validation_alias, "choices", [field.validation_alias])
    return field.serialization_alias or name, *accepted, name
