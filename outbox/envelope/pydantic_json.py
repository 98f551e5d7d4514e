"""Serialize pydantic models and pydantic dataclasses.

The result is pydantic's JSON mode with aliases. That mode silently replaces some values (NaN with null, a secret with
asterisks), so it is compared with Python mode, which still has the originals.

Pydantic is imported on first use, so that producers without pydantic payloads do not load it.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import math
import re
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime, time, timedelta
from decimal import Decimal
from itertools import chain, repeat
from typing import Any
from uuid import UUID

import msgspec

from outbox.errors import InvalidEvent

#: Decodes non-integer numbers as `msgspec.Raw`, so that encoding them again preserves every digit.
LOSSLESS = msgspec.json.Decoder(float_hook=msgspec.Raw)
_SCALARS = frozenset([str, int, bool, type(None)])
_LEAVES = _SCALARS | {float, Decimal, datetime, UUID}
_COLLECTIONS = (list, tuple, set, frozenset, deque)
_TIME_WITH_OFFSET = re.compile(r":\d\d(\.\d+)?(Z|[+-]\d\d:?\d\d)$")


def is_pydantic(kind: Any) -> bool:
    """Return whether a class is a pydantic model or pydantic dataclass."""
    return hasattr(kind, "__pydantic_validator__")


@functools.lru_cache(maxsize=512)
def is_model(kind: Any) -> bool:
    """Return whether a class is a pydantic model. Unlike a dataclass, it knows which fields are set."""
    return is_pydantic(kind) and hasattr(kind, "model_fields_set")


@functools.lru_cache(maxsize=512)
def is_root_model(kind: Any) -> bool:
    """Return whether a class is a ``RootModel``, which is written as its only field."""
    return is_model(kind) and bool(kind.__pydantic_root_model__)


def field_value(record: Any, name: str) -> Any:
    """Return a field's value or None, without warning of a deprecated field or loading a SQLModel column."""
    if is_model(record.__class__):
        return vars(record).get(name)
    return getattr(record, name, None)


@functools.lru_cache(maxsize=512)
def is_table(kind: Any) -> bool:
    """Return whether a class is a SQLModel table model."""
    return hasattr(kind, "__table__") and hasattr(kind, "model_fields")


def set_fields(model: Any) -> set[str]:
    """Return the names of a model's set fields. SQLModel omits the columns that it loads, but they are no defaults."""
    if is_table(model.__class__) and sys.modules["sqlalchemy"].inspect(model).has_identity:
        return set(type(model).model_fields)
    return set(model.model_fields_set)


def dump(value: Any, path: str, fallback: Callable[[Any], Any], allow_naive: bool) -> Any:
    """Return the JSON value of a pydantic object. `fallback` converts objects that pydantic does not support.

    Raises:
        InvalidEvent: serialization failed or would lose a value. The message never quotes the value.
    """
    try:
        if "sqlmodel" in sys.modules:
            _load_columns(value, path)
        serialize = getattr(value, "model_dump", None) or functools.partial(
            _adapter(value.__class__).dump_python, value
        )
        try:
            original = serialize(by_alias=True)
        except TypeError:  # Python mode cannot represent a set of models
            original = value
        try:
            dumped = serialize(by_alias=True, mode="json")
        except TypeError:
            if original is value or not _overrides_model_dump(value):
                raise
            return original  # the override does not accept `mode`
        except ValueError as error:
            try:
                dumped = serialize(by_alias=True, mode="json", fallback=fallback)
            except TypeError:  # `fallback` requires pydantic 2.11
                raise error from None
        _check(original, dumped, path, type(value), allow_naive)
    except InvalidEvent:
        raise
    except Exception as error:
        raise InvalidEvent(path, f"pydantic cannot serialize {type(value).__name__}: {type(error).__name__}") from error
    return dumped


def dump_nested(value: Any, path: str, convert: Callable[[Any, str], Any]) -> Any:
    """Return `value` with `convert` applied to each pydantic object in it; the original is not modified.

    msgspec would otherwise serialize a pydantic dataclass inside a Struct as a plain dataclass.
    """
    if is_pydantic(type(value)):
        return convert(value, path)
    members = _members(value)
    changed = {
        key: new
        for key, old in members.items()
        if type(old) not in _LEAVES and (new := dump_nested(old, _path(path, key), convert)) is not old
    }
    if not changed:
        return value
    if isinstance(value, msgspec.Struct):
        value = copy.copy(value)
        for name, new in changed.items():
            msgspec.structs.force_setattr(value, name, new)
        return value
    merged = {**members, **changed}
    return list(merged.values()) if isinstance(value, _COLLECTIONS) else merged


def table_rows(value: Any) -> Iterator[Any]:
    """Yield the SQLModel table instances in a value, without following relationships."""
    pending, seen = [value], set()
    while pending:
        item = pending.pop()
        if type(item) in _LEAVES or id(item) in seen:
            continue
        seen.add(id(item))
        if is_table(item.__class__):
            yield item
        else:
            pending.extend(_members(item).values())


def value_getter(kind: Any) -> Callable[[Any], list[Any]]:
    """Return a function that lists an instance's values, except for excluded fields and unloaded SQLModel columns."""
    is_dataclass = dataclasses.is_dataclass(kind)
    fields = kind.__pydantic_fields__ if is_dataclass else kind.model_fields
    names = [name for name, field in fields.items() if not field.exclude]
    if is_dataclass:
        return lambda value: [getattr(value, name, None) for name in names]
    return lambda value: [*map(value.__dict__.get, names), getattr(value, "__pydantic_extra__", None)]


def has_serializers(kind: Any) -> bool:
    """Return whether a class, or one nested in it, replaces pydantic's default form of some value."""
    return _overrides_model_dump(kind) or any(
        "serialization" in node or "serialization_exclude_if" in node or "ser_json_temporal" in node.get("config", {})
        for node in schema_nodes(_adapter(kind).core_schema)
    )


def schema_nodes(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield every node of a pydantic core schema."""
    if isinstance(schema, dict):
        if isinstance(schema.get("type"), str):
            yield schema
            schema = [item for key, item in schema.items() if key not in ("default", "metadata")]
        else:
            schema = list(schema.values())
    if isinstance(schema, list | tuple):
        for item in schema:
            yield from schema_nodes(item)


@functools.lru_cache(maxsize=512)
def _adapter(kind: Any) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(kind)


def _overrides_model_dump(value: Any) -> bool:
    return hasattr(value, "model_dump") and not value.model_dump.__module__.startswith(("pydantic.", "sqlmodel."))


def _load_columns(value: Any, path: str) -> None:
    """Load expired and deferred columns. Pydantic would omit them, and the handler would receive their defaults."""
    for row in table_rows(value):
        for name, field in type(row).model_fields.items():
            try:
                if not field.exclude:
                    getattr(row, name)
            except Exception as error:
                rule = f"{type(row).__name__}.{name} is not loaded; refresh the object before recording it"
                raise InvalidEvent(path, rule) from error


def _members(value: Any) -> Mapping[Any, Any]:
    """Return a container's items by key, index or field name; other values have none."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, _COLLECTIONS):
        return dict(enumerate(value))
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if is_pydantic(type(value)):
        names = [name for name, field in type(value).model_fields.items() if not field.exclude]
        return {name: field_value(value, name) for name in names} | dict(value.model_extra or {})
    return {}


def _path(path: str, key: object) -> str:
    return f"{path}[{key}]" if isinstance(key, int) else f"{path}.{key}"


def _check(original: Any, dumped: Any, path: str, root: Any, allow_naive: bool) -> None:
    """Raise InvalidEvent if `dumped` loses a value of `original`. `dumped` is None where there is no counterpart."""
    if isinstance(original, (float, Decimal)):
        if not (original.is_finite() if isinstance(original, Decimal) else math.isfinite(original)):
            raise InvalidEvent(path, f"is {original}, which JSON cannot represent")
    elif isinstance(original, (datetime, time)):
        if original.tzinfo is None and not allow_naive and not _TIME_WITH_OFFSET.search(str(dumped)):
            raise InvalidEvent(path, f"is a naive {type(original).__name__}; give it a time zone")
    elif isinstance(original, (bytes, timedelta)):
        if rule := _asymmetric_settings(root).get(type(original)):
            raise InvalidEvent(path, rule)
    elif hasattr(original, "get_secret_value"):
        if dumped in (None, "**********", str(original)) and dumped != original.get_secret_value():
            raise InvalidEvent(path, "is a secret and would arrive as asterisks; exclude it or give it a serializer")
    elif members := _members(original):
        counterparts = _members(dumped)
        # Keys that are not strings change in JSON, so they are matched by position.
        for (key, item), json_key in zip(members.items(), chain(counterparts, repeat(None)), strict=False):
            if type(key) not in _SCALARS:
                _check(key, json_key, f"{path}.<key>", root, allow_naive)
            if type(item) not in _SCALARS:
                counterpart = counterparts.get(key if type(key) is str else json_key)
                _check(item, counterpart, _path(path, key), root, allow_naive)


@functools.lru_cache(maxsize=512)
def _asymmetric_settings(kind: Any) -> dict[type, str]:
    """Return an error message for each type that a class is configured to write in one format and read in another."""
    rules: dict[type, str] = {}
    for node in schema_nodes(_adapter(kind).core_schema):
        config = node.get("config", {})
        if config.get("ser_json_bytes", "utf8") != config.get("val_json_bytes", "utf8"):
            rules[bytes] = "would be read in another encoding; set ser_json_bytes and val_json_bytes to the same value"
        if config.get("ser_json_temporal") == "milliseconds":
            rules[timedelta] = "would be written in milliseconds and read in seconds; change ser_json_temporal"
    return rules
