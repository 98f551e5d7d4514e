"""The context: values that pass from a request to the work that it records, and from there to further work.

On the wire, each value is an ordinary header, and `CONTEXT_HEADER` lists their names. A worker restores only the listed
headers, so an application's other headers are not passed on.
"""

from __future__ import annotations

import copy
import uuid
import warnings
from collections.abc import Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar, Token
from types import MappingProxyType
from typing import Final, TypeVar, overload

from outbox.envelope.events import Event
from outbox.envelope.validation import JOB_HEADERS, MAX_HEADERS, check_header, key_text
from outbox.errors import InvalidEvent, SettingsError

CONTEXT_HEADER: Final = "outboxcontext"
#: Headers that describe one event. Passing them on would delay, expire or deduplicate other work, or misplace a span.
_RESERVED: Final = frozenset([CONTEXT_HEADER, *JOB_HEADERS, "taskunique", "taskexpires", "traceparent", "tracestate"])

_E = TypeVar("_E", bound=Event)
_T = TypeVar("_T")

#: Threads and tasks share a mapping, so it is replaced and never changed.
_current: ContextVar[Mapping[str, str]] = ContextVar("outbox_context", default=MappingProxyType({}))


def bind(**values: str | int | uuid.UUID | None) -> AbstractContextManager[None]:
    """Return a context manager within which each recorded event, job and task call carries these values as headers.

    A worker restores them for the call, so they also reach whatever that call records. Blocks can be nested. As with
    any context variable, an asyncio task inherits the values, but a thread pool does not.

    Args:
        values: Names are lowercase letters and digits, as for headers. An integer or UUID is converted to a string,
            and None removes an outer value. They appear in logs and on the dashboard, so do not bind secrets.

    Raises:
        InvalidEvent: A name or a value is invalid.
    """
    texts = {name: key_text(value, f"context.{name}") for name, value in values.items()}
    for name, text in texts.items():
        if not isinstance(text, str | None):
            raise InvalidEvent(f"context.{name}", f"must be a string, integer, UUID or None, got {type(text).__name__}")
        _check(name, "" if text is None else text)
    return _Binding(texts)


@overload
def get(name: str) -> str | None: ...


@overload
def get(name: str, default: _T) -> str | _T: ...


def get(name: str, default: object = None) -> object:
    """Return a value of the enclosing `bind`, or of the event that is being handled. Return `default` if there is none.

    Raises:
        InvalidEvent: `bind` would refuse this name, so it can never have a value.
    """
    values = _current.get()
    if name in values:
        return values[name]
    _check(name, "")
    return default


def _check(name: str, value: str) -> None:
    if name in _RESERVED:
        raise InvalidEvent(f"context.{name}", "is a reserved header; choose another name")
    check_header("context", name, value)


class _Binding:
    """A class, because `contextlib.contextmanager` fails on exceptions that are frozen dataclasses."""

    def __init__(self, values: Mapping[str, str | None]) -> None:
        self._values = values
        self._token: Token[Mapping[str, str]] | None = None

    def __enter__(self) -> None:
        if self._token is not None:
            raise SettingsError("the result of context.bind serves one block; call bind again for each")
        merged = {**_current.get(), **self._values}
        self._token = _current.set({name: value for name, value in merged.items() if value is not None})

    def __exit__(self, *_: object) -> None:
        assert self._token is not None
        try:
            _current.reset(self._token)
        except ValueError:
            raise SettingsError(
                "context.bind ended in another thread or task than it began in, so its values may have been missing. "
                "In FastAPI, bind in a middleware or an async dependency, not in a synchronous dependency"
            ) from None

    def __del__(self) -> None:
        if self._token is None:
            warnings.warn("context.bind had no effect; write: with context.bind(…):", RuntimeWarning, stacklevel=2)


class RestoredContext:
    """Replaces the context, for one call, with the one that an event's headers carry."""

    def __init__(self, headers: Mapping[str, str]) -> None:
        self._values = context_of(headers)

    def __enter__(self) -> None:
        self._token = _current.set(self._values)

    def __exit__(self, *_: object) -> None:
        _current.reset(self._token)


def context_of(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the context that headers carry. It omits what `bind` would refuse, which another producer may list."""
    values = {}
    for name in _listed(headers):
        if name in headers:
            with suppress(InvalidEvent):
                _check(name, headers[name])
                values[name] = headers[name]
    return values


def with_context(event: _E) -> _E:
    """Return a copy of the event that carries the current context, or the event itself if nothing needs to be added.

    Raises:
        InvalidEvent: The event would have too many headers.
    """
    values = _current.get()
    if not values:
        return event
    names = sorted({*values, *_listed(event.headers)})
    headers = {**values, **event.headers, CONTEXT_HEADER: ",".join(names)}
    if headers == event.headers:
        return event
    if len(headers) > MAX_HEADERS:
        rule = f"must have at most {MAX_HEADERS} entries, got {len(headers)} with the context and {CONTEXT_HEADER}"
        raise InvalidEvent("headers", rule)
    check_header("headers", CONTEXT_HEADER, headers[CONTEXT_HEADER])
    copied = copy.copy(event)  # `dataclasses.replace` would encode the payload again
    object.__setattr__(copied, "headers", headers)
    return copied


def _listed(headers: Mapping[str, str]) -> list[str]:
    names = headers.get(CONTEXT_HEADER)
    return names.split(",") if names else []
