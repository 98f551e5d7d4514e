"""Connections for the calls of ``delay`` that commit at once.

Their caller often holds a connection of the application's pool, so waiting for that pool could deadlock. A copy of it
has the same connection function and pool listeners, and opens connections only as they are needed.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable

from sqlalchemy import Connection, Engine, Pool, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

#: Connections per pool and process. Each is held only for an INSERT and its commit.
_CONNECTIONS = 2

#: Functions that tell whether the running handler has borrowed a pool. A worker adds its own.
lenders: list[Callable[[Pool], object]] = []
_spares: weakref.WeakKeyDictionary[Pool, tuple[Pool, threading.Semaphore]] = weakref.WeakKeyDictionary()
os.register_at_fork(after_in_child=_spares.clear)


def is_lent(bind: Engine | Connection) -> bool:
    """Return whether the running handler gets its own transaction from this bind."""
    return any(lender(bind.engine.pool) for lender in lenders)


def commit_separately(bind: Engine | Connection, write: Callable[[Session], None]) -> None:
    """Call `write`, which must be safe to repeat, in a new Session and commit that."""
    if isinstance(bind, Connection) or bind.dialect.name != "postgresql" or is_lent(bind):
        _commit(bind, write)  # a test's or a handler's transaction
        return
    pool, turns = _spares.get(bind.pool) or _add_spare(bind)
    with turns:
        try:
            _commit_on(pool, bind, write)
        except DBAPIError as error:
            if not error.connection_invalidated:
                raise
            pool.dispose()  # the application's own queries cannot reveal that these connections are stale
            _commit_on(pool, bind, write)


def _commit_on(pool: Pool, engine: Engine, write: Callable[[Session], None]) -> None:
    """Use a connection of `pool` with the engine's options and listeners."""
    driver_error = engine.dialect.loaded_dbapi.Error
    try:
        pooled = pool.connect()
    except driver_error as error:
        raise DBAPIError.instance(None, None, error, driver_error) from error
    with Connection(engine, pooled) as connection:
        _commit(connection, write)
        connection.commit()  # a listener may have begun the transaction, which the Session then leaves open


def _commit(bind: Engine | Connection, write: Callable[[Session], None]) -> None:
    with Session(bind) as session, session.begin():
        write(session)


def _add_spare(engine: Engine) -> tuple[Pool, threading.Semaphore]:
    spare = _spares.setdefault(engine.pool, (engine.pool.recreate(), threading.Semaphore(_CONNECTIONS)))
    weakref.finalize(engine.pool, _close_copy, spare[0], os.getpid())
    if not event.contains(engine, "engine_disposed", _close_idle):
        event.listen(engine, "engine_disposed", _close_idle)
    return spare


def _close_copy(pool: Pool, process_id: int) -> None:
    if process_id == os.getpid():  # a forked child must not close its parent's connections
        pool.dispose()


def _close_idle(_engine: Engine) -> None:
    """Close every copy's idle connections. By this event, the engine no longer knows its earlier pool."""
    for pool, _ in list(_spares.values()):
        pool.dispose()
