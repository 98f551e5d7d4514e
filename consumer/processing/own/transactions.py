"""The PostgreSQL transactions of one fetch, on the consumer's own connection.

One event's COMMIT shares a round trip with the next event's BEGIN and ledger insert. `commit` sends both and keeps the
reply to that insert, and `begin` uses the reply instead of sending the insert again.
"""

from __future__ import annotations

import select
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

import psycopg
import sqlalchemy
from psycopg.pq import PollingStatus, TransactionStatus
from psycopg.pq.abc import PGcancelConn, PGresult

from consumer.handlers import Registered
from consumer.ledger import InsertResult, Ledger
from consumer.ledger.processed import Insert
from consumer.ledger.session import set_local
from consumer.ledger.statements import execute
from consumer.processing.bookkeeping import LockWait
from consumer.processing.failures.errors import DATABASE_ERRORS, unavailable
from consumer.processing.gateway import connect, driver_connection, pipeline_of
from consumer.processing.own.django_orm import Aliases, AliasFinder
from consumer.processing.own.engine_settings import EngineSettings, read_engine_settings
from consumer.processing.own.invocation import OwnInvocation
from consumer.processing.planning import Unit, has_handler
from consumer.processing.sql.pipeline import BEGIN_READ_COMMITTED, COMMIT, Statement, begin_statement
from consumer.processing.transactions import CopyInvocation, Invocation, Transactions, first_statement, statement_limit
from outbox import clock
from outbox.postgres import watchdog
from outbox.postgres.connections import shut_down
from outbox.postgres.isolation import READ_COMMITTED

_ASYNCHRONOUS_COMMIT = Statement(b"SET LOCAL synchronous_commit = off")
#: The position of the ledger insert among the statements of `_opening`, after BEGIN.
_LEDGER_INSERT = 1
#: A key in Connection.info, which lasts as long as the driver connection.
_USED = "consumer.used"
#: Time allowed for a cancel request to reach PostgreSQL.
_CANCEL_SECONDS = 2.0


class OwnTransactions(Transactions):
    """Transactions on a psycopg connection of `engine`.

    Args:
        application: Returns the current engine of ``session_factory``, whose settings handlers get.
    """

    owns_connection = True

    def __init__(
        self,
        engine: sqlalchemy.Engine,
        ledger: Ledger,
        lock_wait: LockWait,
        application: Callable[[], sqlalchemy.Engine | None] = lambda: None,
    ) -> None:
        self._application = application
        self._settings = EngineSettings()
        self._engine = engine
        self._ledger = ledger
        self._lock_wait = lock_wait
        self._connection: sqlalchemy.Connection | None = None
        self._is_lost = False  # the last connection was discarded
        self._invocation: OwnInvocation | None = None
        self._alias_finder = AliasFinder()
        self._django: Aliases | None = None
        # The unit whose transaction the last commit began, and the reply to its ledger insert. Both or neither are set.
        self._chained_unit: Unit | None = None
        self._chained_reply: PGresult | psycopg.Error | None = None
        self._has_statement_limit = False  # the transaction's opening included `statement_limit`

    @property
    def is_connected(self) -> bool:
        if self._connection is None:
            return not self._is_lost
        return not self.raw.closed

    @property
    def is_chained(self) -> bool:
        return self._chained_unit is not None and self.is_connected

    def begin(self, unit: Unit) -> InsertResult | None:
        if self._chained_unit is not None and self._chained_unit is not unit:
            self.rollback()
        self._connect()
        chained_reply = self._chained_reply
        self._chained_unit = None
        self._chained_reply = None
        self._has_statement_limit = False
        if chained_reply is not None and self.raw.pgconn.transaction_status != TransactionStatus.IDLE:
            reply = chained_reply
        elif opening := self._opening(unit):
            results, error = self._pipeline.execute(opening)
            reply = error or results[_LEDGER_INSERT]
        elif not has_handler(unit):  # only handlers need their own isolation level
            _, error = self._pipeline.execute([BEGIN_READ_COMMITTED])
            if error:
                raise error
            return None
        else:
            return None  # psycopg sends BEGIN before the first statement
        if isinstance(reply, psycopg.Error):
            raise reply
        self._has_statement_limit = True
        if not reply.ntuples:
            return InsertResult.DUPLICATE
        return InsertResult(int(reply.get_value(0, 0) or b""))

    def begin_without_unit(self) -> None:
        self._connect()
        execute(self.raw, READ_COMMITTED)
        self._apply_settings()

    def _apply_settings(self) -> None:
        if self._settings.local:
            set_local(self.raw, **self._settings.local)

    def invocation(self, handler: Registered) -> Invocation:
        connection = self._connection
        assert connection is not None
        self._info[_USED] = True
        self._apply_settings()
        if handler.copy:
            from consumer.copies.changes import apply_changes  # most consumers keep no copy

            return CopyInvocation(partial(apply_changes, handler.copy, self._ledger, self.raw))
        if self._settings.local or not self._has_statement_limit:
            for limit in statement_limit(handler):
                execute(self.raw, limit)
        connection.begin()
        self._invocation = OwnInvocation(handler, connection, self.raw, self._django, may_return=True)
        return self._invocation

    def commit(self, journal: Sequence[Insert], *, durable: bool, following: Unit | None) -> None:
        assert self._connection is not None
        returned_statement = self._invocation and self._invocation.returned
        self._invocation = None

        closing = [self._pipeline.encode(*statement) for statement in journal]
        if returned_statement:
            closing.append(returned_statement)
        if not durable:
            closing.append(_ASYNCHRONOUS_COMMIT)
        closing.append(COMMIT)

        opening: list[Statement] = []
        if following and self._is_unmodified(self._connection):
            opening = self._opening(following)

        self._watch.has_deadline = returned_statement is None  # the application's statement may take any time
        results, error = self._pipeline.execute(closing + opening)
        self._watch.has_deadline = True

        # The results stop at the first error. An error after COMMIT belongs to `following`, whose `begin` raises it.
        is_committed = len(results) >= len(closing)
        if error and not is_committed:
            raise error
        if following and opening and not self.raw.closed:
            opening_results = results[len(closing) :]
            self._chained_reply = error or opening_results[_LEDGER_INSERT]
            self._chained_unit = following

    @contextmanager
    def after_transaction(self) -> Iterator[None]:
        """Make the connection read-only for the hooks. They may load objects, but a write would be rolled back."""
        if self._connection is None:
            yield
            return
        raw = self.raw
        read_only = raw.read_only
        if self.is_connected:
            raw.read_only = True
        self._watch.has_deadline = False
        try:
            yield
        finally:
            self._watch.has_deadline = True
            self.rollback()
            if self.is_connected:
                raw.read_only = read_only

    def rollback(self) -> None:
        self._invocation = None
        self._chained_unit = None
        self._chained_reply = None
        if self._connection is None:
            return
        try:
            if self.raw.pgconn.transaction_status != TransactionStatus.IDLE:
                self.raw.rollback()
                self._pipeline.deallocate()
            self._connection.rollback()
        except DATABASE_ERRORS:
            self.disconnect()

    def yield_to_barrier(self) -> None:
        self.close()
        self._is_lost = False  # the barrier checks what was committed before the loss
        self._refuse_if_aborted()

    def check_writable(self) -> None:
        self._connect()
        try:
            self._ledger.processed.insert(self.raw, ())
        except psycopg.Error as error:
            self.disconnect()
            raise unavailable(error) from error
        self.rollback()

    def close(self) -> None:
        self.rollback()
        if self._connection is not None:
            connection = self._connection
            self._connection = None
            connection.close()

    def disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        self._is_lost = True
        self._invocation = None
        self._chained_unit = None
        self._chained_reply = None
        if connection is not None and not connection.closed:
            connection.invalidate()
            connection.close()

    def abort(self) -> None:
        super().abort()
        if self._connection is None:
            return
        with suppress(psycopg.Error, OSError):
            pgconn = self.raw.pgconn
            request = None
            legacy = None
            if psycopg.capabilities.has_cancel_safe():
                request = pgconn.cancel_conn()
            else:  # libpq before 17
                legacy = pgconn.get_cancel()
            # Shut down first, so that the cancelled statement is not recorded as the event's failure.
            shut_down(pgconn.socket)
            if request:
                _cancel(request)
            elif legacy:
                legacy.cancel()

    def _connect(self) -> None:
        if self._connection is not None and (self.raw.closed or not self._is_unmodified(self._connection)):
            self.close()
        if self._connection is None:
            self._connection = self._check_out()
        self._refuse_if_aborted()
        self.is_reused = _USED in self._info

    def _check_out(self) -> sqlalchemy.Connection:
        self.is_reused = False
        application = self._application()
        connection = connect(self._engine)
        raw = driver_connection(connection)
        self.raw = raw
        try:
            self._django = self._alias_finder.find(raw)
            if application not in (self._settings.engine, self._engine):
                self._settings = read_engine_settings(application, raw)
            self._settings.configure(raw)
        except Exception as error:
            connection.invalidate()
            connection.close()
            raise unavailable(error) from error
        self._is_lost = False
        self._info = connection.info
        self._watch: watchdog.Watch = watchdog.watch(raw)
        self._pipeline = pipeline_of(connection)
        self._options = connection.get_execution_options()
        self._begin = Statement(begin_statement(raw).encode())
        return connection

    def _is_unmodified(self, connection: sqlalchemy.Connection) -> bool:
        """Whether the connection is open and has its original execution options, which the next event would inherit."""
        return not connection.closed and connection.get_execution_options() is self._options

    def _opening(self, unit: Unit) -> list[Statement]:
        """Return BEGIN, the ledger insert and any statement limit, or nothing if the unit needs `Bookkeeper`."""
        insert = first_statement(self._ledger, unit, self._lock_wait.seconds)
        limit = [Statement(text.encode()) for text in statement_limit(unit[0].handler)]
        if not insert:
            return []
        try:
            return [self._begin, self._pipeline.encode(*insert), *limit]
        except UnicodeEncodeError:  # psycopg reports it in the event's own transaction
            return []


def _cancel(request: PGcancelConn) -> None:
    """Send a cancel request with a deadline. The blocking call would stop every thread while the server hangs."""
    events = {PollingStatus.READING: select.POLLIN, PollingStatus.WRITING: select.POLLOUT}
    deadline = clock.monotonic() + _CANCEL_SECONDS
    request.start()
    while wanted := events.get(PollingStatus(request.poll())):
        remaining_seconds = deadline - clock.monotonic()
        if remaining_seconds <= 0:
            break
        poll = select.poll()
        poll.register(request.socket, wanted)
        poll.poll(remaining_seconds * 1000)
    request.finish()
