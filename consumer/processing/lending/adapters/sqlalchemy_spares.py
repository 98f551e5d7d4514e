"""The connections of `separate_transaction` on a SQLAlchemy engine.

Handlers can hold the whole pool, so a block that waited for it could deadlock. The block uses the pool if that has a
connection to give, and otherwise opens a spare one. Each handler call has its own allowance of those, and ``delay`` has
another, so none waits for a spare connection of the others.
"""

from __future__ import annotations

import threading

from sqlalchemy import NullPool, PoolProxiedConnection, QueuePool, exc
from sqlalchemy.pool import ConnectionPoolEntry

from consumer.handlers.separate_commit import free_connection
from consumer.processing.containment import timeouts
from consumer.processing.lending.drivers import Driver
from outbox import clock

#: Per handler call. The second is for a service function that opens a session while the block has one open.
_SPARE_CONNECTIONS = 2
_POLL_SECONDS = 0.01


class Spares:
    """The allowance of one handler call, which keeps its tasks and threads from exhausting ``max_connections``."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._allowance = threading.Semaphore(_SPARE_CONNECTIONS)

    def connect(self, pool: QueuePool) -> PoolProxiedConnection:
        """Return a connection of `pool`, or a spare one. Poll, because either may become available first."""
        deadline = clock.monotonic() + pool.timeout()
        while True:
            if pooled := free_connection(pool):
                return pooled
            if self._allowance.acquire(blocking=False):
                return _SparePool(pool, self._allowance).connect()
            if clock.monotonic() >= deadline:
                raise exc.TimeoutError(
                    f"separate_transaction() got no connection within {pool.timeout():g} seconds: the pool is full, "
                    f"and the handler is using its {_SPARE_CONNECTIONS} spare connections. Close one of the block's "
                    "sessions first, or enlarge the pool"
                )
            timeouts.raise_if_expired()
            self._driver.sleep(_POLL_SECONDS)


class _SparePool(NullPool):
    """Opens one connection as `pool` would, and releases `allowance` when that is closed or cannot be opened."""

    def __init__(self, pool: QueuePool, allowance: threading.Semaphore) -> None:
        super().__init__(pool._creator, dialect=pool._dialect)
        self.dispatch = pool.dispatch  # a copy would run the ``first_connect`` listeners again
        self._allowance = allowance

    def _do_get(self) -> ConnectionPoolEntry:
        try:
            return super()._do_get()
        except BaseException:
            self._allowance.release()
            raise

    def _do_return_conn(self, record: ConnectionPoolEntry) -> None:
        try:
            super()._do_return_conn(record)
        finally:
            self._allowance.release()
