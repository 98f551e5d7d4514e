"""Give a handler call what Django gives a request. Django is imported only if the application has configured it."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from typing import Any, TypeVar

_T = TypeVar("_T")

#: The connections that Django has opened for the current async call without a transaction.
_opened: ContextVar[list[object]] = ContextVar("django_connections")


def is_configured() -> bool:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)  # another thread may be importing it
    return settings is not None and bool(settings.configured)


def create_caches() -> None:
    """Create the cache clients in this thread's context. Otherwise each call would create its own, and reconnect."""
    from django.core.cache import caches

    for alias in caches:
        with suppress(Exception):  # a handler that uses this cache gets the error
            caches[alias]


def reset_queries(*, is_on_loop: bool = False) -> None:
    """Empty the query logs that ``DEBUG`` fills, as the start of a request does.

    Args:
        is_on_loop: The call shares the thread of Django's async ORM with others, and that thread has the connections.
    """
    if not (is_configured() and sys.modules["django.conf"].settings.DEBUG):
        return
    if is_on_loop:
        from asgiref.sync import SyncToAsync

        SyncToAsync.single_thread_executor.submit(reset_queries)  # it precedes the call's queries
        return
    from django.db import connections

    for connection in connections.all(initialized_only=True):
        if not connection.force_debug_cursor:  # a test is counting its queries
            connection.queries_log.clear()


def closes_after_request(connection: Any) -> bool:
    """Whether Django closes a connection after each request, or returns it to its pool."""
    return bool(connection.settings_dict["CONN_MAX_AGE"] == 0)


class RequestCycle:
    """A context that closes this thread's broken and expired connections on entry and exit, as a request does."""

    def __enter__(self) -> None:
        from django.db import connections

        for connection in connections.all(initialized_only=True):
            if not connection.in_atomic_block:  # a TestCase's transaction
                connection.close_if_unusable_or_obsolete()

    def __exit__(self, *_: object) -> None:
        self.__enter__()


async def as_async_request(call: Callable[[], Awaitable[_T]]) -> _T:
    """Await `call` like an ASGI request: if it uses the ORM, it gets a thread and connections, which end with it."""
    from asgiref.sync import ThreadSensitiveContext, sync_to_async
    from django.db import connections

    _track_connections()
    opened: list[object] = []
    _opened.set(opened)
    async with ThreadSensitiveContext():
        try:
            return await call()
        finally:
            if opened:
                await sync_to_async(connections.close_all)()


@cache
def _track_connections() -> None:
    from django.db.backends.signals import connection_created

    connection_created.connect(lambda connection, **_: _opened.get([]).append(connection), weak=False)


async def run_with_connections(wrappers: Mapping[str, Any], call: Callable[[], Awaitable[object]]) -> object:
    """Await a handler. Django's async ORM runs in another thread, which needs the wrappers too."""
    from asgiref.sync import ThreadSensitiveContext, sync_to_async

    async with ThreadSensitiveContext():
        await sync_to_async(_install_connections)(wrappers)
        try:
            return await call()
        finally:  # the thread continues after a cancellation, and older asgiref blocks the loop to wait for it
            await sync_to_async(lambda: None)()


def _install_connections(wrappers: Mapping[str, Any]) -> None:
    from django.db import connections

    for alias, wrapper in wrappers.items():
        connections[alias] = wrapper
