"""A task's arguments as the payload of a job: a JSON object with one member per argument that the caller passed."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any

import msgspec

from consumer.handlers.payloads import Payload, value_reader
from consumer.handlers.signatures import resolve_annotation, signature_of
from outbox.errors import InvalidEvent, PayloadMismatch, SettingsError

_MEMBERS = msgspec.json.Decoder(dict[str, msgspec.Raw])
_FIELD_LISTS = "__dataclass_fields__", "__struct_fields__", "__pydantic_fields__"


class Arguments(Payload):
    """The parameters of a function. `typed` converts a job's payload to a dictionary of their values.

    Raises:
        SettingsError: A required parameter's annotation is unresolvable, or is not a type that JSON can represent.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        self.kind, self._signature = dict, signature_of(function)
        parameters = self._signature.parameters.values()
        variadic = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD
        self._required = {each.name for each in parameters if each.default is each.empty and each.kind not in variadic}
        self._readers: dict[str, Callable[[bytes], Any]] = {}
        for parameter in parameters:
            try:
                self._readers[parameter.name] = _reader(function, parameter)
            except SettingsError:
                if parameter.name in self._required:  # any other, such as a client, is for direct calls only
                    raise

    def by_name(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the payload for a call. Defaults are omitted, so that the worker's version of them applies.

        Raises:
            TypeError: The function does not take these arguments.
        """
        return self._signature.bind(*args, **kwargs).arguments

    def check(self, given: Mapping[str, Any], data: bytes) -> None:
        """Verify that a worker would decode `data`, the encoding of `given`, to equal values.

        Raises:
            InvalidEvent: A value does not match its annotation, or would arrive as a different one.
        """
        try:
            received = self._read(data)
        except PayloadMismatch as error:
            raise InvalidEvent(error.field, error.rule) from None
        for name, value in given.items():
            if not _is_preserved(value, received[name]):
                raise InvalidEvent(
                    f"payload.{name}",
                    f"is a {type(value).__name__} that would reach the task as a different value; "
                    "annotate the parameter with its exact type",
                )

    def call(self, function: Callable[..., Any], values: dict[str, Any]) -> Any:
        """Call `function` with a payload that `typed` has converted."""
        bound = inspect.BoundArguments(self._signature, values)
        return function(*bound.args, **bound.kwargs)

    def _read(self, data: bytes) -> dict[str, Any]:
        try:
            members = _MEMBERS.decode(data)
        except msgspec.DecodeError:
            raise PayloadMismatch("payload", "must be an object of the task's arguments") from None
        # Ignoring an argument that a newer producer has added could do the wrong thing silently.
        if unknown := members.keys() - self._readers.keys():
            raise PayloadMismatch(f"payload.{min(unknown)}"[:200], "is not a parameter that a job can pass")
        if missing := self._required - members.keys():
            raise PayloadMismatch(f"payload.{min(missing)}", "is required")
        values = {}
        for name, member in members.items():
            try:
                values[name] = self._readers[name](bytes(member))
            except PayloadMismatch as error:
                raise PayloadMismatch(error.field.replace("payload", f"payload.{name}", 1), error.rule) from None
        return values


def _reader(function: Callable[..., object], parameter: inspect.Parameter) -> Callable[[bytes], Any]:
    kind: Any = Any if parameter.annotation is parameter.empty else resolve_annotation(function, parameter)
    if kind is object or isinstance(kind, typing.TypeVar):
        kind = Any
    if parameter.default is None and kind is not Any:  # much existing code has ``name: str = None``
        kind = typing.Optional[kind]  # noqa: UP045 - not every annotation supports the | operator
    if parameter.kind is parameter.VAR_POSITIONAL:
        kind = tuple[kind, ...]
    elif parameter.kind is parameter.VAR_KEYWORD:
        kind = dict[str, kind]
    try:
        return value_reader(kind)
    except Exception as error:
        raise SettingsError(f"cannot receive {parameter.name} from a job: {error}; pass an ID instead") from error


def _is_preserved(given: Any, received: Any) -> bool:
    """Compare two values. A tuple may arrive as a list, and an object without equality cannot be compared."""
    if given == received:
        return True
    if isinstance(given, list | tuple) and isinstance(received, list | tuple):
        return len(given) == len(received) and all(map(_is_preserved, given, received))
    if isinstance(given, Mapping) and isinstance(received, Mapping):
        return given.keys() == received.keys() and all(_is_preserved(given[key], received[key]) for key in given)
    if isinstance(given, datetime) and isinstance(received, datetime) and given.tzinfo and received.tzinfo:
        return given.timestamp() == received.timestamp()  # when the clocks change, times in two zones are never equal
    if type(given) is not type(received):
        return False
    if fields := next(filter(None, (getattr(type(given), name, None) for name in _FIELD_LISTS)), None):
        return all(_is_preserved(getattr(given, name, None), getattr(received, name, None)) for name in fields)
    return inspect.getattr_static(type(given), "__eq__") is object.__eq__
