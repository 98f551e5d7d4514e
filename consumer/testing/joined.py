"""Run each handler in a transaction of the application's database, for consumers with ``database``."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import sqlalchemy

from consumer.handlers import Consumer, Registered
from consumer.ledger.catalog import ASSIGN_TRANSACTION_IDS, COUNT_TRANSACTION_IDS, Catalog, read_catalog
from consumer.ledger.statements import ApplicationConnection
from consumer.processing.joined.connection import LentConnection
from consumer.processing.joined.database import active_scope
from consumer.processing.joined.drivers import Driver
from consumer.processing.joined.invocation import JoinedInvocation
from consumer.processing.joined.loan import Loan
from consumer.processing.joined.savepoints import FIRST_SAVEPOINT, Work
from consumer.processing.joined.startup import check_handlers, open_database
from consumer.processing.planning import Unit
from consumer.processing.transactions import Invocation
from consumer.testing.copies import copy_invocation
from consumer.testing.ledger import MemoryLedger
from consumer.testing.recording import event_from_row
from consumer.testing.transactions import SessionTransactions
from outbox.envelope import Event
from outbox.postgres.drivers import interceptors


def _lend(driver: Driver) -> Loan:
    driver.send("SAVEPOINT rehearsal", FIRST_SAVEPOINT)
    if not driver.is_postgresql:
        return Loan(driver, Catalog(), depth=0)
    driver.send(*ASSIGN_TRANSACTION_IDS, "ROLLBACK TO " + FIRST_SAVEPOINT)
    [(depth,)] = driver.query(COUNT_TRANSACTION_IDS)  # a test may have savepoints of its own
    connection: Any = ApplicationConnection(driver.query)
    return Loan(driver, read_catalog(connection), depth=depth)


class DatabaseTransactions(SessionTransactions):
    """Replaces `JoinedTransactions`. Inside a test's transaction, each of its own is a savepoint."""

    def __init__(self, consumer: Consumer, target: object, ledger: MemoryLedger) -> None:
        super().__init__(lambda: None, ledger)
        self._consumer, self._target = consumer, target
        self._driver: Driver | None = None
        self._loan: Loan | None = None
        self._recorded: list[tuple[Event, Work | None]] = []
        self._call_context = ExitStack()

    def begin(self, unit: Unit) -> None:
        self._database = open_database(self._target)  # tests configure it again for each case
        check_handlers(self._consumer, self._database)
        super().begin(unit)

    def invocation(self, handler: Registered) -> Invocation:
        if not handler.transactional:
            self._call_context.enter_context(self._database.request())
            return super().invocation(handler)
        driver = self._driver = self._database.check_out()
        driver.call(driver.begin)
        self._loan, self._recorded = driver.call(_lend, driver), []
        if handler.copy:
            query = partial(driver.call, driver.query)
            return copy_invocation(handler.copy, self._ledger.versions, query, is_postgresql=driver.is_postgresql)
        interceptors.append(self)
        self._call_context.callback(interceptors.remove, self)
        return JoinedInvocation(handler, self._database, self._loan)

    def commit(self, *_: object, **__: object) -> None:
        if (driver := self._driver) and self._loan:
            driver.call(driver.send, *self._loan.savepoints.closing, "RELEASE SAVEPOINT rehearsal")
            if not driver.is_in_test:
                driver.call(driver.commit)
            kept = (event for event, work in self._recorded if not (work and (work.is_undone or work.root.is_open)))
            self.recorded.extend(kept)
        self._release()
        super().commit()

    def rollback(self) -> None:
        try:
            if (driver := self._driver) and driver.is_in_test:
                driver.call(driver.send, "ROLLBACK TO SAVEPOINT rehearsal", "RELEASE SAVEPOINT rehearsal")
            elif driver and not driver.is_closed:
                driver.call(driver.rollback)
        finally:
            self._release()
            super().rollback()

    def _release(self) -> None:
        self._call_context.close()
        if driver := self._driver:
            self._driver = None
            driver.release(driver.is_closed)

    # --- `outbox.postgres.drivers.Interceptor` ---

    def record(self, session: object, connection: Any, events: object, rows: Sequence[tuple[Any, ...]]) -> bool:
        if (scope := active_scope()) is None or scope.loan is not self._loan:
            return False
        view = connection.connection.dbapi_connection if isinstance(connection, sqlalchemy.Connection) else connection
        work = view.begin_work() if isinstance(view, LentConnection) else None
        self._recorded += [(event_from_row(row), work) for row in rows]
        return True

    def claim(self, session: object, connection: object, key: object) -> None:
        return None
