"""Show `other_connections` the statements and commits of a handler's other Django connections.

The methods are replaced in Django's base class, because a signal would miss connections that are already open in other
threads. Cursors are wrapped, because COPY and ``callproc`` bypass an execute wrapper.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial, wraps
from typing import Any

from django.conf import settings
from django.db.backends.base.base import BaseDatabaseWrapper

from consumer.handlers import enqueueing
from consumer.processing.lending.adapters.django_alias import limit_lock_wait
from consumer.processing.lending.other_connections import OtherConnection, guarded_loan, needs_autocommit
from consumer.processing.lending.proxy import Proxy
from consumer.processing.sql.text import text_of
from outbox.postgres.connections import SUPPORTED_VERSIONS

_THREAD_ADVICE = " (in its thread, or through sync_to_async)"
_DATABASE_CACHE = "django.core.cache.backends.db.DatabaseCache"
_installing = threading.Lock()


def install() -> None:
    with _installing:
        if _is_guarded in enqueueing.guards:
            return
        base: Any = BaseDatabaseWrapper
        base.commit = _guarding_commit(base.commit)
        base._prepare_cursor = _guarding_cursor(base._prepare_cursor)
        enqueueing.guards.append(_is_guarded)


def _other(wrapper: Any) -> OtherConnection | None:
    connection = wrapper.connection
    loan = guarded_loan(connection)
    if loan is None or connection is None or wrapper.vendor != "postgresql":
        return None
    if limit_lock_wait in wrapper.execute_wrappers:  # it exists only within `separate_transaction`
        return None
    if connection.info.server_version < SUPPORTED_VERSIONS[0] * 10_000:  # it cannot be the event's server
        return None
    return OtherConnection(loan, connection, _cache_tables(), _THREAD_ADVICE)


def _is_guarded(wrapper: Any) -> bool:
    if guarded_loan(wrapper.connection) is None:
        return False
    return bool(wrapper.vendor == "postgresql")


def _cache_tables() -> list[str]:
    """No cache is part of the event's transaction, and this one also writes when it reads an expired entry."""
    if not settings.configured:
        return []
    return [cache.get("LOCATION") for cache in settings.CACHES.values() if cache.get("BACKEND") == _DATABASE_CACHE]


def _guarding_commit(commit: Callable[[Any], None]) -> Callable[[Any], None]:
    @wraps(commit)
    def guarded(wrapper: Any) -> None:
        other = _other(wrapper)
        if other and not wrapper.in_atomic_block:  # where Django refuses a commit
            try:
                with wrapper.wrap_database_errors:
                    other.before_commit()
            except BaseException:
                wrapper.run_on_commit = []  # `atomic` discards them only after one of Django's errors
                raise
        commit(wrapper)

    return guarded


def _guarding_cursor(prepare: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    @wraps(prepare)
    def guarded(wrapper: Any, cursor: Any) -> Any:
        if guarded_loan(wrapper.connection) and wrapper.vendor == "postgresql":
            cursor = _GuardedCursor(wrapper, cursor)
        return prepare(wrapper, cursor)

    return guarded


class _GuardedCursor(Proxy):
    """A driver's cursor. It may outlive the handler, or be used in `separate_transaction`, so each call checks anew."""

    _wrapper: Any

    def __init__(self, wrapper: Any, cursor: Any) -> None:
        vars(self).update(_wrapper=wrapper, _real=cursor)

    def __iter__(self) -> Any:
        return iter(self._real)

    def __next__(self) -> Any:
        return next(self._real)

    def __enter__(self) -> _GuardedCursor:
        self._real.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self._real.__exit__(*error)

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._real, name)
        if name in ("execute", "executemany", "copy_expert"):
            return partial(self._execute, attribute)
        if name in ("callproc", "copy_from"):
            return partial(self._call, name, attribute)
        if name == "copy":
            return partial(self._copy, attribute)
        return attribute

    def _execute(self, execute: Callable[..., Any], query: Any, *arguments: Any, **options: Any) -> Any:
        return self._call(text_of(query, self._real), execute, query, *arguments, **options)

    def _call(self, text: str, execute: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        other = _other(self._wrapper)
        if other and (transaction := other.statement(text)):
            try:
                with transaction:
                    return execute(*arguments, **options)
            except Exception as error:
                if not needs_autocommit(error):
                    raise
        return execute(*arguments, **options)

    @contextmanager
    def _copy(self, copy: Callable[..., Any], *arguments: Any, **options: Any) -> Iterator[Any]:
        other = _other(self._wrapper)
        transaction = other and other.statement("COPY")
        with transaction or nullcontext(), copy(*arguments, **options) as operation:
            yield operation
