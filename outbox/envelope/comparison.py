"""Compare a value with what a worker decodes from its encoding.

Containers and records are compared member by member, because ``==`` gives no path, and a class may define it to ignore
fields. An error names paths and classes, never values.
"""

from __future__ import annotations

import copy
import dataclasses
import enum
import functools
import inspect
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, time
from decimal import Decimal
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from outbox.envelope.payload import encode_json, to_json
from outbox.envelope.payload_types import value_reader
from outbox.envelope.pydantic_json import field_value, is_model, is_pydantic, is_root_model, set_fields
from outbox.envelope.type_hints import contains_any, field_types, is_record
from outbox.errors import InvalidEvent

_JSON_TYPES: Final = frozenset([str, int, float, bool, type(None), list, dict])
#: Equal members of these types skip `compare`, whose dispatch would dominate the cost.
_COMMON_SCALARS: Final = frozenset([str, int, float, bool, type(None), Decimal, datetime, UUID])
_SEQUENCES: Final = (list, tuple, deque)
_SETS: Final = (set, frozenset)
_TIMES: Final = (datetime, time)
_reader = functools.lru_cache(maxsize=512)(value_reader)


def check_equal(
    given: Any, received: Any, path: str, *, is_event: bool = False, is_untyped: bool = False
) -> list[datetime | time]:
    """Verify that a value arrives as it was sent. A tuple may arrive as a list, and a datetime in another zone.

    A list may arrive in another order if a pydantic validator passes it through a set.

    Args:
        is_event: Compare the parts of type ``Any`` as JSON, and accept a model's JSON in place of the model. A task
            has tags for the former, and must receive what a direct call would.
        is_untyped: `contains_any` for the declared type of the value.

    Returns:
        The datetimes and times in `given`, so that a task need not search for zones. Of a dictionary's keys, only
        those in a pydantic object are certain to be included; plain JSON allows no others.

    Raises:
        InvalidEvent: The values differ. The error has the path of the first difference.
    """
    comparison = _Comparison(is_event)
    try:
        comparison.compare(given, received, is_untyped)
    except _Difference as difference:
        raise InvalidEvent(path + difference.path, difference.rule) from None
    return comparison.times


def compared_values(value: Any) -> dict[str, Any] | None:
    """Return the fields that are part of a record's value, by name, or None if it is not a record."""
    fields = _compared_fields(value.__class__)
    if fields is None:
        return None
    values = {}
    for name, _, is_excluded in fields:
        member = field_value(value, name)
        if is_excluded is None or not is_excluded(member):
            values[name] = member
    return values


class _Difference(Exception):
    """Each enclosing value prepends its step to `path`, so that equal values cost no formatting."""

    def __init__(self, rule: str, path: str = "") -> None:
        self.rule = rule
        self.path = path


class _Field(NamedTuple):
    name: str
    is_untyped: bool
    is_excluded: Callable[[Any], bool] | None = None  #: pydantic's ``exclude_if``


@dataclasses.dataclass(frozen=True, slots=True)
class _Comparison:
    is_event: bool
    is_in_model: bool = False  #: pydantic has written the value
    times: list[datetime | time] = dataclasses.field(default_factory=list)
    #: The given lists, within the outermost pydantic object, that have arrived in another order.
    reordered: list[Any] = dataclasses.field(default_factory=list)

    def compare(self, given: Any, received: Any, is_untyped: bool) -> None:
        kind = received.__class__
        if (fields := _compared_fields(kind)) is not None:
            self._compare_record(given, received, fields)
        elif isinstance(received, _SEQUENCES) and isinstance(given, _SEQUENCES):
            self._compare_sequence(given, received, is_untyped)
        elif isinstance(received, Mapping) and isinstance(given, Mapping):
            self._compare_mapping(given, received, is_untyped)
        elif isinstance(received, _SETS) and isinstance(given, _SETS):
            self._compare_set(given, received, is_untyped)
        elif _is_equal(given, received):
            if isinstance(given, _TIMES):
                self.times.append(given)
        elif self.is_event and is_untyped and kind in _JSON_TYPES and type(given) is not kind:
            self._compare_as_json(given, received)
        else:
            raise _changed(given, received)

    def _compare_members(self, members: Iterable[tuple[Any, Any, Any, bool]], step: str) -> None:
        """Compare (key, given, received, is_untyped) tuples. `step` formats a key as part of a path."""
        for key, given, received, is_untyped in members:
            kind = type(given)
            if kind is type(received) and kind in _COMMON_SCALARS and given == received:
                if kind is datetime:
                    self.times.append(given)
                continue
            try:
                self.compare(given, received, is_untyped)
            except _Difference as difference:
                difference.path = step.format(key) + difference.path
                raise

    def _compare_sequence(self, given: Any, received: Any, is_untyped: bool) -> None:
        if len(given) != len(received):
            raise _changed(given, received)
        pairs = enumerate(zip(given, received, strict=True))
        try:
            self._compare_members(((index, item, other, is_untyped) for index, (item, other) in pairs), "[{}]")
        except _Difference:
            if not (self.is_in_model and _is_same_set(given, received)):
                raise
            self._compare_set(set(given), set(received), is_untyped)
            self.reordered.append(given)

    def _compare_mapping(self, given: Mapping[Any, Any], received: Mapping[Any, Any], is_untyped: bool) -> None:
        if self.is_in_model and not self.is_event:
            self.times.extend(key for key in given if isinstance(key, _TIMES))
        if given.keys() == received.keys():
            others: Iterable[Any] = map(received.__getitem__, given)
        elif self._matches(list(given), list(received), is_untyped):  # the keys are equal as instants or as JSON
            others = received.values()
        elif given.keys() > received.keys():
            raise _undeclared(next(key for key in given if key not in received))
        else:
            raise _Difference("would arrive with different keys; convert them, or annotate it with their exact type")
        pairs = zip(given.items(), others, strict=True)
        self._compare_members(((key, item, other, is_untyped) for (key, item), other in pairs), ".{}")

    def _compare_set(self, given: Any, received: Any, is_untyped: bool) -> None:
        if len(given) != len(received):
            raise _changed(given, received)
        counterparts = {member: member for member in received}
        self._compare_members(
            (("...", member, counterparts[member], is_untyped) for member in given if member in counterparts), "[{}]"
        )
        # Sorting usually pairs the members that are not equal, such as UUIDs and their text. The search is quadratic.
        sent = sorted(given - received, key=str)
        unmatched = sorted(received - given, key=str)
        if self._matches(sent, unmatched, is_untyped):
            return
        for member in sent:
            if not any(self._matches(member, other, is_untyped) for other in unmatched):
                raise _Difference("would arrive with different members; annotate it with their exact type")

    def _compare_record(self, given: Any, received: Any, fields: list[_Field]) -> None:
        kind = received.__class__
        if self.is_in_model or not is_pydantic(kind):
            self._compare_fields(given, received, fields)
            return
        comparison = _Comparison(self.is_event, is_in_model=True, times=self.times)
        comparison._compare_fields(given, received, fields)
        if comparison.reordered and self._keeps_duplicates(given, kind, comparison.reordered):
            raise _Difference("has a list that would arrive in another order; make its validator keep the order")

    def _keeps_duplicates(self, given: Any, kind: Any, lists: list[Any]) -> bool:
        """Return whether a repeated item survives validation. If it does, no set has reordered these lists."""
        longer = {id(items): type(items)([*items, items[0]]) for items in lists}
        try:
            repeated = copy.deepcopy(given, longer)  # the memo replaces those lists
            results = [_reader(kind)(encode_json(each, allow_naive=True, is_typed=True)) for each in (given, repeated)]
        except Exception:  # a validator may refuse the longer list
            return False
        return not _Comparison(self.is_event, is_in_model=True)._matches(results[0], results[1], is_untyped=False)

    def _compare_fields(self, given: Any, received: Any, fields: list[_Field]) -> None:
        kind = received.__class__
        if self.is_event and is_model(kind) and isinstance(given, Mapping):
            written = received.model_dump(mode="json", by_alias=True, exclude_unset=True)
            _compare_dump(given, written, received, "", self.reordered)
            return
        if type(given) is not kind and _generic_class(given) is not _generic_class(received):
            raise _changed(given, received)
        members = []
        for name, is_untyped, is_excluded in fields:
            value = field_value(given, name)
            if is_excluded is None or not is_excluded(value):
                members.append((name, value, field_value(received, name), is_untyped))
        try:
            self._compare_members(members, ".{}")
        except _Difference as difference:
            if is_model(kind) and difference.path[1:] in kind.__pydantic_fields__.keys() - set_fields(given):
                difference.rule += ". The value is a default, which pydantic converts only with validate_default=True"
            raise
        if is_model(kind):
            if given.model_extra or received.model_extra:
                self.compare(given.model_extra or {}, received.model_extra or {}, is_untyped=True)
            _compare_unset(given, received, fields)

    def _compare_as_json(self, given: Any, received: Any) -> None:
        if self.is_in_model:  # the model's configuration decides the JSON form, and `received` is that form
            return
        try:
            plain = to_json(given, "")
        except InvalidEvent as error:
            raise _Difference(f"{error.rule}; or declare its type", error.field) from None
        self.compare(plain, received, is_untyped=False)

    def _matches(self, given: Any, received: Any, is_untyped: bool) -> bool:
        try:
            self.compare(given, received, is_untyped)
        except _Difference:
            return False
        return True


def _compare_unset(given: Any, received: Any, fields: list[_Field]) -> None:
    """Refuse an unset field that could not be marked. A model that is not written as an object is a single value."""
    gained = received.model_fields_set - set_fields(given)
    if not gained or is_root_model(given.__class__):
        return
    for field in fields:
        if field.name in gained and isinstance(to_json(given, "", allow_naive=True), dict):
            rule = "is not set, but would arrive as set, because a serializer moves it; set it, or use an alias"
            raise _Difference(rule, f".{field.name}")


def _compare_dump(given: Any, written: Any, received: Any, path: str, reordered: list[Any]) -> None:
    """Compare a dictionary that stands for a model, or a part of it, with the JSON of the fields that it has set.

    Args:
        written: That JSON.
        received: The decoded value of this part, or None if a serializer has moved it.
        reordered: Collects the lists that have arrived in another order.
    """
    if given == written:
        return
    if is_root_model(received.__class__):
        received = received.root
    if isinstance(given, Mapping) and isinstance(written, dict):
        members = _members_by_key(received, written)
        for key, item in given.items():
            if key not in written:
                raise _undeclared(key, path)
            _compare_dump(item, written[key], members.get(key), f"{path}.{key}", reordered)
    elif isinstance(given, list) and isinstance(written, list) and len(given) == len(written):
        if isinstance(received, _SETS) and sorted(map(repr, given)) == sorted(map(repr, written)):
            return
        if _is_same_set(given, written):
            reordered.append(given)
            return
        members = dict(enumerate(received)) if isinstance(received, _SEQUENCES) else {}
        for index, item in enumerate(given):
            _compare_dump(item, written[index], members.get(index), f"{path}[{index}]", reordered)
    else:  # the dictionary may have a Python value, such as a datetime
        _Comparison(is_event=True)._compare_members([(path, given, received, False)], "{}")


def _is_same_set(given: Any, received: Any) -> bool:
    """Return whether two sequences of one length have the same items, each of them once."""
    try:
        return len(set(given)) == len(given) and set(given) == set(received)
    except TypeError:  # no set could hold them
        return False


def _members_by_key(value: Any, written: dict[str, Any]) -> dict[Any, Any]:
    if isinstance(value, Mapping):
        return dict(zip(written, value.values(), strict=False))
    if is_pydantic(type(value)):
        fields = type(value).__pydantic_fields__.items()
        return {field.serialization_alias or name: field_value(value, name) for name, field in fields}
    return {field.name: getattr(value, field.name, None) for field in _compared_fields(value.__class__) or ()}


@functools.lru_cache(maxsize=512)
def _compared_fields(kind: Any) -> list[_Field] | None:
    """Return the fields of a record that are part of its value, or None for any other class."""
    if not is_record(kind):
        return None
    if is_pydantic(kind):
        is_dataclass = dataclasses.is_dataclass(kind)
        return [
            _Field(name, contains_any(field.annotation), getattr(field, "exclude_if", None))
            for name, field in kind.__pydantic_fields__.items()
            if not field.exclude and not (is_dataclass and (field.init is False or field.init_var))
        ]
    if issubclass(kind, msgspec.Struct):
        names = list(kind.__struct_fields__)
    elif dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind) if field.init or field.compare]
    else:
        names = [field.name for field in kind.__attrs_attrs__]
    types = field_types(kind)
    return [_Field(name, contains_any(types.get(name, Any))) for name in names]


def _generic_class(value: Any) -> Any:
    """Return a value's class without its type arguments. Pydantic's ``Box[int]`` is a class of its own."""
    return getattr(value, "__pydantic_generic_metadata__", {}).get("origin") or type(value)


def _is_equal(given: Any, received: Any) -> bool:
    """Return whether two scalars are equal, or are objects of one class that cannot be compared."""
    with suppress(TypeError, ValueError):  # `==` on arrays has no truth value
        if given == received or (given != given and received != received):
            return True
        if isinstance(given, datetime) and isinstance(received, datetime) and given.tzinfo and received.tzinfo:
            return not given - received  # when the clocks change, times in two zones are never equal
        if inspect.getattr_static(type(given), "__eq__") is not object.__eq__ or isinstance(given, enum.Enum):
            return False
    return type(given) is type(received)


def _changed(given: Any, received: Any) -> _Difference:
    sent = type(given).__name__
    if type(given) is type(received):
        return _Difference("would arrive as a different value; make its validators and serializers restore it")
    remedy = "convert it, or annotate it with its exact type"
    if is_record(type(given)) and is_record(type(received)) and not isinstance(given, type(received)):
        remedy = "pass the declared class, and give similar members of a union a discriminator"
    return _Difference(f"is of class {sent}, but would arrive as {type(received).__name__}; {remedy}")


def _undeclared(key: Any, path: str = "") -> _Difference:
    return _Difference("is not a declared field, so it would not arrive; remove it, or declare it", f"{path}.{key}")
