"""`capture`'s own connection to the test's database."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

import psycopg

from outbox.postgres import connections

_T = TypeVar("_T")
#: Ends a wait for a lock that `is_locked` did not report, such as one on an index. A relay's locks are much shorter.
_LIMIT_LOCK_WAITS: Final = "SET LOCAL lock_timeout = '5s'"
#: Dropping or cloning a database waits 5 seconds for its sessions to end. The condition excludes a pooler's session,
#: which has another process ID than the client was told, and belongs to other clients too.
_END_WHEN_IDLE: Final = "SELECT set_config('idle_session_timeout', '1s', false) WHERE pg_backend_pid() = %s"


class Server:
    """Connects on demand. Consecutive reads share a connection, which PostgreSQL ends when it has become idle."""

    def __init__(self, database_url: str) -> None:
        self._database_url = database_url
        self._connection: psycopg.Connection[Any] | None = None

    def read(self, query: Callable[[psycopg.Connection[Any]], _T]) -> _T:
        """Call `query` in a transaction, on a new connection if the previous one has ended."""
        if self._connection is not None:
            try:
                return _in_transaction(self._connection, query)
            except psycopg.OperationalError:
                if not self._connection.closed:
                    raise
        self._connection = connections.connect(self._database_url, "outbox capture")
        try:
            return _in_transaction(self._connection, query)
        finally:  # afterwards, so that the timeout cannot end the session before its first read
            _end_when_idle(self._connection)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _in_transaction(connection: psycopg.Connection[Any], query: Callable[[psycopg.Connection[Any]], _T]) -> _T:
    with connection.transaction():
        connection.execute(_LIMIT_LOCK_WAITS)
        return query(connection)


def _end_when_idle(connection: psycopg.Connection[Any]) -> None:
    with connection.transaction():
        connection.execute(_END_WHEN_IDLE, [connection.info.backend_pid])
