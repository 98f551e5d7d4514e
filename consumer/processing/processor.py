"""The worker's interface to the consumer's database."""

from __future__ import annotations

import copy
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from typing import Concatenate, Final, ParamSpec, TypeVar

import sqlalchemy

from consumer.handlers import Consumer
from consumer.ledger import Connection, LeasedRetry, Ledger
from consumer.ledger.gap_reports import summarize_gap
from consumer.ledger.inspection import summarize_failures
from consumer.processing.bookkeeping import Bookkeeper, LockWait
from consumer.processing.child_processes import exit_after, exit_now
from consumer.processing.direct_jobs import DirectCaller, skip_duplicates
from consumer.processing.errors import DATABASE_ERRORS, unavailable
from consumer.processing.invocation import check_thread
from consumer.processing.joined.database import Database
from consumer.processing.joined.startup import check_database, check_handlers, open_database
from consumer.processing.joined.transactions import JoinedTransactions
from consumer.processing.outcomes import HELD, Cause, Failure, Item, Outcome, ProcessDied, ProcessingLimits, decode
from consumer.processing.reporting import Reporter
from consumer.processing.runner import Callbacks, Runner
from consumer.processing.transactions import Transactions, connect, driver_connection
from outbox.errors import DatabaseUnavailable, HandlerTimeout
from outbox.transport import Delivery
from outbox.transport.reports import FailureSummary, GapSummary

_P = ParamSpec("_P")
_T = TypeVar("_T")

#: Exit code when a handler cannot be interrupted (EX_SOFTWARE in sysexits.h).
OVERDUE: Final = 70
#: Time allowed for recording that failure before the process exits.
_EXIT_SECONDS = 10.0
#: Parked events made due at a time once their type has a handler.
_WAKE_LIMIT = 1000


class Processor:
    """Runs one consumer's handlers. Every method that queries PostgreSQL may raise DatabaseUnavailable.

    Args:
        engine: A SQLAlchemy engine for the consumer's database, using psycopg.
        schema: The ledger's schema.
        patience_seconds: The longest wait for a lock on a ledger row; see `LockWait`.
        starting: See `Callbacks`.
        durable_commits: Every commit waits for the disk. The default is True for jobs and False for events.
        on_overdue: Called instead of exiting the process when a handler cannot be interrupted. The processor has been
            aborted by then.

    Attributes:
        handler_seconds: Time that the last `run` spent on handlers that take one event, with their transactions.
    """

    def __init__(
        self,
        consumer: Consumer,
        engine: sqlalchemy.Engine,
        schema: str = "public",
        patience_seconds: float = 2.0,
        limits: ProcessingLimits | None = None,
        starting: Callable[[Sequence[Item]], None] = lambda _: None,
        *,
        durable_commits: bool | None = None,
        on_overdue: Callable[[], None] | None = None,
    ) -> None:
        self._on_overdue = on_overdue
        self._consumer, self._engine, self._starting = consumer, engine, starting
        self._durable = consumer.has_queues if durable_commits is None else durable_commits
        self._limits, self._lock_wait = limits or ProcessingLimits(), LockWait(patience_seconds)
        self._ledger = Ledger(consumer.name, schema)
        self._bookkeeper = Bookkeeper(consumer, self._ledger, self._limits, self._lock_wait)
        self._database: Database | None = None
        self._is_checked = consumer.database is None
        self._transactions = self._new_transactions()
        self.direct = DirectCaller(consumer, self._exit_overdue, self._request)
        self.reporter = Reporter(consumer, self._limits)
        # Items of a run that an outage interrupted, by id(delivery). They carry job results and unrecorded failures.
        self._interrupted: dict[int, Item] = {}
        self.handler_seconds = 0.0

    def run(
        self,
        deliveries: Sequence[Delivery],
        stopping: Callable[[], bool] = lambda: False,
        progress: Callable[[], None] = lambda: None,
    ) -> list[Item]:
        """Process deliveries from Redis or from one `due` call. The outcomes are durable when this returns.

        Args:
            stopping, progress: See `Callbacks`.

        Raises:
            DatabaseUnavailable: Run the same deliveries again later.
            SettingsError: The engine or this thread cannot be used.
        """
        check_thread(self._consumer)
        resumed, self._interrupted = self._interrupted, {}
        items = [resumed.get(id(each)) or self.decode(each) for each in deliveries]
        try:
            if any(item.needs_direct_call for item in items):
                self._run_one_by_one(items, stopping, progress)
            else:
                self.run_items(items, stopping, progress)
        except DatabaseUnavailable:
            self._interrupted = {id(item.delivery): item for item in items}
            raise
        return items

    def decode(self, delivery: Delivery) -> Item:
        return decode(delivery, self._consumer, self._limits)

    def run_items(
        self,
        items: Sequence[Item],
        stopping: Callable[[], bool] = lambda: False,
        progress: Callable[[], None] = lambda: None,
    ) -> None:
        """Like `run`, for items that need no direct call. After DatabaseUnavailable, pass the same items again."""
        runner = self._runner(self._transactions, Callbacks(stopping, progress, self._starting, self._exit_overdue))
        try:
            runner.run(items)
        except DatabaseUnavailable:
            for item in items:
                if item.event is None:  # it has no ledger row, so the barrier cannot check its outcome
                    item.outcome = None
            raise
        self.handler_seconds = runner.single_seconds
        if held := [item for item in items if item.outcome is HELD]:
            self.reporter.held(held)
        else:
            self._lock_wait.lengthen()

    def _run_one_by_one(
        self, items: Sequence[Item], stopping: Callable[[], bool], progress: Callable[[], None]
    ) -> None:
        """Record each job before the next starts, so that a crash repeats at most one call."""
        started = time.monotonic()
        for item in items:
            if item.needs_direct_call and not stopping():
                self.skip_duplicates([item])
                if item.needs_direct_call:
                    self.direct.call(item, self._starting)
            if not item.needs_direct_call:
                self.run_items([item], (lambda: False) if item.was_called else stopping, progress)
        self.handler_seconds = time.monotonic() - started

    def skip_duplicates(self, items: Sequence[Item]) -> None:
        """See `consumer.processing.direct_jobs.skip_duplicates`."""
        if items:
            skip_duplicates(items, self._transactions)

    def for_another_thread(self, starting: Callable[[Sequence[Item]], None]) -> Processor:
        """Return a processor that uses its own connection, and shares the log limits of this one."""
        other = copy.copy(self)
        other._starting, other._transactions = starting, self._new_transactions()
        return other

    def check_database(self) -> None:
        """Read and check the consumer's ``database``, once. Call it after the lifespan has started.

        Raises:
            SettingsError: See `consumer.processing.joined.startup`.
        """
        if self._is_checked:
            return
        self._open_database()
        if isinstance(transactions := self._transactions, JoinedTransactions):
            with closing(transactions), self.autocommit() as raw:
                transactions.connect()
                check_database(self._consumer.name, transactions.raw, raw, self._ledger.schema)
        self._is_checked = True

    def close(self) -> None:
        """Close the idle connections that were opened for the consumer's ``database``."""
        if self._database:
            self._database.close()

    def _open_database(self) -> Database:
        if self._database is None:
            database = open_database(self._consumer.database)
            check_handlers(self._consumer, database)
            self._database = database
        return self._database

    def _request(self) -> AbstractContextManager[object]:
        return nullcontext() if self._consumer.database is None else self._open_database().request()

    def _new_transactions(self) -> Transactions | JoinedTransactions:
        if self._consumer.database is not None and self._consumer.transactional_functions:
            return JoinedTransactions(self._open_database, self._engine, self._ledger, self._lock_wait)
        return Transactions(self._engine, self._ledger, self._lock_wait, lambda: self._consumer.session_config.engine)

    def process(
        self,
        deliveries: Sequence[Delivery],
        stopping: Callable[[], bool] = lambda: False,
        progress: Callable[[], None] = lambda: None,
    ) -> list[Outcome | None]:
        """Like `run`, but return only the outcomes."""
        return [item.outcome for item in self.run(deliveries, stopping, progress)]

    def record_crash(self, delivery: Delivery) -> Item:
        """Record that a process died while handling this delivery."""
        item = self.decode(delivery)
        item.failure = Failure(ProcessDied("process died while handling this event"), Cause.PROCESS)
        self._runner(self._transactions, Callbacks()).run([item])
        return item

    def abort(self) -> None:
        """From another thread, before the process exits: roll back the open transaction and begin no other."""
        self._transactions.abort()

    def due(
        self, seconds: float, limit: int, suspects: bool = True, token: uuid.UUID | None = None
    ) -> tuple[list[LeasedRetry], float | None]:
        """Lease events that are due for a retry; see `Ledger.retries.lease`."""
        with self.autocommit() as raw:
            return self._ledger.retries.lease(raw, seconds, limit, suspects, token)

    def leased(self, token: uuid.UUID) -> list[LeasedRetry]:
        """Return the unfinished events of a lease."""
        with self.autocommit() as raw:
            return self._ledger.retries.leased_by(raw, token)

    def release(self, waiting: Sequence[LeasedRetry]) -> None:
        """Release leased events that were not started."""
        with self.autocommit() as raw:
            self._ledger.retries.release(raw, waiting)

    def renew(self, leased: Sequence[LeasedRetry], seconds: float) -> None:
        """Extend the leases of events that this worker still holds."""
        with self.autocommit() as raw:
            self._ledger.retries.renew(raw, leased, seconds)

    def wake(self) -> None:
        """Make parked events due if their type now has a handler."""
        with self.autocommit() as raw:
            types = None if self._consumer.has_catch_all else self._consumer.types
            self._ledger.retries.wake_types(raw, types, _WAKE_LIMIT)

    def count_failures(self, seconds: float, max_dead: int, max_retries: int) -> tuple[int, int]:
        """Count the dead letters of the last `seconds` and the scheduled retries, each up to its limit."""
        with self.autocommit() as raw:
            return self._ledger.dead_letters.count_recent(raw, seconds, max_dead), self._ledger.retries.count(
                raw, max_retries
            )

    def summarize_failures(self) -> list[FailureSummary]:
        """Summarize the waiting events and dead letters."""
        with self.autocommit() as raw:
            return summarize_failures(raw, self._ledger.schema, self._ledger.consumer)

    def summarize_gaps(self) -> list[GapSummary]:
        """Summarize the gaps that an operator should know about."""
        with self.autocommit() as raw:
            return [summary for gap in self._ledger.gaps.all(raw) if (summary := summarize_gap(gap))]

    def query(self, work: Callable[Concatenate[Connection, _P], _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Call an idempotent ledger function in autocommit mode.

        It is repeated once on a new connection, because a handler's session settings may be why it failed.
        """
        connected = False
        try:
            with self.autocommit() as raw:
                connected = True
                return work(raw, *args, **kwargs)
        except DatabaseUnavailable:
            if not connected:
                raise
        with self.autocommit() as raw:
            return work(raw, *args, **kwargs)

    def _runner(self, transactions: Transactions | JoinedTransactions, callbacks: Callbacks) -> Runner:
        return Runner(self._consumer, transactions, self._bookkeeper, self.reporter, callbacks, durable=self._durable)

    @contextmanager
    def autocommit(self) -> Iterator[Connection]:
        """Yield the worker's connection in autocommit mode. Database errors raise `DatabaseUnavailable`."""
        with connect(self._engine) as connection:
            try:
                raw = driver_connection(connection)
                connection.execution_options(isolation_level="AUTOCOMMIT")
                yield raw
            except DATABASE_ERRORS as error:
                connection.invalidate()  # a handler's session settings may be the cause
                raise unavailable(error) from error

    def _exit_overdue(self, items: Sequence[Item]) -> None:
        """Record the failure of a handler that cannot be interrupted, and exit. Runs in the time-out thread."""
        if self._on_overdue is None:
            exit_after(_EXIT_SECONDS, OVERDUE)  # the handler may hold the logging lock
        try:
            self.reporter.overdue(items[0], None if self._on_overdue else OVERDUE)
            self.abort()  # releases the ledger row
            if len(items) == 1:  # in a batch the cause is unknown; delivery counts isolate it later
                timeout = HandlerTimeout("the handler could not be interrupted, and its worker was stopped")
                item = Item(items[0].delivery, items[0].event, items[0].handler, failure=Failure(timeout, Cause.EVENT))
                self._runner(Transactions(self._engine, self._ledger, self._lock_wait), Callbacks()).run([item])
                if item.outcome is HELD:
                    self.reporter.failure_not_written(item)
        except Exception as error:
            self.reporter.failure_not_written(items[0], error)
        finally:
            if self._on_overdue is None:
                exit_now(OVERDUE)
            self._on_overdue()
