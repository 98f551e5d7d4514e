"""Observe the close of a SQLAlchemy Session or Connection, which SQLAlchemy does not report.

* No event precedes ``close()``, so that method of a single object is replaced.
* An async close runs in another greenlet, and often in another task. Neither sees the exception that its caller is
  handling, so the async object's ``close`` passes that on.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, wraps
from typing import TYPE_CHECKING, Any

from outbox.postgres import drivers

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

_is_async_caller_failing: ContextVar[bool] = ContextVar("is_async_caller_failing", default=False)


def is_caller_failing(connection: Connection) -> bool:
    """Return whether the code that is closing this connection, or its Session, is handling an exception."""
    if sys.exception() is not None or _is_async_caller_failing.get():
        return True
    if connection.dialect.is_async:  # the caller may have bound ``close`` before it was replaced
        from sqlalchemy.exc import MissingGreenlet
        from sqlalchemy.util import await_only

        with suppress(MissingGreenlet):
            return await_only(_is_task_failing())
    return False


async def _is_task_failing() -> bool:
    return sys.exception() is not None


def before_close(owner: Session | Connection) -> dict[str, Callable[[Any], None]]:
    """Return the functions, by name, that ``owner.close()`` first calls with `owner`. It closes even if one raises."""
    close = vars(owner).setdefault("close", _Close(owner))
    return close.steps if isinstance(close, _Close) else {}  # other code has wrapped it


class _Close:
    """Replaces ``close()``. Its reference is weak, because a cycle would keep a connection out of the pool."""

    def __init__(self, owner: Session | Connection) -> None:
        self._owner = weakref.ref(owner)
        self.steps: dict[str, Callable[[Any], None]] = {}

    def __call__(self) -> None:
        owner: Any = self._owner()
        if owner is None:
            return
        try:
            for step in list(self.steps.values()):
                step(owner)
        finally:
            type(owner).close(owner)


def follow_async_caller(owner: Session | Connection) -> None:
    """Let `is_caller_failing` see the caller of the AsyncSession or AsyncConnection that wraps `owner`.

    The end of ``async with`` calls ``close``, and awaits the result in a new task. The replacements are therefore plain
    functions, which run in the caller.
    """
    from sqlalchemy.ext.asyncio import async_session

    session: Any = owner
    if drivers.is_sqlalchemy_connection(owner):
        _wrap_async_connections()
    elif (proxy := async_session(session)) is not None:
        reference = weakref.ref(proxy)  # as in `_Close`

        def close() -> Coroutine[Any, Any, None]:
            alive = reference()
            if alive is None:
                return asyncio.sleep(0)
            return _close_async(type(alive).close, alive, is_failing=sys.exception() is not None)

        vars(proxy).setdefault("close", _marked_async(close))


@cache
def _wrap_async_connections() -> None:
    """An AsyncConnection has slots, so only its class can get another ``close``."""
    from sqlalchemy.ext.asyncio import AsyncConnection

    original = AsyncConnection.close

    @wraps(original)
    def close(connection: AsyncConnection) -> Coroutine[Any, Any, None]:
        return _close_async(original, connection, is_failing=sys.exception() is not None)

    AsyncConnection.close = _marked_async(close)  # type: ignore[method-assign]  # see the docstring


async def _close_async(close: Callable[[Any], Coroutine[Any, Any, None]], proxy: object, *, is_failing: bool) -> None:
    token = _is_async_caller_failing.set(is_failing)
    try:
        await close(proxy)
    finally:
        _is_async_caller_failing.reset(token)


def _marked_async(function: Any) -> Any:
    """Mocks and frameworks ask whether they must await a function's result."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        function._is_coroutine = vars(asyncio.coroutines)["_is_coroutine"]
    return function
