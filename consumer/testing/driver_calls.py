"""Find the eager calls on a psycopg 3 or psycopg2 connection that production would have discarded.

Such a connection does not report its commits, so its calls run at once. Afterwards, the server knows how each
transaction has ended. asyncpg has no implicit transaction, whose commit an application could forget.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any, NamedTuple

import psycopg
from psycopg.conninfo import make_conninfo
from psycopg.rows import tuple_row

from consumer.processing.lending.watches import Psycopg2Watch
from outbox.errors import NoTransaction
from outbox.postgres import connections, drivers
from outbox.postgres.discarded import TRANSACTION_ID, transaction_status
from outbox.postgres.watchdog import Watch


class _Call(NamedTuple):
    task: str
    transaction_id: str
    connection: Any
    parameters: dict[str, Any]  # libpq's, which a closed connection no longer has


class DriverCalls:
    def __init__(self) -> None:
        self._calls: list[_Call] = []

    def follow(self, connection: Any, task: str) -> None:
        """Note a call in the transaction of a synchronous connection."""
        if isinstance(connection, psycopg.Connection):
            cursor = connection.cursor(row_factory=tuple_row)
            parameters = Watch(connection).parameters()
        elif drivers.is_postgresql(connection):
            cursor = connection.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor)
            parameters = Psycopg2Watch(connection).parameters()
        else:
            return
        with closing(cursor):
            cursor.execute(TRANSACTION_ID)
            [(transaction_id,)] = cursor.fetchall()
        self._calls.append(_Call(task, transaction_id, connection, parameters))

    async def follow_async(self, connection: Any, task: str) -> None:
        if not isinstance(connection, psycopg.AsyncConnection):
            return
        try:
            drivers.refuse_autocommit(connection)
        except NoTransaction:
            return
        async with connection.cursor(row_factory=tuple_row) as cursor:
            await cursor.execute(TRANSACTION_ID)
            [(transaction_id,)] = await cursor.fetchall()
        self._calls.append(_Call(task, transaction_id, connection, Watch(connection).parameters()))

    def discarded(self) -> Iterator[str]:
        """Yield the task of each call whose transaction can no longer commit."""
        for call in self._calls:
            status = None
            password = call.parameters.pop("password")
            with (
                suppress(psycopg.Error),  # the test may have dropped its database already
                connections.connect(make_conninfo(**call.parameters), "consumer eager", password=password) as server,
            ):
                status = transaction_status(server, call.transaction_id)
            is_abandoned = status == "in progress" and call.connection.closed  # the server has yet to notice
            if status == "aborted" or is_abandoned:
                yield call.task
