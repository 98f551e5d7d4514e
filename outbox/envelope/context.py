"""The context: values that pass from a request to the work that it records, and from there to further work.

On the wire, each value is an ordinary header, and `CONTEXT_HEADER` lists their names. A worker restores only the listed
headers, so an application's other headers are not passed on.
"""

from __future__ import annotations

import copy
import gc
import sys
import threading
import uuid
import warnings
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import Context, ContextVar, Token
from typing import Any, Final, NamedTuple, TypeVar, overload

from outbox.envelope.events import Event
from outbox.envelope.validation import JOB_HEADERS, MAX_HEADERS, check_header, key_text
from outbox.errors import InvalidEvent, SettingsError

CONTEXT_HEADER: Final = "outboxcontext"
REQUEST_ID: Final = "correlationid"
#: Headers that describe one event. Passing them on would delay, expire or deduplicate other work, or misplace a span.
_RESERVED: Final = frozenset([CONTEXT_HEADER, *JOB_HEADERS, "taskunique", "taskexpires", "traceparent", "tracestate"])

_E = TypeVar("_E", bound=Event)
_T = TypeVar("_T")


class _State(NamedTuple):
    #: The values of the web request, or None outside one. All its threads and tasks share this dictionary, so that a
    #: value which one of them binds reaches the others.
    request: dict[str, str] | None
    #: The values of the enclosing blocks, which override the request's. It is replaced and never changed.
    blocks: Mapping[str, str | None]
    #: Whether the request's middleware keeps this context from the server, so that no later request can start in it.
    isolated: bool = False
    #: The innermost `bind` block.
    innermost: _Binding | None = None


_EMPTY: Final = _State(None, {})
_state: ContextVar[_State] = ContextVar("outbox_context", default=_EMPTY)
#: The context that a running garbage collection has interrupted, by thread.
_interrupted: dict[int, _State] = {}


def hide_from_finalizers() -> None:
    """From now on, give an empty context to code that the garbage collector runs.

    That code may belong to another request or event. Call this on each running event loop, and again if the loop
    restarts, because a loop sets its thread's hooks for async generators whenever it starts.
    """
    if _note_collection not in gc.callbacks:
        gc.callbacks.append(_note_collection)
    finalizer = sys.get_asyncgen_hooks().finalizer
    if finalizer is not None and not isinstance(finalizer, _GeneratorFinalizer):
        sys.set_asyncgen_hooks(finalizer=_GeneratorFinalizer(finalizer))


class _GeneratorFinalizer:
    """Calls an event loop's hook for an abandoned async generator, in an empty context if the collector has found it.

    The hook closes the generator after the collection has ended, in a task that has a copy of the hook's context. That
    task must have neither the values of the interrupted code, nor the transaction of its event.
    """

    def __init__(self, hook: Callable[[AsyncGenerator[Any, Any]], None]) -> None:
        self._hook = hook

    def __call__(self, generator: AsyncGenerator[Any, Any]) -> None:
        if _visible_state() is _state.get():
            self._hook(generator)
        else:
            Context().run(self._hook, generator)


def _note_collection(phase: str, _statistics: object) -> None:
    """Setting `_state` here would be unsafe, because a collection can interrupt a change of any context variable."""
    _interrupted.clear()
    if phase == "start":
        _interrupted[threading.get_ident()] = _state.get()


def _visible_state() -> _State:
    state = _state.get()
    if _interrupted and _interrupted.get(threading.get_ident()) is state:
        return _EMPTY
    return state


def current_context() -> dict[str, str]:
    """Return the values that are bound here."""
    state = _visible_state()
    values = state.blocks
    if state.request:
        values = {**state.request, **values}
    return {name: value for name, value in values.items() if value is not None}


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
    return _Binding(_texts(values))


def bind_request(**values: str | int | uuid.UUID | None) -> None:
    """Bind values until the current web request ends, which includes its streamed response.

    Call it where the request is authenticated: in a dependency, a hook, a middleware or a view. All threads and tasks
    that have the request's context see the values.

    Args:
        values: As for `bind`. None binds nothing, as for an anonymous user's tenant.

    Raises:
        InvalidEvent: A name or a value is invalid.
        SettingsError: The request did not pass through `outbox.middleware`, or it already has another value for one of
            the names. Only `correlationid` can be replaced.
    """
    request = _visible_state().request
    for name, text in _texts(values).items():
        if request is not None:
            _add_to_request(request, name, text)
        elif text != get(name):  # a test that calls a view directly can bind the same value around it
            raise SettingsError(
                "context.bind_request was called outside a request. Add the middleware of outbox.middleware to the "
                "application, outside any middleware that calls bind_request: last in FastAPI and Flask, and first in "
                "Django. In code that serves no request, write: with context.bind(…):"
            )


def _add_to_request(request: dict[str, str], name: str, text: str | None) -> None:
    if text is not None:
        request.setdefault(name, text)
    if name == REQUEST_ID:
        request[name] = text or request[name]
    elif request.get(name) != text:
        # The change would also reach the tasks and threads that were started for the earlier value.
        raise SettingsError(
            f"this request already has another value for {name}. To change it for a block, write: with context.bind(…):"
        )


@overload
def get(name: str) -> str | None: ...


@overload
def get(name: str, default: _T) -> str | _T: ...


def get(name: str, default: object = None) -> object:
    """Return a value of the enclosing `bind`, the request or the event that is being handled, or else `default`.

    Raises:
        InvalidEvent: `bind` would refuse this name, so it can never have a value.
    """
    values = current_context()
    if name in values:
        return values[name]
    _check(name, "")
    return default


def _texts(values: Mapping[str, str | int | uuid.UUID | None]) -> dict[str, str | None]:
    texts = {name: key_text(value, f"context.{name}") for name, value in values.items()}
    for name, text in texts.items():
        if not isinstance(text, str | None):
            raise InvalidEvent(f"context.{name}", f"must be a string, integer, UUID or None, got {type(text).__name__}")
        _check(name, "" if text is None else text)
    return texts


def _check(name: str, value: str) -> None:
    if name in _RESERVED:
        raise InvalidEvent(f"context.{name}", "is a reserved header; choose another name")
    check_header("context", name, value)


class _Binding:
    """A class, because `contextlib.contextmanager` fails on exceptions that are frozen dataclasses."""

    def __init__(self, values: Mapping[str, str | None]) -> None:
        self._values = values
        self._token: Token[_State] | None = None
        #: The thread that has opened the block, until it ends. A copy of the context can outlive the block.
        self.thread: int | None = None

    def __enter__(self) -> None:
        if self._token is not None:
            raise SettingsError("the result of context.bind serves one block; call bind again for each")
        state = _visible_state()
        self.thread = threading.get_ident()
        self._token = _state.set(_State(state.request, {**state.blocks, **self._values}, state.isolated, self))

    def __exit__(self, *_: object) -> None:
        assert self._token is not None
        self.thread = None
        try:
            _state.reset(self._token)
        except ValueError:
            raise SettingsError(
                "context.bind ended in another thread or task than it began in, so its values may have been missing. "
                "In a synchronous FastAPI dependency, call context.bind_request instead"
            ) from None

    def __del__(self) -> None:
        if self._token is None:
            warnings.warn("context.bind had no effect; write: with context.bind(…):", RuntimeWarning, stacklevel=2)


class RestoredContext:
    """Replaces the context, for one call, with the one that an event's headers carry."""

    def __init__(self, headers: Mapping[str, str]) -> None:
        self._values = context_of(headers)

    def __enter__(self) -> None:
        self._token = _state.set(_State(None, self._values))

    def __exit__(self, *_: object) -> None:
        _state.reset(self._token)


class SeparateContext:
    """A context that is current only during the calls that are made through it, and keeps its state between them.

    A server runs a request in steps, which can alternate with those of other requests. Unlike `contextvars.Context`,
    this class leaves other libraries' variables alone.
    """

    def __init__(self, state: _State) -> None:
        self._state = state

    @classmethod
    def of_request(cls, values: Mapping[str, str], *, isolated: bool) -> SeparateContext:
        """Return a context that has only these values, and accepts `bind_request`."""
        return cls(_State(dict(values), {}, isolated))

    @classmethod
    def of_caller(cls) -> SeparateContext:
        """Return the current context, so that code within another one can call back into it."""
        return cls(_state.get())

    @property
    def is_request(self) -> bool:
        return self._state.request is not None

    @property
    def is_isolated(self) -> bool:
        return self._state.isolated

    @property
    def binding_thread(self) -> int | None:
        """The thread that has opened the innermost `bind` block, if that block is still open."""
        if self._state.innermost is None:
            return None
        return self._state.innermost.thread

    def run(self, function: Callable[..., _T], *arguments: object) -> _T:
        token = _state.set(self._state)
        try:
            return function(*arguments)
        finally:
            self._state = _state.get()  # a generator can yield inside a block
            _state.reset(token)

    async def run_async(self, function: Callable[..., Awaitable[_T]], *arguments: object) -> _T:
        token = _state.set(self._state)
        try:
            return await function(*arguments)
        finally:
            self._state = _state.get()
            _state.reset(token)


def context_of(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the context that headers carry. It omits what `bind` would refuse, which another producer may list."""
    values = {}
    for name in _listed(headers):
        if name in headers:
            with suppress(InvalidEvent):
                _check(name, headers[name])
                values[name] = headers[name]
    return values


def can_be_context(name: str, value: str) -> bool:
    """Return whether a context can have this value."""
    return context_of({name: value, CONTEXT_HEADER: name}) == {name: value}


def parse_context_option(text: str) -> tuple[str, str]:
    """Return the name and value of ``NAME=VALUE``.

    Raises:
        SettingsError: No context can have this value.
    """
    name, separator, value = text.partition("=")
    if not separator or not can_be_context(name, value):
        raise SettingsError(
            f"--context: must be NAME=VALUE with a valid context name and value, such as tenant=acme; got {text!r}"
        )
    return name, value


def with_context(event: _E) -> _E:
    """Return a copy of the event that carries the current context, or the event itself if nothing needs to be added.

    Raises:
        InvalidEvent: The event would have too many headers.
    """
    values = current_context()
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
