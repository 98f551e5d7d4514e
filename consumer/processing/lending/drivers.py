"""The consumer's own statements on a connection of the application, whatever its driver."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, closing, suppress
from functools import cached_property
from typing import Any, TypeVar

import psycopg
import sqlalchemy
from psycopg import generators
from psycopg.abc import PQGen
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.pq.abc import PGresult
from psycopg.rows import tuple_row
from psycopg.waiting import Wait

from consumer.ledger.bound_values import as_parameters, as_settings
from consumer.ledger.statements import uncached
from consumer.processing.containment import timeouts
from consumer.processing.lending.greenlets import TaskLock, in_greenlet
from consumer.processing.lending.watches import AsyncpgWatch, Psycopg2Watch, Unwatched
from consumer.processing.sql import pipeline
from outbox.postgres.connections import shut_down
from outbox.postgres.watchdog import Watch

_T = TypeVar("_T")
Row = tuple[Any, ...]

#: Time allowed for the server to accept a connection before a cancel request.
_CANCEL_SECONDS = 2.0
#: A longer statement carries rows as literals. A statement cache would keep 100 of them, in the client and the server.
_MAX_CACHED_CHARACTERS = 8192
_IN_TRANSACTION = (TransactionStatus.INTRANS, TransactionStatus.INERROR)

timeouts.never_interrupt(pipeline.__file__)


class Driver:
    """A checked-out DB-API connection that is not in autocommit mode. This class itself serves psycopg2.

    Its methods raise the driver's errors.

    Args:
        release: Returns the connection to the application, or discards it if the argument is true.

    Attributes:
        is_reused: The connection was used before, so an error on it does not prove an outage.
        uses_libpq: It implements `bind`, `send_with` and `send_for_results`.
        is_in_test: A test's transaction was already open.
        lock: Held for each operation of the application, because its tasks and threads share the connection.
        watch, handler_watch: The contexts of the consumer's statements and of the handler's.
    """

    is_async = False
    is_reused = False
    is_in_test = False
    is_postgresql = True
    uses_libpq = False
    watch_class: type[Watch] = Psycopg2Watch

    def __init__(self, connection: Any, release: Callable[[bool], None]) -> None:
        self.connection = connection
        self._release = release
        self.native: Any = getattr(connection, "driver_connection", connection)  # under SQLAlchemy's async adapter
        self.lock: AbstractContextManager[object] = TaskLock() if self.is_async else threading.RLock()
        self.watch = self.watch_class(self.native)
        self.handler_watch = self.watch_class(self.native, has_deadline=False)

    def call(self, work: Callable[..., _T], *arguments: Any) -> _T:
        """Call a function that uses the connection."""
        return in_greenlet(work, *arguments) if self.is_async else work(*arguments)

    def watched(self, work: Callable[..., _T], *arguments: Any) -> _T:
        """Call a function that executes the consumer's statements. With an async driver, use it inside `call`."""
        with self.watch:
            return work(*arguments)

    def sleep(self, seconds: float) -> None:
        """Wait without blocking an async driver's event loop, which the other tasks and the commit need."""
        if self.is_async:
            sqlalchemy.util.await_only(asyncio.sleep(seconds))
        else:
            time.sleep(seconds)

    def begin(self) -> None:
        """Begin a transaction, unless the driver does so at the first statement."""

    def send(self, *statements: str) -> int:
        """Execute statements in one round trip. If the last one is a SELECT, return its row count."""
        with closing(self.connection.cursor()) as cursor:
            cursor.execute("; ".join(statements))
            return int(cursor.rowcount)

    def query(self, text: str) -> list[Row]:
        """Execute one statement."""
        with closing(self.connection.cursor()) as cursor:
            cursor.execute(text)
            return list(map(tuple, cursor.fetchall())) if cursor.description else []

    def query_bound(self, marked: str) -> list[Row]:
        """Execute one statement that has `bound` values, in an open transaction. It is not cached."""
        storing, statement = as_settings(marked)
        self.send(storing)
        return self.query(statement)

    def bind(self, query: str, parameters: Any) -> pipeline.Statement | None:
        """Encode a statement of the application for `send_with`. Return None if only a cursor can execute it."""
        raise NotImplementedError

    def send_with(self, before: Sequence[str], bound: pipeline.Statement, after: Sequence[str]) -> pipeline.Replies:
        """Execute `bound` between other statements, in one round trip and in an open transaction."""
        raise NotImplementedError

    def send_for_results(self, *statements: str) -> list[PGresult]:
        """Like `send` in an open transaction, but return the result of each statement."""
        raise NotImplementedError

    def commit(self, *closing: str) -> None:
        """Execute the `closing` statements, and commit unless one of them fails."""
        if closing:
            self.send(*closing)
        self.connection.commit()

    def forget_prepared(self) -> None:
        """Note that the driver may have dropped the statements that `send_with` has prepared."""

    def rollback(self) -> None:
        self.connection.rollback()

    def release(self, discard: bool) -> None:
        self.call(self._release, discard)

    @property
    def is_closed(self) -> bool:
        return bool(self.native.closed)

    @property
    def is_in_transaction(self) -> bool:
        """Whether a transaction is open, even an aborted one."""
        return self.native.info.transaction_status in _IN_TRANSACTION

    def is_aborted_by(self, error: BaseException) -> bool:
        """Whether the server may have aborted the transaction, as opposed to the driver refusing a statement."""
        return bool(self.native.info.transaction_status != TransactionStatus.INTRANS)

    def cancel_statement(self) -> None:
        """From another thread: cancel the running statement. Async drivers do so when their task is cancelled."""
        if self.is_postgresql and not self.is_async:
            with suppress(Exception):  # losing the connection also ends the statement
                self._cancel()

    def _cancel(self) -> None:
        if self.native.info.transaction_status == TransactionStatus.ACTIVE:
            # psycopg2 holds the GIL until the server answers, so a hung server would stop every thread.
            try:
                self.watch.connect_again(_CANCEL_SECONDS).close()
            except psycopg.errors.ConnectionTimeout:
                return
            except psycopg.Error:
                pass  # a refusal is an answer
            self.native.cancel()

    def abort(self) -> None:
        """From another thread: make PostgreSQL roll back the transaction."""
        self.cancel_statement()
        with suppress(Exception):  # it may be closed already
            shut_down(self.watch.fileno())


class _Psycopg3(Driver):
    """What the synchronous and the asynchronous connections of psycopg 3 have in common."""

    uses_libpq = True
    watch_class = Watch
    pipeline_class = pipeline.BorrowedPipeline

    @cached_property
    def _pipeline(self) -> pipeline.BorrowedPipeline:
        return self.pipeline_class(self.native, self.handler_watch)

    def bind(self, query: str, parameters: Any) -> pipeline.Statement | None:
        # A subclass may bind parameters differently, or trace statements.
        if self.native.cursor_factory not in (psycopg.Cursor, psycopg.AsyncCursor):
            return None
        try:
            return pipeline.bind(self.native, query, parameters)
        except psycopg.Error:  # the cursor raises it again, where the application's library expects it
            return None

    def send_with(self, before: Sequence[str], bound: pipeline.Statement, after: Sequence[str]) -> pipeline.Replies:
        encode = self._pipeline.encode_texts
        return self._pipeline.execute([*encode(before), bound, *encode(after)])

    @property
    def is_in_transaction(self) -> bool:
        return self.native.pgconn.transaction_status in _IN_TRANSACTION

    def forget_prepared(self) -> None:
        self._pipeline.forget_prepared()

    def rollback(self) -> None:
        self.forget_prepared()
        super().rollback()


class Psycopg(_Psycopg3):
    """psycopg 3. The application's cursor class and row factory are bypassed."""

    def send(self, *statements: str) -> int:
        if self.native.pgconn.transaction_status == TransactionStatus.IDLE and not self.native.autocommit:
            statements = pipeline.begin_statement(self.native), *statements
        return self.send_for_results(*statements)[-1].ntuples

    def send_for_results(self, *statements: str) -> list[PGresult]:
        # A cursor is slower, and discards the connection's prepared statements when it sees a rollback.
        return self._pipeline.execute_script("; ".join(statements))

    def commit(self, *closing: str) -> None:
        self.send(*closing, "COMMIT")

    def query(self, text: str) -> list[Row]:
        with uncached(self.native):
            cursor = psycopg.Cursor(self.native, row_factory=tuple_row).execute(text)
        return cursor.fetchall() if cursor.rownumber is not None else []

    def query_bound(self, marked: str) -> list[Row]:
        with uncached(self.native):
            cursor = psycopg.RawCursor(self.native, row_factory=tuple_row).execute(*as_parameters(marked))
        return cursor.fetchall() if cursor.rownumber is not None else []

    def _cancel(self) -> None:
        timeouts.cancel_statement(self.native)


class _AsyncPipeline(pipeline.BorrowedPipeline):
    """Waits on the event loop, from a greenlet."""

    _raw: Any

    def _close(self) -> None:
        sqlalchemy.util.await_only(self._raw.close())

    def _wait(self, *, has_unsent: bool) -> None:
        sqlalchemy.util.await_only(self._raw.wait(_wait_once(Wait.RW if has_unsent else Wait.R)))


def _wait_once(events: Wait) -> PQGen[None]:
    yield events


class AsyncPsycopg(_Psycopg3):
    """psycopg 3 under SQLAlchemy's async adapter."""

    is_async = True
    pipeline_class = _AsyncPipeline

    def send(self, *statements: str) -> int:
        if self.is_in_transaction:
            return self.send_for_results(*statements)[-1].ntuples
        return _last_row_count(sqlalchemy.util.await_only(self.native.execute("; ".join(statements), prepare=False)))

    def send_for_results(self, *statements: str) -> list[PGresult]:
        return sqlalchemy.util.await_only(self._send("; ".join(statements)))

    def query(self, text: str) -> list[Row]:
        if len(text) <= _MAX_CACHED_CHARACTERS:
            return super().query(text)
        return sqlalchemy.util.await_only(self._query_uncached(text))

    def query_bound(self, marked: str) -> list[Row]:
        return sqlalchemy.util.await_only(self._query_uncached(*as_parameters(marked)))

    async def _query_uncached(self, text: str, values: list[str] | None = None) -> list[Row]:
        with uncached(self.native):
            cursor = await psycopg.AsyncRawCursor(self.native, row_factory=tuple_row).execute(text, values)
        return await cursor.fetchall() if cursor.description else []

    async def _send(self, script: str) -> list[PGresult]:
        """Avoid a cursor, for the same reasons as `Psycopg.send_for_results`."""
        native = self.native
        async with native.lock:
            [encoded] = self._pipeline.encode_texts([script])
            native.pgconn.send_query(encoded)
            results: list[PGresult] = await native.wait(generators.execute(native.pgconn))
        for result in results:
            if result.status == ExecStatus.FATAL_ERROR:
                raise psycopg.errors.error_from_result(result, encoding=native.info.encoding)
        return results


class Asyncpg(Driver):
    """asyncpg under SQLAlchemy's async adapter, which begins the transaction at the first `query`."""

    is_async = True
    watch_class = AsyncpgWatch

    def send(self, *statements: str) -> int:
        try:
            status = sqlalchemy.util.await_only(self.native.execute("; ".join(statements)))
        except Exception as error:
            self.connection._handle_exception(error)  # raises the DB-API error that SQLAlchemy expects
        return int(status.removeprefix("SELECT ")) if status.startswith("SELECT ") else 0

    def query(self, text: str) -> list[Row]:
        if len(text) <= _MAX_CACHED_CHARACTERS or not self.is_in_transaction:
            return super().query(text)
        return self._query_uncached(text, [])

    def query_bound(self, marked: str) -> list[Row]:
        return self._query_uncached(*as_parameters(marked))

    def _query_uncached(self, text: str, values: list[str]) -> list[Row]:
        try:
            statement = sqlalchemy.util.await_only(self.native.prepare(text, name=""))
            rows = sqlalchemy.util.await_only(statement.fetch(*values))
        except Exception as error:
            self.connection._handle_exception(error)
        return list(map(tuple, rows))

    def begin(self) -> None:
        self.query("SELECT")

    @property
    def is_closed(self) -> bool:
        return bool(self.native.is_closed())

    @property
    def is_in_transaction(self) -> bool:
        return not self.is_closed and self.native.is_in_transaction()

    def is_aborted_by(self, error: BaseException) -> bool:
        from_server = getattr(error.__cause__ or error, "severity", None) is not None
        return from_server or not isinstance(error, Exception) or self.is_closed


class Sqlite(Driver):
    """SQLite, in a `Rehearsal`."""

    is_postgresql = False
    watch_class = Unwatched

    def begin(self) -> None:
        if not self.native.in_transaction:  # otherwise releasing a savepoint would commit
            self.send("BEGIN")

    def send(self, *statements: str) -> int:
        for statement in statements:
            super().send(statement)
        return 0

    @property
    def is_closed(self) -> bool:
        return False

    def is_aborted_by(self, error: BaseException) -> bool:
        return False


class AsyncSqlite(Sqlite):
    is_async = True


#: By SQLAlchemy's name for the driver, and whether it is async.
DRIVERS: dict[tuple[str, bool], type[Driver]] = {
    ("psycopg2", False): Driver,
    ("psycopg", False): Psycopg,
    ("psycopg", True): AsyncPsycopg,
    ("asyncpg", True): Asyncpg,
    ("pysqlite", False): Sqlite,
    ("aiosqlite", True): AsyncSqlite,
}


def _last_row_count(cursor: Any) -> int:
    while cursor.nextset():
        pass
    return int(cursor.rowcount)
