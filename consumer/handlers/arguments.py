"""A task's arguments as the payload of a job: a JSON object with one member per argument that the caller passed.

An argument is plain JSON if its annotation restores it from that. Any other is written with `tags`, and listed in the
member ``$tagged``. No parameter can have this name, so plain data is never read as a tag, and a worker that does not
know tags dead-letters the job. The entries of `time_zones` are listed there too.

Pydantic's constraints on a parameter are checked at the call only, so a job that was accepted stays readable.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from datetime import date, datetime, time
from functools import partial
from types import UnionType
from typing import Any

import msgspec
import pydantic
from annotated_types import BaseMetadata, GroupedMetadata
from pydantic.fields import FieldInfo
from pydantic_core import SchemaError

from consumer.handlers.signatures import resolve_annotation, signature_of
from consumer.handlers.tags import MIN_TAG_BYTES, TEXT_TYPES, Tagger, untag
from consumer.handlers.time_zones import may_have_zones, restore_zones, zone_entries
from consumer.handlers.unknown_fields import unknown_field
from outbox.envelope import Job, decode_json
from outbox.envelope.comparison import check_equal
from outbox.envelope.events import payload_size, with_payload
from outbox.envelope.lower_bound import is_oversized
from outbox.envelope.payload import encode_json, encode_payload
from outbox.envelope.payload_types import Payload, is_pydantic_type, value_converter, value_reader, with_unset_fields
from outbox.envelope.pydantic_json import LOSSLESS, is_pydantic
from outbox.envelope.pydantic_reader import PydanticReader
from outbox.envelope.size import check_size
from outbox.envelope.type_hints import contains_fields
from outbox.envelope.unset_defaults import accepted_encoding
from outbox.envelope.unset_fields import MARK, encode_marked
from outbox.errors import InvalidEvent, PayloadMismatch, SettingsError

_TAGGED = "$tagged"
_MEMBERS = msgspec.json.Decoder(dict[str, msgspec.Raw])
_NAMES = msgspec.json.Decoder(set[str])
#: msgspec refuses Iterable, and pydantic reads it lazily.
_AS_LISTS: dict[type, type] = {Iterable: list, Collection: list}
#: Metadata that describes encoded input. A caller passes the decoded value.
_ENCODINGS = (
    pydantic.Json,
    pydantic.EncodedBytes,
    pydantic.EncodedStr,
    pydantic.BeforeValidator,
    pydantic.PlainValidator,
    pydantic.WrapValidator,
)
#: Pydantic's types that only constrain a standard type.
_UNCONSTRAINED: dict[type, type] = {
    pydantic.EmailStr: str,
    pydantic.AwareDatetime: datetime,
    pydantic.NaiveDatetime: datetime,
    pydantic.PastDatetime: datetime,
    pydantic.FutureDatetime: datetime,
    pydantic.PastDate: date,
    pydantic.FutureDate: date,
}


class Arguments(Payload):
    """The parameters of a function. `typed` converts a job's payload to a dictionary of their values.

    Raises:
        SettingsError: A required parameter's annotation is unresolvable, or is not a type that JSON can represent.
    """

    def __init__(self, function: Callable[..., object], *, use_annotations: bool = True) -> None:
        self.kind, self._signature = dict, signature_of(function)
        parameters = list(self._signature.parameters.values())
        if not use_annotations:
            parameters = [each.replace(annotation=each.empty) for each in parameters]
        variadic = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD
        self._required = {each.name for each in parameters if each.default is each.empty and each.kind not in variadic}
        self._takes_keywords = _takes_keywords(function, parameters)
        self._readers: dict[str, _Reader] = {}
        for parameter in parameters:
            try:
                self._readers[parameter.name] = _Reader(function, parameter)
            except SettingsError:
                if hasattr(function, "__wrapped__"):  # the decorator may build the value from what the caller passes
                    self._readers[parameter.name] = _Reader(function, parameter.replace(annotation=Any))
                elif parameter.name in self._required:  # any other, such as a client, is for direct calls only
                    raise

    def by_name(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by name. Defaults are omitted, so that the worker's version of them applies.

        Raises:
            TypeError: The function does not take these arguments.
        """
        return self._signature.bind(*args, **kwargs).arguments

    def job(self, given: Mapping[str, Any], max_bytes: int | None, **fields: Any) -> Job:
        """Return a job with these fields that carries the arguments from `by_name`.

        Args:
            max_bytes: The limit of the writer that will record the job, or None if the writer is not known yet.

        Raises:
            InvalidEvent: A field is invalid, a value cannot be encoded, the payload is too large, or as for `check`.
        """
        _refuse_oversized(given, max_bytes)
        job = self._encode(given, max_bytes, fields)
        if max_bytes is not None and payload_size(job) > max_bytes:
            raise _too_large(max_bytes)
        return job

    def _encode(self, given: Mapping[str, Any], max_bytes: int | None, fields: Mapping[str, Any]) -> Job:
        job = None
        with suppress(InvalidEvent):  # an error that tags do not resolve is raised again below
            job = Job(payload=given, **fields)
            times = self.check(given, job.data)
            if not (times and may_have_zones(times) and zone_entries(given)):
                return job
        tagger = Tagger(check_size(given, "payload"))
        plain = _MEMBERS.decode(job.data) if job else _encodable_members(given)
        names = [name for name, value in given.items() if not self._is_plain(name, value, plain.get(name))]
        _refuse_oversized([given[name] for name in names], max_bytes, MIN_TAG_BYTES)
        tagged: dict[str, Any] = {}
        for name in names:
            try:
                tagged[name] = tagger.tag(given[name], f"payload.{name}")
            except InvalidEvent:  # tags do not reach into a Struct, but its annotation may restore its fields
                plain |= _encodable_members({name: given[name]}, is_typed=True)
                if not self._is_plain(name, given[name], plain.get(name)):
                    raise
        tagged[_TAGGED] = [*tagged, *zone_entries(given)]
        members = LOSSLESS.decode(msgspec.json.encode({**given, **plain, **tagged}))
        job = Job(payload=None, **fields)
        data = accepted_encoding(given, encode_marked(given, members), partial(self.check, given))
        return with_payload(job, {**given, **tagged}, data)

    def check(self, given: Mapping[str, Any], data: bytes) -> list[datetime | time]:
        """Verify that a worker would decode `data`, the encoding of `given`, to equal values.

        Returns:
            The datetimes and times that `check_equal` has found.

        Raises:
            InvalidEvent: A value does not match its annotation, or would arrive as a different one.
        """
        members, tagged = _split(data)
        try:
            received = self._read_values(members, tagged, data)
            for name, value in received.items():
                if constraints := self._readers[name].constraints:
                    constraints.convert(value, f"payload.{name}")
        except PayloadMismatch as error:
            raise InvalidEvent(error.field, error.rule) from None
        except Exception as error:  # a validator's own, whose message may quote the value
            raise InvalidEvent("payload", f"failed validation: {type(error).__name__}") from error
        times = []
        for name, value in given.items():
            times += check_equal(value, received[name], f"payload.{name}")
        if path := self._unknown_field(members, tagged, received):
            raise InvalidEvent(path, "is written by a serializer, but no field restores it; declare it, or omit it")
        return times

    def call(self, function: Callable[..., Any], values: dict[str, Any]) -> Any:
        """Call `function` with a payload that `typed` has converted."""
        if self._takes_keywords:
            return function(**values)
        bound = inspect.BoundArguments(self._signature, values)
        return function(*bound.args, **bound.kwargs)

    def annotations(self) -> list[tuple[str, Any]]:
        return [(name if name in self._required else f"{name}?", each.kind) for name, each in self._readers.items()]

    def _is_plain(self, name: str, value: Any, encoded: msgspec.Raw | None) -> bool:
        if encoded is None:
            return False
        data = bytes(encoded) + MARK  # the member has lost the mark that ends the payload
        try:
            accepted_encoding(value, data, partial(self._check_plain, name, value))
        except InvalidEvent:
            return False
        return True

    def _check_plain(self, name: str, value: Any, data: bytes) -> None:
        try:
            received = with_unset_fields(self._readers[name].plain(data), data)
        except Exception:  # `check` reports the cause
            raise InvalidEvent(name, "cannot be read as plain JSON") from None
        check_equal(value, received, name)

    def _read(self, data: bytes) -> dict[str, Any]:
        members, tagged = _split(data)
        values = self._read_values(members, tagged, data)
        # A field that a newer producer has added is as unsafe to ignore as an argument.
        if path := self._unknown_field(members, tagged, values):
            raise PayloadMismatch(path, "is not a field that the argument's class has")
        return values

    def _unknown_field(self, members: dict[str, msgspec.Raw], tagged: set[str], values: dict[str, Any]) -> str | None:
        for name, member in members.items():
            if path := self._readers[name].unknown_field(values[name], member, is_tagged=name in tagged):
                return f"payload.{name}{path}"[:200]
        return None

    def _read_values(self, members: dict[str, msgspec.Raw], tagged: set[str], data: bytes) -> dict[str, Any]:
        # Ignoring an argument that a newer producer has added could do the wrong thing silently.
        if unknown := members.keys() - self._readers.keys():
            raise PayloadMismatch(f"payload.{min(unknown)}"[:200], "is not a parameter that a job can pass")
        if missing := self._required - members.keys():
            raise PayloadMismatch(f"payload.{min(missing)}", "is required")
        values = {}
        for name, member in members.items():
            read = self._readers[name].tagged if name in tagged else self._readers[name].plain
            try:
                values[name] = read(bytes(member))
            except PayloadMismatch as error:
                raise PayloadMismatch(error.field.replace("payload", f"payload.{name}", 1), error.rule) from None
        if entries := tagged - members.keys():
            restore_zones(values, entries)
        with_unset_fields(values, data)
        return values


class _Reader:
    """Decodes the values of one parameter. `plain` and `tagged` raise PayloadMismatch.

    Attributes:
        constraints: Validates a decoded value, if the annotation has pydantic's scalar types or constraints.
    """

    def __init__(self, function: Callable[..., object], parameter: inspect.Parameter) -> None:
        annotation = Any if parameter.annotation is parameter.empty else resolve_annotation(function, parameter)
        kind: Any = _replace_types(annotation, _AS_LISTS)
        self._takes_sets = kind != annotation
        if kind is object or isinstance(kind, typing.TypeVar) or _is_ambiguous_union(kind):
            kind = Any
        if parameter.default is None and kind is not Any:  # much existing code has ``name: str = None``
            kind = typing.Optional[kind]  # noqa: UP045 - not every annotation supports the | operator
        if parameter.kind is parameter.VAR_POSITIONAL:
            kind = tuple[kind, ...]
        elif parameter.kind is parameter.VAR_KEYWORD:
            kind = dict[str, kind]
        self.kind = kind
        self.constraints: PydanticReader | None = None
        try:
            self._choose_decoders(function, parameter.name, kind)
        except Exception as error:
            raise SettingsError(f"cannot receive {parameter.name} from a job: {error}; pass an ID instead") from error
        self._has_fields = contains_fields(kind)

    def _choose_decoders(self, function: Callable[..., object], name: str, kind: Any) -> None:
        is_for_decorator = _decorator_takes(function, name)
        # Beside a model, pydantic reads the whole value and so applies the constraints already.
        if not is_for_decorator and not is_pydantic_type(kind) and _has_constraints(kind):
            with suppress(pydantic.PydanticUserError, SchemaError):  # no model could have this field, such as a Struct
                self.constraints = PydanticReader(kind)
        try:
            self.plain = value_reader(kind)
            self._convert = value_converter(Any if is_for_decorator else kind)
        except (TypeError, SettingsError):
            if self.constraints is None:
                raise
            reader = PydanticReader(_replace_types(kind, _UNCONSTRAINED))
            self.plain = reader.read
            self._convert = reader.convert
            if hasattr(function, "__wrapped__"):  # a decorator such as validate_call converts the caller's text
                self.plain = value_reader(Any)

    def tagged(self, data: bytes) -> Any:
        sent = untag(decode_json(data), "payload")
        try:
            value = self._convert(sent)
            return type(sent)(value) if self._takes_sets and isinstance(sent, set | frozenset) else value
        except TypeError:
            raise PayloadMismatch("payload", "has keys or set members that its annotation cannot restore") from None

    def unknown_field(self, value: Any, member: msgspec.Raw, *, is_tagged: bool) -> str | None:
        """Return the path of a field of `member` that was dropped when it was decoded as `value`."""
        if not self._has_fields:
            return None
        if is_tagged:
            return unknown_field(value, untag(decode_json(bytes(member)), "payload"), _as_untagged)
        return unknown_field(value, LOSSLESS.decode(member), _as_plain)


def _split(data: bytes) -> tuple[dict[str, msgspec.Raw], set[str]]:
    """Return a payload's arguments, and the entries of ``$tagged``."""
    try:
        members = _MEMBERS.decode(data)
    except msgspec.DecodeError:
        raise PayloadMismatch("payload", "must be an object of the task's arguments") from None
    try:
        tagged = _NAMES.decode(members.pop(_TAGGED)) if _TAGGED in members else set()
    except msgspec.DecodeError:
        raise PayloadMismatch(f"payload.{_TAGGED}", "must be an array of parameter names") from None
    return members, tagged


def _as_plain(value: Any) -> Any:
    return decode_json(encode_json(value, allow_naive=True, is_typed=True))


def _as_untagged(value: Any) -> Any:
    return untag(Tagger(set()).tag(value, "payload"), "payload")


def _takes_keywords(function: Callable[..., object], parameters: Iterable[inspect.Parameter]) -> bool:
    """Return whether every argument may be passed by name. A decorator's wrapper may read them by position."""
    if not inspect.isfunction(function) or hasattr(function, "__wrapped__") or hasattr(function, "__signature__"):
        return False
    return all(each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY) for each in parameters)


def _encodable_members(given: Mapping[str, Any], is_typed: bool = False) -> dict[str, msgspec.Raw]:
    """Return the plain JSON of each argument that has such a form."""
    members: dict[str, msgspec.Raw] = {}
    for name, value in given.items():
        with suppress(InvalidEvent):
            members |= _MEMBERS.decode(encode_payload({name: value}, is_typed=is_typed))
    return members


def _refuse_oversized(value: Any, max_bytes: int | None, tag_bytes: int = 0) -> None:
    if max_bytes is not None and is_oversized(value, max_bytes, tag_bytes):
        raise _too_large(max_bytes)


def _too_large(max_bytes: int) -> InvalidEvent:
    return InvalidEvent(
        "payload",
        f"has more than the limit of {max_bytes} bytes; store the data and pass its ID, or record the task's job(…) "
        "with a Writer that has a larger max_payload_bytes",
    )


def _replace_types(kind: Any, replacements: Mapping[type, type]) -> Any:
    """Replace classes in an annotation, at any depth."""
    origin: Any = typing.get_origin(kind) or kind
    arguments = tuple(_replace_types(each, replacements) for each in typing.get_args(kind))
    if isinstance(origin, type) and origin in replacements:
        origin = replacements[origin]
    elif arguments == typing.get_args(kind):
        return kind
    if not arguments:
        return origin
    return (typing.Union if origin is UnionType else origin)[arguments]


def _has_constraints(kind: Any, enclosing: tuple[Any, ...] = ()) -> bool:
    """Return whether an annotation has pydantic's scalar types or metadata, outside the fields of classes."""
    if type(kind) in _ENCODINGS:
        return False
    if isinstance(kind, FieldInfo | BaseMetadata | GroupedMetadata):
        return True
    origin = typing.get_origin(kind) or kind
    if hasattr(origin, "__get_pydantic_core_schema__"):
        return not is_pydantic(origin)
    parts = list(typing.get_args(kind))
    if origin not in enclosing:  # an alias may be recursive
        parts += [getattr(origin, name) for name in ("__value__", "__supertype__") if hasattr(origin, name)]
    return any(_has_constraints(part, (*enclosing, origin)) for part in parts)


def _is_ambiguous_union(kind: Any) -> bool:
    """Return whether a union of scalars, such as ``UUID | str``, has members that only tags can tell apart."""
    members = typing.get_args(kind) if typing.get_origin(kind) in (typing.Union, UnionType) else ()
    others = [member for member in members if member not in (int, float, bool, type(None))]
    return len(others) > 1 and all(member in TEXT_TYPES for member in others)


def _decorator_takes(function: Any, name: str) -> bool:
    """Return whether a decorator's wrapper declares the parameter, and so may convert it to the annotated type."""
    while hasattr(function, "__wrapped__"):
        code = getattr(function, "__code__", None)
        if code and name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]:
            return True
        function = function.__wrapped__
    return False
