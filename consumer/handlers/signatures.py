"""Validate a handler's signature and read its annotations."""

from __future__ import annotations

import collections.abc
import functools
import inspect
import sys
import typing
from collections.abc import Callable
from importlib.util import find_spec
from types import SimpleNamespace, UnionType
from typing import Any

from outbox.envelope import Envelope
from outbox.envelope.event_type import EventType
from outbox.envelope.payload_types import UNTYPED, Payload, decoder_of
from outbox.envelope.type_hints import is_record
from outbox.errors import SettingsError

if sys.version_info >= (3, 14):
    from annotationlib import Format

    #: Python 3.14 evaluates annotations on access, and some may name types imported only for type checking.
    signature_of = functools.partial(inspect.signature, annotation_format=Format.FORWARDREF)
else:
    signature_of = inspect.signature

LISTS = (list, collections.abc.Sequence, collections.abc.Iterable, collections.abc.Collection)


def is_asynchronous(function: object, raw: bool, transactional: bool = True) -> bool:
    """Return whether calling the function creates a coroutine.

    Raises:
        SettingsError: It is a generator, or it is async with `raw` or without greenlet.
    """
    called = getattr(function, "__call__", None)  # noqa: B004 - the method itself may be async
    if any(
        kind(each) for kind in (inspect.isgeneratorfunction, inspect.isasyncgenfunction) for each in (function, called)
    ):
        raise SettingsError("is a generator: its body would never run")
    if not any(map(inspect.iscoroutinefunction, (function, called))):
        return False
    if raw:
        raise SettingsError("is async and cannot use raw=True: the transaction's psycopg connection is blocking")
    if transactional and find_spec("greenlet") is None:
        raise SettingsError("is async and requires greenlet (pip install greenlet)")
    return True


def takes_session(function: Callable[..., object], *, optional: bool = False) -> bool:
    """Return whether to pass a session after the event. With `optional`, only a function that requires one gets it."""
    return not _accepts(function, 1) or (_accepts(function, 2) and not optional)


def accepting_job(function: Callable[..., Any]) -> Callable[..., object]:
    """Return a function that requires no arguments as a handler that ignores its job, and any other unchanged."""
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)  # rejected later
    if is_generator or not _accepts(function, 0):
        return function
    return job_handler(function, lambda _: function())


def job_handler(function: Callable[..., object], call: Callable[[Any], Any]) -> Callable[..., object]:
    """Return a handler that runs ``call(job)``. It has the name of `function`, and is async if that is.

    Raises:
        SettingsError: The function is a generator.
    """

    def run(job: object) -> object:
        return call(job)

    async def run_async(job: object) -> object:
        return await call(job)

    handler = run_async if is_asynchronous(function, raw=False, transactional=False) else run
    functools.update_wrapper(handler, function)  # logs name the application's function
    vars(handler)["__signature__"] = inspect.Signature([inspect.Parameter("job", inspect.Parameter.POSITIONAL_ONLY)])
    return handler


def check_context_function(function: Callable[..., object], parameters: tuple[str, ...], *, allow_async: bool) -> None:
    """Check a function that must yield once or return a context manager.

    Raises:
        SettingsError: It cannot do so, or does not take `parameters`.
    """
    if not callable(function):
        raise SettingsError("cannot be called")
    inner = inspect.unwrap(function)
    if not allow_async and (inspect.isasyncgenfunction(inner) or inspect.iscoroutinefunction(inner)):
        raise SettingsError("is async: use a plain `def`, which wraps both synchronous and async handlers")
    if inspect.iscoroutinefunction(function):
        raise SettingsError("must yield once")
    if not _accepts(function, len(parameters)):
        raise SettingsError(f"must take ({', '.join(parameters)})" if parameters else "must take no arguments")


def _accepts(function: Callable[..., object], count: int) -> bool:
    try:
        signature = signature_of(function)
    except (TypeError, ValueError):  # some builtins have no signature
        return True
    try:
        signature.bind(*[None] * count)
    except TypeError:
        return False
    return True


def payload_of(
    function: Callable[..., object], batch: bool, has_session: bool = True, declaration: EventType | None = None
) -> Payload | None:
    """Return the payload type from a handler's declaration or else its annotation, or None if neither specifies one.

    Raises:
        SettingsError: The handler takes other arguments, or its annotation is unresolvable, invalid or another type's.
    """
    kind = _annotated_payload(function, batch, has_session)
    if declaration is not None and declaration.payload not in UNTYPED:
        if not _admits(kind, declaration.payload):
            declared = _format_annotation(declaration.payload)
            raise SettingsError(
                f"is annotated with a payload of {_format_annotation(kind)}, but its EventType declares {declared}: "
                f"write Envelope[{declared}]"
            )
        kind = declaration.payload
    return decoder_of(kind)


def _admits(annotated: Any, declared: Any) -> bool:
    """Return whether the annotation names, for each member of the declared type, that member or a base class of it."""
    accepted = _members(annotated)
    if annotated == declared or Any in accepted or object in accepted:
        return True
    for member in _members(declared):
        cls = typing.get_origin(member) or member
        if not any(each in accepted for each in (member, *getattr(cls, "__mro__", ()))):
            return False
    return True


def _members(kind: Any) -> list[Any]:
    """Return the members of a union, or the type itself, without aliases and metadata."""
    origin = typing.get_origin(kind)
    if origin in (typing.Union, UnionType):
        return [member for each in typing.get_args(kind) for member in _members(each)]
    if origin is typing.Annotated:
        return _members(typing.get_args(kind)[0])
    if origin is None and hasattr(kind, "__value__"):  # declared with the `type` statement
        return _members(kind.__value__)
    return [type(None) if kind is None else kind]


def _annotated_payload(function: Callable[..., object], batch: bool, has_session: bool) -> Any:
    """Return the type in a handler's ``Envelope[…]``, or Any."""
    if not callable(function):
        raise SettingsError("cannot be called")
    try:
        signature = signature_of(function)
    except (TypeError, ValueError):  # some builtins have no signature
        return Any
    expected = "(events) or (events, session)" if batch else "(event) or (event, session)"
    try:
        signature.bind(*[None] * (2 if has_session else 1))
    except TypeError as error:
        raise SettingsError(f"must take one or two positional arguments, {expected}: {error}") from None
    first = next(iter(signature.parameters.values()))
    if first.annotation is inspect.Parameter.empty or first.kind is inspect.Parameter.VAR_POSITIONAL:
        return Any
    annotation = resolve_annotation(function, first)
    events = annotation
    if typing.get_origin(annotation) in LISTS:
        if not batch:
            raise SettingsError(
                f"receives one event, but {first.name} is annotated with {_format_annotation(annotation)}: use on_batch"
            )
        (events,) = typing.get_args(annotation)
    elif batch and (events is Envelope or typing.get_origin(events) is Envelope):
        raise SettingsError(
            f"receives a list of events: annotate {first.name} with list[{_format_annotation(annotation)}]"
        )
    if isinstance(events, type) and events is not Envelope and is_record(events):
        raise SettingsError(f"receives envelopes: annotate {first.name} with Envelope[{_format_annotation(events)}]")
    if typing.get_origin(events) is not Envelope:
        return Any
    (kind,) = typing.get_args(events)
    return Any if isinstance(kind, typing.TypeVar) else kind


def session_class(function: Callable[..., object]) -> type | None:
    """Return the annotation of a handler's second parameter, if it is a class that can be resolved at run time."""
    try:
        annotation = resolve_annotation(function, list(signature_of(function).parameters.values())[1])
    except (TypeError, ValueError, IndexError, SettingsError):
        return None
    if typing.get_origin(annotation) is typing.Annotated:
        annotation = typing.get_args(annotation)[0]
    return annotation if inspect.isclass(annotation) else None


def resolve_annotation(function: Callable[..., object], parameter: inspect.Parameter) -> Any:
    """Resolve only this parameter's annotation: others may name types imported only for type checking."""
    holder = SimpleNamespace(__annotations__={parameter.name: parameter.annotation})
    try:
        return typing.get_type_hints(holder, _globals(function), include_extras=True)[parameter.name]
    except Exception as error:
        raise SettingsError(
            f"the annotation of {parameter.name}, {_format_annotation(parameter.annotation)}, cannot be resolved "
            f"where the function is defined ({type(error).__name__}: {error}); import its types at run time"
        ) from error


def _globals(function: Any) -> dict[str, Any]:
    """Return a function's globals, unwrapping partials, methods, callable objects and decorators."""
    while not (inspect.isfunction(function) and not hasattr(function, "__wrapped__")):
        if isinstance(function, functools.partial):
            function = function.func
        elif hasattr(function, "__wrapped__"):
            function = function.__wrapped__
        elif inspect.ismethod(function):
            function = function.__func__
        elif not inspect.isfunction(method := type(function).__call__):
            return {}
        else:
            function = method
    return function.__globals__


def _format_annotation(annotation: Any) -> str:
    return annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
