"""Run the library's own statements at READ COMMITTED, whatever ``default_transaction_isolation`` is.

They rely on seeing what a lock's previous holder committed, and on ON CONFLICT and SKIP LOCKED never raising
serialization failures. No session setting is used, because a pooler would pass it on to other clients.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, Self
from weakref import WeakKeyDictionary

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

READ_COMMITTED: Final = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
#: Whether a connection's default level is above READ COMMITTED.
_is_strict: WeakKeyDictionary[psycopg.Connection[Any], bool] = WeakKeyDictionary()


@contextmanager
def transaction(connection: psycopg.Connection[Any]) -> Iterator[None]:
    """Open a READ COMMITTED transaction, or a savepoint if a transaction is open."""
    has_other_level = connection.isolation_level != psycopg.IsolationLevel.READ_COMMITTED
    is_outermost = connection.pgconn.transaction_status == TransactionStatus.IDLE
    with connection.transaction():
        if is_outermost and has_other_level:
            connection.execute(READ_COMMITTED)
        yield


class ReadCommittedCursor(psycopg.Cursor[Any]):
    """Wraps each autocommit statement in a `transaction` if the server's default level is stricter."""

    __slots__ = ()

    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        connection = self.connection
        if not connection.autocommit or connection.pgconn.transaction_status != TransactionStatus.IDLE:
            return super().execute(query, params, **options)
        if connection not in _is_strict:
            show = psycopg.Cursor(connection, row_factory=tuple_row).execute("SHOW default_transaction_isolation")
            _is_strict[connection] = show.fetchall() in ([("repeatable read",)], [("serializable",)])
        if not _is_strict[connection]:
            try:
                return super().execute(query, params, **options)
            except psycopg.errors.SerializationFailure:  # the default has changed; the statement was rolled back
                _is_strict[connection] = True
        with transaction(connection):
            return super().execute(query, params, **options)
