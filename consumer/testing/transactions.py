"""The transactions of a rehearsal, which cover the test's database and the ledger in memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from functools import partial
from typing import Any

import sqlalchemy
from sqlalchemy.orm import Session, scoped_session

from consumer.handlers import Consumer, Registered
from consumer.handlers.validation import is_database
from consumer.ledger.catalog import ASSIGN_TRANSACTION_IDS, COUNT_TRANSACTION_IDS, Catalog, read_catalog
from consumer.ledger.statements import ApplicationConnection
from consumer.processing.lending.connection import LentConnection
from consumer.processing.lending.database import Database, active_scope
from consumer.processing.lending.drivers import Driver
from consumer.processing.lending.invocation import HandlerInvocation
from consumer.processing.lending.loan import Loan
from consumer.processing.lending.savepoints import FIRST_SAVEPOINT, Work
from consumer.processing.lending.startup import check_handlers, open_database
from consumer.processing.planning import Unit
from consumer.processing.transactions import Invocation, Transactions
from consumer.testing.copies import copy_invocation, require_postgresql
from consumer.testing.direct import DirectInvocation, with_stand_in
from consumer.testing.ledger import MemoryLedger
from consumer.testing.recording import event_from_row
from consumer.testing.sessions import SessionDatabase, SessionInvocation
from outbox.envelope import Event
from outbox.errors import SettingsError
from outbox.postgres.drivers import interceptors


class RehearsalTransactions(Transactions):
    """Inside a test's transaction, each of these is a savepoint. See `Rehearsal` for `session`."""

    is_connected = True
    is_chained = True
    owns_connection = True

    def __init__(self, consumer: Consumer, session: Callable[[], Any] | None, ledger: MemoryLedger) -> None:
        self._consumer = consumer
        self._factory = session or (lambda: None)
        self._target = None  # the ``database``, or its replacement
        if consumer.database is not None and (session is None or is_database(session)):
            self._target = session or consumer.database
        self._ledger = ledger
        self.raw: Any = None  # the ledger in memory needs no connection
        self.committed_events: list[Event] = []
        # The open transaction.
        self._snapshot: dict[str, Any] | None = None  # the ledger at its beginning
        self._driver: Driver | None = None
        self._loan: Loan | None = None
        self._recorded: list[tuple[Event, Work | None]] = []
        self._call_context = ExitStack()

    def begin(self, unit: Unit) -> None:
        self.rollback()
        self._snapshot = self._ledger.snapshot()

    def invocation(self, handler: Registered) -> Invocation:
        if self._target is not None:
            database = open_database(self._target)  # tests configure it again for each case
            check_handlers(self._consumer, database)
            if handler.transactional:
                return self._in_transaction(handler, database, HandlerInvocation)
            self._call_context.enter_context(database.request())
        if not handler.transactional:
            return DirectInvocation(handler)
        given = self._new_session()
        if isinstance(given, Session):
            database = self._call_context.enter_context(closing(SessionDatabase(given)))
            return self._in_transaction(handler, database, SessionInvocation)
        if handler.copy:
            require_postgresql(handler.copy, is_postgresql=False)
        return DirectInvocation(with_stand_in(handler, given))

    def _new_session(self) -> object:
        given = self._factory()
        if isinstance(given, scoped_session):
            return given()
        if type(given).__name__.startswith("Async"):
            raise SettingsError(
                "session: must create a Session, not an AsyncSession; async handlers still receive an AsyncSession. "
                'Pass a synchronous factory for the test database, such as sessionmaker(create_engine("sqlite:///t.db"))'
            )
        return given

    def _in_transaction(self, handler: Registered, database: Database, kind: type[HandlerInvocation]) -> Invocation:
        driver = database.check_out()
        self._driver = driver
        self._call_context.callback(lambda: driver.release(driver.is_closed))
        driver.call(driver.begin)
        self._loan = driver.call(_lend, driver)
        if handler.copy:
            require_postgresql(handler.copy, is_postgresql=driver.is_postgresql)
            return copy_invocation(handler.copy, self._ledger.versions, partial(driver.call, driver.query))
        interceptors.append(self)
        self._call_context.callback(interceptors.remove, self)
        return kind(handler, database, self._loan)

    def commit(self, *_: object, **__: object) -> None:
        if (driver := self._driver) and self._loan:
            driver.call(driver.send, *self._loan.savepoints.closing, "RELEASE SAVEPOINT rehearsal")
            if not driver.is_in_test:
                driver.call(driver.commit)
        kept = [event for event, work in self._recorded if not (work and (work.is_undone or work.root.is_open))]
        self._release()
        self._snapshot = None
        self.committed_events += kept

    def rollback(self) -> None:
        if self._snapshot is not None:
            self._ledger.restore(self._snapshot)
            self._snapshot = None
        try:
            if (driver := self._driver) and driver.is_in_test:
                driver.call(driver.send, "ROLLBACK TO SAVEPOINT rehearsal", "RELEASE SAVEPOINT rehearsal")
            elif driver and not driver.is_closed:
                driver.call(driver.rollback)
        finally:
            self._release()

    close = rollback
    disconnect = rollback

    def after_transaction(self) -> AbstractContextManager[None]:
        return nullcontext()

    def _release(self) -> None:
        self._driver = None
        self._recorded = []
        self._call_context.close()

    # --- `outbox.postgres.drivers.Interceptor` ---

    def record(self, session: object, connection: Any, events: object, rows: Sequence[tuple[Any, ...]]) -> bool:
        if (scope := active_scope()) is None or scope.loan is not self._loan:
            return False
        view = connection.connection.dbapi_connection if isinstance(connection, sqlalchemy.Connection) else connection
        work = view.begin_work() if isinstance(view, LentConnection) else None
        self._recorded += [(event_from_row(row), work) for row in rows]
        return True

    def claim(self, session: object, connection: object, key: object, tenant: int) -> None:
        return None


def _lend(driver: Driver) -> Loan:
    driver.send("SAVEPOINT rehearsal", FIRST_SAVEPOINT)
    if not driver.is_postgresql:
        return Loan(driver, Catalog(), depth=0)
    driver.send(*ASSIGN_TRANSACTION_IDS, "ROLLBACK TO " + FIRST_SAVEPOINT)
    [(depth,)] = driver.query(COUNT_TRANSACTION_IDS)  # a test may have savepoints of its own
    connection: Any = ApplicationConnection(driver.query)
    return Loan(driver, read_catalog(connection), depth=depth)
