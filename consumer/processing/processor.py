"""Run a consumer's handlers on deliveries."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from typing import Final

import psycopg
import sqlalchemy

from consumer.handlers import Consumer
from consumer.ledger import Connection, DeadLetter, Ledger
from consumer.ledger.catalog import CatalogCache
from consumer.ledger.session import current_schema
from consumer.processing.barrier import Barrier
from consumer.processing.bookkeeping import Bookkeeper, LockWait
from consumer.processing.calls.direct_jobs import DirectCaller
from consumer.processing.calls.wrapper import Contained, check_thread
from consumer.processing.containment.child_processes import exit_after, exit_now
from consumer.processing.decoding import decode
from consumer.processing.django_support.journal import JournaledConsumer
from consumer.processing.durability import Durability
from consumer.processing.failures.errors import unavailable
from consumer.processing.failures.login import LoginCheck
from consumer.processing.failures.other_handlers import OtherHandlers
from consumer.processing.failures.policy import ProcessDied, ProcessingLimits
from consumer.processing.failures.reporting import Reporter
from consumer.processing.failures.unreadable import find_readers
from consumer.processing.gateway import Gateway
from consumer.processing.lending.adapters.sqlalchemy_listeners import install_listeners
from consumer.processing.lending.database import Database
from consumer.processing.lending.databases import Databases
from consumer.processing.lending.join_check import JoinCheck
from consumer.processing.lending.startup import check_database, check_django
from consumer.processing.lending.transactions import WorkerTransactions
from consumer.processing.outcomes import LOCKED, Cause, Item, Outcome
from consumer.processing.recovery import Recovery
from consumer.processing.runner import Callbacks, Steps, UnitRunner
from consumer.processing.transactions import Transactions
from outbox.envelope.context import hide_from_finalizers
from outbox.errors import DatabaseUnavailable, HandlerTimeout
from outbox.retry import is_database_unavailable
from outbox.transport import Delivery
from outbox.transport.workers import WorkerRegistry

#: Exit code when a handler cannot be interrupted (EX_SOFTWARE in sysexits.h).
OVERDUE: Final = 70
#: Time allowed for recording that failure before the process exits.
_EXIT_SECONDS = 10.0


class Processor:
    """Runs one consumer's handlers. Every method that queries PostgreSQL may raise DatabaseUnavailable.

    Args:
        engine: A SQLAlchemy engine for the consumer's database, using psycopg.
        schema: The ledger's schema.
        lock_wait_seconds: The longest wait for a lock on a ledger row; see `LockWait`.
        starting: See `Callbacks`.
        durable_commits: See `Durability`.
        on_overdue: Called instead of exiting the process when a handler cannot be interrupted. The processor has been
            aborted by then.
        url: The URL of `engine`, whose source has the current password.
        delays_barrier: Asked before each run; see `Durability`.
        workers: Lists the workers that may take an event which this one cannot read, or has no handler for.
        on_other_schema: Called at startup with the current schema of the consumer's ``database``, if it is not that of
            `engine`.

    Attributes:
        handler_seconds: Time that the last `run` spent on handlers that take one event, with their transactions.
        call_seconds: The same without the transactions, and without calls that failed.
    """

    def __init__(
        self,
        consumer: Consumer,
        engine: sqlalchemy.Engine,
        schema: str = "public",
        lock_wait_seconds: float = 2.0,
        limits: ProcessingLimits | None = None,
        starting: Callable[[Sequence[Item]], None] = lambda _: None,
        *,
        durable_commits: bool | None = None,
        on_overdue: Callable[[], None] | None = None,
        url: str = "",
        delays_barrier: Callable[[], bool] = lambda: False,
        workers: WorkerRegistry | None = None,
        on_other_schema: Callable[[str | None], None] = lambda _: None,
    ) -> None:
        install_listeners(consumer)
        hide_from_finalizers()
        self._workers = workers
        self._other_handlers = workers and OtherHandlers(consumer, workers)
        self._on_other_schema = on_other_schema
        self._delays_barrier = delays_barrier
        self._url = url
        self._on_overdue = on_overdue
        self._consumer = consumer
        self._engine = engine
        self._starting = starting
        self._durable = durable_commits
        self._limits = limits or ProcessingLimits()
        self._lock_wait = LockWait(lock_wait_seconds)
        self._ledger = Ledger(consumer.name, schema)
        self.gateway = Gateway(engine, self._ledger)
        self._databases = Databases(consumer, engine)
        self._catalog = CatalogCache()
        self._is_checked = False
        self.login = LoginCheck(self._log_in, engine)
        self._transactions = self._new_transactions()
        self.direct = DirectCaller(consumer, self._exit_overdue, self._request, self._admit)
        self.reporter = Reporter(consumer, self._limits)
        self.barrier = Barrier(self.gateway.execute_barrier, self._lock_wait, self.reporter)
        bookkeeper = Bookkeeper(consumer, self._ledger, self._limits, self._lock_wait)
        recovery = Recovery(consumer, self._lock_wait, self.reporter)
        self._steps = Steps(consumer, bookkeeper, self.barrier, recovery, self.reporter)
        # Items of a run that an outage interrupted, by id(delivery). They carry job results and unrecorded failures.
        self._interrupted: dict[int, Item] = {}
        self._running: UnitRunner | None = None
        self.handler_seconds = 0.0
        self.call_seconds = 0.0

    def run(
        self,
        deliveries: Sequence[Delivery],
        stopping: Callable[[], bool] = lambda: False,
        progress: Callable[[], None] = lambda: None,
    ) -> list[Item]:
        """Process deliveries from Redis or from one lease, and return their items, except any that were detached.

        The outcomes are durable when this returns.

        Args:
            stopping, progress: See `Callbacks`.

        Raises:
            DatabaseUnavailable: Run the same deliveries again later.
            SettingsError: The engine or this thread cannot be used.
        """
        check_thread(self._consumer)
        items = self._resume(deliveries) if self._interrupted else self.decode(deliveries)
        try:
            self.run_items(items, stopping, progress)
        except DatabaseUnavailable:
            self._interrupted = {id(item.delivery): item for item in items}
            raise
        return items

    def _resume(self, deliveries: Sequence[Delivery]) -> list[Item]:
        """Like `decode`, but reuse the items of the run that an outage interrupted."""
        interrupted = self._interrupted
        decoded = iter(self.decode([each for each in deliveries if id(each) not in interrupted]))
        self._interrupted = {}
        return [interrupted.get(id(each)) or next(decoded) for each in deliveries]

    def decode(self, deliveries: Sequence[Delivery]) -> list[Item]:
        items = [decode(delivery, self._consumer, self._limits) for delivery in deliveries]
        if self._workers:
            find_readers(items, self._consumer, self._workers)
        if self._other_handlers:
            self._other_handlers.mark(items)
        if items and isinstance(self._consumer, JournaledConsumer):
            self._consumer.load(items)
        return items

    def run_items(
        self,
        items: list[Item],
        stopping: Callable[[], bool] = lambda: False,
        progress: Callable[[], None] = lambda: None,
    ) -> None:
        """Like `run`. Detached items are removed from the list. After DatabaseUnavailable, pass the list again."""
        callbacks = Callbacks(
            stopping=stopping,
            progress=progress,
            starting=self._starting,
            overdue=self._exit_overdue,
            call_directly=self._call_directly,
            admit=self._admit,
            announce=self._announce,
            keep_notices=self._keep_notices,
            is_outage=self.login.explains,
        )
        runner = self._runner(items, self._transactions, callbacks)
        self._running = runner
        try:
            runner.run_units()
        except DatabaseUnavailable:
            for item in items:
                if item.event is None:  # it has no ledger row, so the barrier cannot check its outcome
                    item.outcome = None
            raise
        finally:
            self._running = None
        self.handler_seconds = runner.single_seconds
        self.call_seconds = runner.call_seconds
        self._announce(items)
        if locked := [item for item in items if item.outcome is LOCKED]:
            self.reporter.locked(locked)
        else:
            self._lock_wait.lengthen()

    def _announce(self, items: Sequence[Item]) -> None:
        for item in items:
            if item.entry:
                try:
                    with Contained():
                        item.entry.announce(item)
                except Exception as error:
                    self.reporter.hook_failed(item, error)

    @property
    def is_splitting(self) -> bool:
        """Whether the current run continues with a part of a failed batch."""
        return self._running is not None and self._running.is_splitting

    def detach(self, seconds: float) -> list[Item] | None:
        """From another thread: see `UnitRunner.detach`."""
        runner = self._running
        return runner.detach(seconds) if runner else None

    def confirm(self, items: list[Item]) -> None:
        """Make the outcomes of detached items durable, or remove those that were lost. Also record failures."""
        self.run_items(items, stopping=lambda: True)

    def _call_directly(self, item: Item) -> None:
        self.skip_duplicates([item])
        if item.needs_direct_call:
            self.direct.call(item, self._starting)

    def _admit(self, item: Item) -> bool:
        assert item.event is not None
        item.ledger_outcome = self.gateway.query(self._ledger.admission.refuse, item.event)
        return item.ledger_outcome is None

    def _keep_notices(self, notices: Sequence[DeadLetter]) -> None:
        self.gateway.query(self._ledger.dead_letters.insert_notices, notices)

    def skip_duplicates(self, items: Sequence[Item]) -> None:
        """Before jobs are called without a transaction; see `Barrier.skip_finished_jobs`."""
        if items:
            with closing(self._transactions):
                self.barrier.skip_finished_jobs(self._transactions, items)

    def for_another_thread(self, starting: Callable[[Sequence[Item]], None]) -> Processor:
        """Return a processor that uses its own connection, and shares the log limits of this one."""
        other = copy.copy(self)
        other._starting = starting
        other._transactions = self._new_transactions()
        return other

    def check_database(self) -> None:
        """Read and check the handlers' database, once. Call it after the lifespan has started.

        Raises:
            DatabaseUnavailable: See `LoginCheck.check`, which is repeated on each call.
            SettingsError: See `consumer.processing.lending.startup` and `JoinCheck`.
        """
        self.login.check()
        if self._is_checked:
            return
        if self._consumer.database is not None:
            self._databases.application()  # jobs without a transaction need it too
        with closing(self._transactions):
            self._check_connections()
            for database in self._databases.in_use():
                self._transactions.select(database)
                JoinCheck(self._consumer, database, self._transactions).run()
        self._is_checked = True

    def _check_connections(self) -> None:
        transactions = self._transactions
        with self.gateway.autocommit() as raw:
            check_django(self._consumer, raw)
            if self._databases.is_own:
                return
            transactions.connect()
            check_database(self._consumer, transactions.raw, raw, self._ledger.schema)
            application_schema = current_schema(transactions.raw)
            if application_schema != current_schema(raw):
                self._on_other_schema(application_schema)

    def refresh_catalog(self) -> float | None:
        """Read the system catalogs between events, so that no handler waits for that. It is a periodic task.

        After a failure, the next event reads the catalogs itself, on its handler's connection.
        """
        try:
            self.gateway.query(self._catalog.refresh)
        except DatabaseUnavailable as error:
            if isinstance(error.__cause__, psycopg.errors.InsufficientPrivilege):
                return math.inf  # the server logs each denial
        return None

    @contextmanager
    def transaction(self) -> Iterator[Connection]:
        """Yield a connection on which handlers would run, in a READ COMMITTED transaction that commits durably.

        Raises:
            DatabaseUnavailable: There is no connection, or it was lost. The transaction may have committed.
            psycopg.Error: A statement failed, and the transaction was rolled back.
        """
        transactions = self._transactions
        with closing(transactions):
            try:
                transactions.begin_without_unit()
                yield transactions.raw
                transactions.commit((), durable=True, following=None)
            except psycopg.Error as error:
                if transactions.is_connected and not is_database_unavailable(error):
                    raise
                transactions.disconnect()
                raise unavailable(error) from error

    def close(self) -> None:
        """Close the idle connections that were opened for the handlers."""
        self._databases.close()

    def _log_in(self) -> None:
        if self._consumer.database is not None:
            self._databases.application().log_in()

    def _request(self) -> AbstractContextManager[object]:
        if self._consumer.database is None:
            return nullcontext()
        return self._databases.application().request()

    def _new_transactions(self) -> WorkerTransactions:
        return self._transactions_on(self._databases.of, owns_connection=self._databases.is_own)

    def _transactions_on(
        self, database_of: Callable[[Item | None], Database], *, owns_connection: bool
    ) -> WorkerTransactions:
        arguments = (self._engine, self._ledger, self._lock_wait, self._catalog, self._url)
        return WorkerTransactions(database_of, *arguments, owns_connection=owns_connection)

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
        [item] = self.decode([delivery])
        item.fail(ProcessDied("process died while handling this event"), Cause.PROCESS)
        self._runner([item], self._transactions, Callbacks()).run_units()
        self._announce([item])
        return item

    def abort(self) -> None:
        """From another thread, before the process exits: roll back the open transaction and begin no other."""
        self._transactions.abort()

    def _runner(self, items: list[Item], transactions: Transactions, callbacks: Callbacks) -> UnitRunner:
        durability = Durability(
            durable=self._durable,
            has_jobs=self._consumer.has_queues,
            owns_connection=transactions.owns_connection,
            is_delayed=self._delays_barrier(),
        )
        return UnitRunner(items, self._steps, transactions, durability, callbacks)

    def _exit_overdue(self, items: Sequence[Item]) -> None:
        """Record the failure of a handler that cannot be interrupted, and exit. Runs in a watchdog thread."""
        if self._on_overdue is None:
            exit_after(_EXIT_SECONDS, OVERDUE)  # the handler may hold the logging lock
        try:
            self.reporter.overdue(items[0], None if self._on_overdue else OVERDUE)
            self.abort()  # releases the ledger row
            if len(items) == 1:  # in a batch the cause is unknown; delivery counts isolate it later
                timeout = HandlerTimeout("the handler could not be interrupted, and its worker was stopped")
                item = Item(items[0].delivery, items[0].event, items[0].handler, items[0].ordering_key)
                item.entry = items[0].entry
                item.error_scope = items[0].error_scope
                item.fail(timeout, Cause.EVENT)
                # The handler may block the event loop, or hold the application's last connection.
                transactions = self._transactions_on(lambda _: self._databases.own(), owns_connection=True)
                self._runner([item], transactions, Callbacks()).run_units()
                if item.outcome is LOCKED:
                    self.reporter.failure_not_written(item)
        except Exception as error:
            self.reporter.failure_not_written(items[0], error)
        finally:
            if self._on_overdue is None:
                exit_now(OVERDUE)
            self._on_overdue()
