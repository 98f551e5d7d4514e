"""What the server has reported about a handler's statement, as each driver stores it. Nothing takes a round trip."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import sqlalchemy
from psycopg.pq import ExecStatus, TransactionStatus

from consumer.processing.lending.drivers import Asyncpg, AsyncPsycopg, AsyncSqlite, Driver, Psycopg, Sqlite

_IDLE = TransactionStatus.IDLE


class Replies:
    """The replies of one kind of driver. This class itself serves SQLite, which reports nothing.

    Attributes:
        accepts_scripts: A cursor can execute several statements in one string.
    """

    accepts_scripts = False

    def is_idle(self, driver: Driver) -> bool:
        """Whether the connection is outside a transaction."""
        return False

    def has_backslash_escapes(self, driver: Driver) -> bool:
        """Whether ``standard_conforming_strings`` is off."""
        return False

    def tags(self, driver: Driver, cursor: Any, query: Any) -> Sequence[str | None]:
        """Return the command tags that the driver has kept of the query that `cursor` has just executed."""
        return ()

    def results(self, driver: Driver, cursor: Any | None) -> list[Any]:
        """Return a cursor's results for `set_results`. None stands for a statement that the server has not seen."""
        return []

    def set_results(self, cursor: Any, results: list[Any]) -> None:
        """Give a cursor the results of all parts of a script, if its driver keeps more than the last."""


class _Psycopg2(Replies):
    """It keeps only the last result of a script."""

    accepts_scripts = True

    def is_idle(self, driver: Driver) -> bool:
        return bool(driver.native.get_transaction_status() == _IDLE)

    def has_backslash_escapes(self, driver: Driver) -> bool:
        return bool(driver.native.info.parameter_status("standard_conforming_strings") == "off")

    def tags(self, driver: Driver, cursor: Any, query: Any) -> Sequence[str | None]:
        return (cursor.statusmessage,)


class _Psycopg(_Psycopg2):
    """Before psycopg 3.3, no public method returns to an earlier result, and none combines results."""

    def is_idle(self, driver: Driver) -> bool:
        return bool(driver.native.pgconn.transaction_status == _IDLE)

    def tags(self, driver: Driver, cursor: Any, query: Any) -> Sequence[str | None]:
        if len(cursor._results) == 1:
            return (cursor.statusmessage,)
        return [(result.command_status or b"").decode() for result in cursor._results]

    def results(self, driver: Driver, cursor: Any | None) -> list[Any]:
        if cursor is None:
            return [driver.native.pgconn.make_empty_result(ExecStatus.COMMAND_OK)]
        return list(cursor._results)

    def set_results(self, cursor: Any, results: list[Any]) -> None:
        if cursor._results:  # otherwise it has executed nothing, and has no loaders
            cursor._results[:] = results
            cursor._select_current_result(0)


class _AsyncPsycopg(_Psycopg):
    """SQLAlchemy's adapter wraps the cursor, and buffers the rows of its first result."""

    def tags(self, driver: Driver, cursor: Any, query: Any) -> Sequence[str | None]:
        return super().tags(driver, cursor._cursor, query)

    def results(self, driver: Driver, cursor: Any | None) -> list[Any]:
        return super().results(driver, cursor and cursor._cursor)

    def set_results(self, cursor: Any, results: list[Any]) -> None:
        super().set_results(cursor._cursor, results)
        cursor._rows.clear()
        if cursor.description is not None:
            cursor._rows.extend(sqlalchemy.util.await_only(cursor._cursor.fetchall()))


class _Asyncpg(Replies):
    """SQLAlchemy's adapter discards the tag, which remains only in its cache of prepared statements, if it has one."""

    def is_idle(self, driver: Driver) -> bool:
        return not driver.native.is_in_transaction()

    def has_backslash_escapes(self, driver: Driver) -> bool:
        return getattr(driver.native.get_settings(), "standard_conforming_strings", None) == "off"

    def tags(self, driver: Driver, cursor: Any, query: Any) -> Sequence[str | None]:
        if cursor.rowcount >= 0:  # the tag had a row count, so it was not transaction control
            return ()
        cache = driver.connection._prepared_statement_cache
        entry = cache and cache.get(query)
        return (entry[0].get_statusmsg(),) if entry else ()


REPLIES: dict[type[Driver], Replies] = {
    Driver: _Psycopg2(),
    Psycopg: _Psycopg(),
    AsyncPsycopg: _AsyncPsycopg(),
    Asyncpg: _Asyncpg(),
    Sqlite: Replies(),
    AsyncSqlite: Replies(),
}
