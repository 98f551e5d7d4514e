"""The PostgreSQL transactions of one fetch, on one connection.

One event's COMMIT shares a round trip with the next event's BEGIN and ledger insert. A commit that is not durable is
lost, together with its ledger row, if PostgreSQL crashes before the next flush. `barrier` forces that flush.
"""

from __future__ import annotations

import select
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

import psycopg
import sqlalchemy
from psycopg.pq import PollingStatus, TransactionStatus
from psycopg.pq.abc import PGcancelConn, PGresult

from consumer.handlers import Registered
from consumer.ledger import Connection, InsertResult, Ledger
from consumer.ledger.processed import Insert
from consumer.ledger.session import is_changed, limit_statements, set_local
from consumer.ledger.statements import execute
from consumer.processing.bookkeeping import LockWait
from consumer.processing.calls.invocation import Invocation
from consumer.processing.containment import timeouts
from consumer.processing.errors import DATABASE_ERRORS, unavailable
from consumer.processing.pipeline import Pipeline, Statement
from consumer.processing.planning import Unit
from consumer.processing.session.django_orm import Aliases, AliasFinder
from consumer.processing.session.engine_settings import EngineSettings, read_engine_settings
from outbox.errors import DatabaseUnavailable, SettingsError
from outbox.postgres import watchdog
from outbox.postgres.connections import shut_down

_BEGIN_READ_COMMITTED = Statement(b"BEGIN ISOLATION LEVEL READ COMMITTED")
_COMMIT = Statement(b"COMMIT")
_ASYNCHRONOUS = Statement(b"SET LOCAL synchronous_commit = off")
#: Keys in Connection.info, which lasts as long as the driver connection.
_PIPELINE, _USED = "consumer.pipeline", "consumer.used"
#: Time allowed for a cancel request to reach PostgreSQL.
_CANCEL_SECONDS = 2.0


class Transactions:
    """Begins and ends one transaction at a time. It takes a connection when it needs one, and keeps it until `close`.

    Args:
        application: Returns the current engine of ``session_factory``, whose settings handlers get.
        runs_handlers: If false, Django's databases are not examined.

    Attributes:
        raw: The psycopg connection of the latest transaction.
        always_needs_barrier: Even a fetch whose commits were all durable must end with a barrier.
        is_reused: A handler ran on the connection before this transaction, and may have left session settings.
    """

    raw: Connection
    always_needs_barrier = False

    def __init__(
        self,
        engine: sqlalchemy.Engine,
        ledger: Ledger,
        lock_wait: LockWait,
        application: Callable[[], sqlalchemy.Engine | None] = lambda: None,
        *,
        runs_handlers: bool = True,
    ) -> None:
        self._application, self._runs_handlers = application, runs_handlers
        self._settings = EngineSettings()
        self._engine, self._ledger, self._lock_wait = engine, ledger, lock_wait
        self._connection: sqlalchemy.Connection | None = None
        self._alias_finder = AliasFinder()
        self._django: Aliases | None = None
        # The unit whose transaction the last commit began, and the result of its ledger insert.
        self._begun: tuple[Unit, PGresult | psycopg.Error] | None = None
        self._is_limited = False  # the transaction's opening included `statement_limit`
        self._aborted = self.is_reused = False

    @property
    def is_connected(self) -> bool:
        return self._connection is not None and not self.raw.closed

    @property
    def is_chained(self) -> bool:
        """Whether the last commit began the next transaction, and that is still open."""
        return self._begun is not None and self.is_connected

    def begin(self, unit: Unit) -> InsertResult | None:
        """Begin a unit's transaction. If the unit has a `first_statement`, also execute it and return its result."""
        if self._begun and self._begun[0] is not unit:
            self.rollback()
        self.is_reused = _USED in self._connect().info
        begun, self._begun, self._is_limited = self._begun, None, False
        if begun and self.raw.pgconn.transaction_status != TransactionStatus.IDLE:
            reply = begun[1]
        elif opening := self._opening(unit):
            results, error = self._pipeline.execute(opening)
            reply = error or results[1]
        elif not any(item.is_runnable or item.on_dead for item in unit):  # only handlers need their own isolation level
            _, error = self._pipeline.execute([_BEGIN_READ_COMMITTED])
            if error:
                raise error
            return None
        else:
            return None  # psycopg sends BEGIN before the first statement
        if isinstance(reply, psycopg.Error):
            raise reply
        self._is_limited = True
        return InsertResult(reply.get_value(0, 0)) if reply.ntuples else InsertResult.DUPLICATE

    def invocation(self, handler: Registered) -> Invocation:
        """Prepare a handler call in the open transaction."""
        connection = self._connection
        assert connection is not None
        connection.info[_USED] = True
        if self._settings.local:
            set_local(self.raw, **self._settings.local)
        if self._settings.local or not self._is_limited:
            for limit in statement_limit(handler):
                execute(self.raw, limit)
        connection.begin()
        return Invocation(handler, connection, self.raw, self._django, may_return=True)

    def repeat(self, run_next: Callable[[], bool], _has_work: Callable[[], bool]) -> None:
        """Run one unit. See `JoinedTransactions.repeat`."""
        run_next()

    def commit(
        self, last: Statement | None, journal: Sequence[Insert], *, durable: bool, following: Unit | None
    ) -> None:
        """Execute `last` and `journal`, commit, and begin the transaction of `following`, all in one round trip.

        Raises:
            psycopg.Error: This transaction failed, or the connection was lost and it may have committed. An error in
                the following transaction is raised by its `begin`.
        """
        assert self._connection is not None
        closing = [self._encode(*statement) for statement in journal]
        closing += [statement for statement in (last, None if durable else _ASYNCHRONOUS, _COMMIT) if statement]
        opening = self._opening(following) if following and self._is_unmodified(self._connection) else []
        results, error = self._pipeline.execute(closing + opening)
        if error and len(results) < len(closing):
            raise error
        if following and opening and not self.raw.closed:
            self._begun = following, error or results[len(closing) + 1]

    @contextmanager
    def after_transaction(self) -> Iterator[None]:
        """A context for the hooks that follow a transaction. They may load objects, but a write would be lost."""
        raw, read_only = self.raw, self.raw.read_only
        if self.is_connected:
            raw.read_only = True
        try:
            yield
        finally:
            self.rollback()
            if self.is_connected:
                raw.read_only = read_only

    def rollback(self) -> None:
        """Roll back any open transaction. If that fails, close the connection, which has the same effect."""
        self._begun = None
        if self._connection is None:
            return
        try:
            if self.raw.pgconn.transaction_status != TransactionStatus.IDLE:
                self.raw.rollback()
                self._pipeline.deallocate()
            self._connection.rollback()
        except DATABASE_ERRORS:
            self.disconnect()

    def barrier(self, ids: Sequence[uuid.UUID]) -> dict[uuid.UUID, str]:
        """Make every commit so far durable, and return the outcome of each event that is in the ledger.

        The rows are checked because the server may have crashed or failed over since their commits. Behind a pooler,
        that does not even close the connection.
        """
        self.rollback()
        self.is_reused = _USED in self._connect().info
        check = self._encode(*self._ledger.processed.barrier(ids, self._lock_wait.seconds))
        results, error = self._pipeline.execute([_BEGIN_READ_COMMITTED, check, _COMMIT])
        if error:
            raise error
        rows = results[1]
        return {
            ids[int(rows.get_value(n, 0) or 0)]: (rows.get_value(n, 1) or b"").decode() for n in range(rows.ntuples)
        }

    def has_session_settings(self) -> bool:
        """Whether a handler has changed the connection's role or settings beyond its own transaction."""
        try:
            return is_changed(self.raw)
        except psycopg.Error:
            return True
        finally:
            self.rollback()

    def check_same_server(self) -> None:
        """Do nothing: commits and the barrier use the same engine."""

    def check_writable(self) -> None:
        """Raise DatabaseUnavailable unless the ledger accepts writes."""
        self._connect()
        try:
            self._ledger.processed.insert(self.raw, ())
        except psycopg.Error as error:
            self.disconnect()
            raise unavailable(error) from error
        self.rollback()

    def close(self) -> None:
        """Roll back and return the connection to the pool."""
        self.rollback()
        if self._connection is not None:
            connection, self._connection = self._connection, None
            connection.close()

    def disconnect(self) -> None:
        """Discard the connection."""
        connection, self._connection, self._begun = self._connection, None, None
        if connection is not None and not connection.closed:
            connection.invalidate()
            connection.close()

    def abort(self) -> None:
        """From another thread: make PostgreSQL roll back the open transaction, and refuse to begin another."""
        self._aborted = True
        if self._connection is None:
            return
        with suppress(psycopg.Error, OSError):
            pgconn = self.raw.pgconn
            request = pgconn.cancel_conn() if psycopg.capabilities.has_cancel_safe() else None
            legacy = None if request else pgconn.get_cancel()  # libpq before 17
            # Shut down first, so that the cancelled statement is not recorded as the event's failure.
            shut_down(pgconn.socket)
            if request:
                _cancel(request)
            elif legacy:
                legacy.cancel()

    def _connect(self) -> sqlalchemy.Connection:
        if self._connection is not None and (self.raw.closed or not self._is_unmodified(self._connection)):
            self.close()
        if self._connection is None:
            self._connection = self._check_out()
        if self._aborted:  # after the assignment, so that `abort` either sees the connection or is seen here
            raise DatabaseUnavailable("this process is exiting and cannot begin a transaction")
        return self._connection

    def _check_out(self) -> sqlalchemy.Connection:
        self.is_reused = False
        application = self._application()
        connection = connect(self._engine)
        raw = self.raw = driver_connection(connection)
        try:
            self._django = self._alias_finder.find(raw) if self._runs_handlers else None
            if application not in (self._settings.engine, self._engine):
                self._settings = read_engine_settings(application, raw)
            self._settings.configure(raw)
        except Exception as error:
            connection.invalidate()
            connection.close()
            raise unavailable(error) from error
        self._pipeline: Pipeline = connection.info.setdefault(_PIPELINE, Pipeline(raw, watchdog.watch(raw)))
        self._options = connection.get_execution_options()
        level = f" ISOLATION LEVEL {raw.isolation_level.name.replace('_', ' ')}" if raw.isolation_level else ""
        self._begin = Statement(f"BEGIN{level}{' READ ONLY' if raw.read_only else ''}".encode())
        return connection

    def _is_unmodified(self, connection: sqlalchemy.Connection) -> bool:
        """Whether the connection is open and has its original execution options, which the next event would inherit."""
        return not connection.closed and connection.get_execution_options() is self._options

    def _opening(self, unit: Unit) -> list[Statement]:
        insert = first_statement(self._ledger, unit, self._lock_wait.seconds)
        limit = [Statement(text.encode()) for text in statement_limit(unit[0].handler)]
        try:
            return [self._begin, self._encode(*insert), *limit] if insert else []
        except UnicodeEncodeError:  # psycopg reports it in the event's own transaction
            return []

    def _encode(self, text: str, values: Sequence[str]) -> Statement:
        encoding = "ascii" if text.isascii() and "".join(values).isascii() else self.raw.info.encoding  # a slow lookup
        return Statement(text.encode(encoding), [value.encode(encoding) for value in values])


def first_statement(ledger: Ledger, unit: Unit, lock_seconds: float) -> Insert | None:
    """Return the one statement that prepares a single event for its handler. Other units need `Bookkeeper`."""
    item, key = unit[0], unit[0].ordering_key
    if len(unit) > 1 or item.event is None or not item.is_runnable:
        return None
    if row := item.leased_retry:
        if key is None or item.entity:
            return None
        return ledger.processed.insert_from_backlog(item.event.id, key, row, lock_seconds)
    if key:
        return ledger.processed.insert_keyed(item.event.id, key, lock_seconds)
    return ledger.processed.insert_one(item.event.id, item.entity, item.version, lock_seconds)


def statement_limit(handler: Registered | None) -> list[str]:
    """Return the statement that backs up the handler's time-out on the server, if it has one."""
    seconds = handler and handler.timeout_seconds
    return [limit_statements(timeouts.statement_seconds(seconds))] if seconds else []


def connect(engine: sqlalchemy.Engine) -> sqlalchemy.Connection:
    """Check out a connection.

    Raises:
        DatabaseUnavailable: PostgreSQL cannot be reached.
        SettingsError: See `driver_connection`.
    """
    try:
        connection = engine.connect()
    except DATABASE_ERRORS as error:
        raise unavailable(error) from error
    try:
        watchdog.watch(driver_connection(connection))  # the engine may be the application's
    except SettingsError:
        connection.close()
        raise
    return connection


def driver_connection(connection: sqlalchemy.Connection) -> Connection:
    """Return the psycopg connection under SQLAlchemy's.

    Raises:
        SettingsError: The engine uses another driver, or autocommit.
    """
    raw = connection.connection.driver_connection
    if not isinstance(raw, psycopg.Connection):
        raise SettingsError("the consumer's engine must use psycopg 3 (postgresql+psycopg://)")
    if raw.autocommit:
        raise SettingsError(
            "the consumer's engine is in AUTOCOMMIT mode: an event's ledger row and its effect would not be one "
            "transaction, and a crash between them would lose the event; remove isolation_level"
        )
    return raw


def _cancel(request: PGcancelConn) -> None:
    """Send a cancel request with a deadline. The blocking call would stop every thread while the server hangs."""
    events = {PollingStatus.READING: select.POLLIN, PollingStatus.WRITING: select.POLLOUT}
    deadline = time.monotonic() + _CANCEL_SECONDS
    request.start()
    while (wanted := events.get(PollingStatus(request.poll()))) and (left := deadline - time.monotonic()) > 0:
        poll = select.poll()
        poll.register(request.socket, wanted)
        poll.poll(left * 1000)
    request.finish()
