"""Commit a call of ``delay`` alone, on another connection than its caller's.

The caller often holds a connection of the application's pool, so waiting for that pool could deadlock. A call uses the
pool if it has a connection to give, and otherwise opens an extra connection and closes it afterwards.

SQLAlchemy has no public API for a checkout that does not wait. This module is the adapter for the private one.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

from sqlalchemy import AsyncAdaptedQueuePool, Connection, Engine, NullPool, Pool, PoolProxiedConnection, QueuePool, exc
from sqlalchemy.orm import Session

from outbox.posix import register_at_fork
from outbox.postgres import drivers, session_connections

#: Extra connections per process, so that a burst of callers cannot exhaust ``max_connections``.
_EXTRA_CONNECTIONS = 2

#: Functions that tell whether the running handler has borrowed a pool. A worker adds its own.
lenders: list[Callable[[Pool], object]] = []
_turns = threading.Semaphore(_EXTRA_CONNECTIONS)
#: When this process was forked, by the clock of SQLAlchemy's pools. Older connections are the parent's.
_forked_at = 0.0


def _after_fork() -> None:
    global _turns, _forked_at
    _turns = threading.Semaphore(_EXTRA_CONNECTIONS)  # a child lacks the threads that would release their turns
    _forked_at = time.time()


register_at_fork(after_in_child=_after_fork)


def is_lent(bind: Engine | Connection) -> bool:
    """Return whether the running handler gets its own transaction from this bind."""
    return any(lender(bind.engine.pool) for lender in lenders)


def prepare(caller: Session, write: Callable[[Session], None]) -> Callable[[], None]:
    """Return a function that calls `write` in a new Session, and commits that. `write` must be safe to repeat.

    The Session has the database and the schemas that the caller has now.
    """
    bind = drivers.session_bind(caller, "delay")
    return partial(_commit_separately, bind, _schema_options(caller, bind), write)


def _commit_separately(bind: Engine | Connection, options: dict[str, Any], write: Callable[[Session], None]) -> None:
    def commit(target: Engine | Connection) -> None:
        with Session(target) as session, session.begin():
            session.connection(execution_options=options)
            write(session)

    if isinstance(bind, Connection) or bind.dialect.name != "postgresql" or is_lent(bind):
        commit(bind)  # a test's or a handler's transaction
        return
    try:
        _commit_on(bind, commit)
    except exc.DBAPIError as error:
        if not error.connection_invalidated:
            raise
        _commit_on(bind, commit)  # the engine now replaces its stale connections


def _schema_options(caller: Session, bind: Engine | Connection) -> dict[str, Any]:
    """Return the caller's ``schema_translate_map``. Its ``connection()`` could wait, and fails in a commit's hooks."""
    options = getattr(caller, "execution_options", {})  # since SQLAlchemy 2.1
    if entry := session_connections.entries(caller).get(bind):
        options = entry[0].get_execution_options()
    return {name: value for name, value in options.items() if name == "schema_translate_map"}


def _commit_on(engine: Engine, commit: Callable[[Connection], None]) -> None:
    driver_error = engine.dialect.loaded_dbapi.Error
    try:
        with _checked_out(engine.pool) as pooled, Connection(engine, pooled) as connection:
            commit(connection)
            connection.commit()  # a listener may have begun the transaction, which the Session then leaves open
    except driver_error as error:
        raise exc.DBAPIError.instance(None, None, error, driver_error) from error


@contextmanager
def _checked_out(pool: Pool) -> Iterator[PoolProxiedConnection]:
    if pooled := free_connection(pool):
        yield pooled
        return
    with _turns:  # a turn's holder never waits for the pool
        yield free_connection(pool) or _extra_connection(pool)


def free_connection(pool: Pool) -> PoolProxiedConnection | None:
    """Return a connection if the pool can give one without waiting."""
    # Another class may wait in its own way, or return the caller's connection.
    if type(pool) not in (QueuePool, AsyncAdaptedQueuePool):
        return None
    try:
        return Pool.connect(_NoWaitView(pool))  # type: ignore[arg-type]  # a view of the pool
    except exc.TimeoutError:
        return None


def _extra_connection(pool: Pool) -> PoolProxiedConnection:
    unpooled = NullPool(pool._creator, dialect=pool._dialect)
    unpooled.dispatch = pool.dispatch  # a copy would run the ``first_connect`` listeners again
    return unpooled.connect()


class _NoWaitView:
    """Runs a pool's own checkout, under its own locks, with a timeout of zero for this caller only."""

    _timeout = 0

    def __init__(self, pool: QueuePool) -> None:
        self._viewed = pool
        # In SQLAlchemy 2.0, an async queue that blocks for zero seconds times out although it has a connection.
        self._pool = SimpleNamespace(get=lambda _block, _timeout: pool._pool.get(block=False))

    def _do_get(self) -> Any:
        record: Any = QueuePool._do_get(self)  # type: ignore[arg-type]  # a view of the pool
        if record.dbapi_connection is not None and record.starttime <= _forked_at:
            self._viewed._do_return_conn(record)  # unused, because two processes would read each other's replies
            raise exc.TimeoutError
        return record

    def __getattr__(self, name: str) -> Any:
        return getattr(self._viewed, name)
