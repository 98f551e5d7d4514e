"""`capture`'s own connection to the test's database."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

import psycopg

from outbox.postgres import connections

_T = TypeVar("_T")
#: Ends a wait for a lock that `is_locked` did not report, such as one on an index. A relay's locks are much shorter.
_LIMIT_LOCK_WAITS: Final = "SET LOCAL lock_timeout = '5s'"


class Server:
    """Connects on demand. Close it early, because a connection prevents dropping or cloning a database."""

    def __init__(self, database_url: str) -> None:
        self._database_url = database_url
        self._connection: psycopg.Connection[Any] | None = None

    def read(self, query: Callable[[psycopg.Connection[Any]], _T]) -> _T:
        """Call `query` in a transaction, on a new connection if the test has ended the previous one."""
        if self._connection is not None:
            try:
                return _in_transaction(self._connection, query)
            except psycopg.OperationalError:
                if not self._connection.closed:
                    raise
        self._connection = connections.connect(self._database_url, "outbox capture")
        return _in_transaction(self._connection, query)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _in_transaction(connection: psycopg.Connection[Any], query: Callable[[psycopg.Connection[Any]], _T]) -> _T:
    with connection.transaction():
        connection.execute(_LIMIT_LOCK_WAITS)
        return query(connection)
