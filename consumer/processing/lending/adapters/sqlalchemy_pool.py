"""Divert an engine's checkouts during a handler call. Other code in the process keeps using the pool."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from sqlalchemy import Pool, PoolResetState, QueuePool

from consumer.processing.aio.event_loop import is_on_own_loop
from consumer.processing.failures.errors import sqlstate
from consumer.processing.lending.adapters.async_drivers import driver_connection
from consumer.processing.lending.adapters.sqlalchemy_spares import Spares
from consumer.processing.lending.connection import LentConnection
from consumer.processing.lending.greenlets import in_greenlet
from consumer.processing.lending.leftovers import STILL_IN_USE
from consumer.processing.lending.loan import Hook, Loan
from consumer.processing.lending.savepoints import Work

_IN_TRANSACTION = "25001"
#: What a ``reset`` listener's DISCARD ALL does to later sessions. That statement cannot run in a transaction.
_DISCARD_ALL = ("SET SESSION AUTHORIZATION DEFAULT", "RESET ALL", "DISCARD TEMP")


class DivertedPool:
    """Replaces methods of one pool, and of the pools that ``engine.dispose()`` creates from it.

    Args:
        lend: If the calling code runs in a handler that uses the given pool, returns a view or, in
            `separate_transaction`, the handler's spare connections.
        needs_loop_pool: Connections belong to one event loop, so the consumer's own loop gets a copy of the pool.
    """

    def __init__(
        self, pool: Pool, lend: Callable[[Pool], PooledView | Spares | None], *, needs_loop_pool: bool
    ) -> None:
        self._pool = pool
        self._lend = lend
        self._connect = pool.connect
        self._recreate = pool.recreate
        self._needs_loop_pool = needs_loop_pool
        self._loop_pool: Pool | None = None
        vars(pool).update(connect=self.connect, recreate=self.recreate)

    @staticmethod
    def of(pool: Pool) -> DivertedPool | None:
        return getattr(vars(pool).get("connect"), "__self__", None)

    def connect(self) -> Any:
        lent = self._lend(self._pool)
        if isinstance(lent, PooledView):
            return lent
        pool = self._pool
        if self._needs_loop_pool and is_on_own_loop():
            # It is created at first use, to copy listeners that were added late.
            pool = self._loop_pool = self._loop_pool or self._recreate()
        if lent and isinstance(pool, QueuePool):  # other pools never wait
            return lent.connect(pool)
        return self._connect() if pool is self._pool else pool.connect()

    def recreate(self) -> Pool:
        pool = self._recreate()
        DivertedPool(pool, self._lend, needs_loop_pool=self._needs_loop_pool)._loop_pool = self._loop_pool
        return pool

    def close_loop_pool(self) -> None:
        if self._loop_pool:
            in_greenlet(self._loop_pool.dispose)


class Checkouts:
    """Creates the views of one call, and runs the pool's listeners for them, which often select a tenant or role.

    Args:
        real: The pool's proxy of the event's connection.
    """

    def __init__(self, pool: Pool, real: Any, loan: Loan, *, autocommit: bool) -> None:
        self.real = real
        self.rollback_hooks: list[Hook] = []
        self._listeners = pool.dispatch
        self._loan = loan
        self._autocommit = autocommit
        self._open: set[PooledView] = set()
        self._closed: list[PooledView] = []
        self._tasks: dict[PooledView, asyncio.Task[Any] | None] = {}  # who has, or is waiting for, each open view

    def check_out(self) -> PooledView:
        loan = self._loan
        view = PooledView(self, LentConnection(loan, autocommit=self._autocommit))
        if loan.driver.is_async:
            self._tasks[view] = asyncio.current_task()
            loan.prepare_for_driver()
        self._open.add(view)
        self._listeners.checkout(view.dbapi_connection, self.real._connection_record, view)
        return view

    def check_in(self, view: PooledView) -> None:
        """End a view. Its listeners wait for the other views, because they may reset the shared session."""
        view.dbapi_connection.rollback()
        self._tasks.pop(view, None)
        if view in self._open:
            self._open.remove(view)
            self._closed.append(view)
        while self._closed and not self._open:
            connection = self._closed.pop().dbapi_connection
            if self._loan.has_ended or self._loan.failure:
                self._listeners.checkin(None, self.real._connection_record)  # as for an invalidated connection
            elif self._listeners.reset or self._listeners.checkin:
                self._reset(connection)
                self._listeners.checkin(connection, self.real._connection_record)
                connection.commit()

    def fail_if_in_use(self) -> None:
        """Fail the event if another running task has a view. That task would lose its transaction and its locks."""
        for task in self._tasks.values():
            if task and not task.done() and task is not asyncio.current_task():
                self._loan.fail(STILL_IN_USE)

    def _reset(self, connection: LentConnection) -> None:
        state = PoolResetState(transaction_was_reset=True, terminate_only=False, asyncio_safe=True)
        try:
            self._listeners.reset(connection, self.real._connection_record, state)
        except Exception as error:
            if sqlstate(error) != _IN_TRANSACTION:
                raise
            connection.rollback()
            for statement in _DISCARD_ALL:
                connection.execute(statement)


class PooledView:
    """What ``pool.connect()`` returns in a handler, in place of a `PoolProxiedConnection`."""

    is_valid = True
    is_detached = False

    def __init__(self, checkouts: Checkouts, connection: LentConnection) -> None:
        self._checkouts = checkouts
        self.dbapi_connection = connection
        #: The work of each insert of events or of a key, and whether it is of events, in the latest such transaction.
        self._inserts: list[tuple[Work, bool]] = []

    def __getattr__(self, name: str) -> Any:
        if name in ("info", "record_info", "_connection_record"):
            return getattr(self._checkouts.real, name)
        return getattr(self.dbapi_connection, name)

    # SQLAlchemy calls these in every transaction, and `__getattr__` is slow.

    def cursor(self, *arguments: Any, **options: Any) -> Any:
        return self.dbapi_connection.cursor(*arguments, **options)

    def commit(self) -> None:
        self.dbapi_connection.commit()

    @property
    def driver_connection(self) -> Any:
        connection = self.dbapi_connection
        return driver_connection(connection) if connection.loan.driver.is_async else connection

    def note_insert(self, *, is_event: bool) -> None:
        """Tell `writes` that the latest statement has inserted events, or else a key of ``first_time``."""
        if work := self.dbapi_connection.work:
            if self._inserts and self._inserts[0][0].root is not work.root:
                self._inserts.clear()
            self._inserts.append((work, is_event))

    def writes(self) -> tuple[bool, bool, bool]:
        """Return whether the open transaction has events, keys and other writes, for `discarded`."""
        inserts = [(work, is_event) for work, is_event in self._inserts if work.root.is_open]
        has_events = any(is_event and not work.is_undone for work, is_event in inserts)
        has_keys = any(not is_event for _, is_event in inserts)
        return has_events, has_keys, self.dbapi_connection.write_count > len(inserts)

    def fail_attempt(self, message: str) -> None:
        """Fail the event, even if the handler catches the error of its close."""
        self.dbapi_connection.loan.fail(message)

    def on_failed_attempt(self, callback: Callable[[], None]) -> None:
        """Tell `outbox.testing.capture` if the event's transaction is rolled back, which undoes this view's commits."""
        self._checkouts.rollback_hooks.append(Hook(callback))

    def close(self) -> None:
        self._checkouts.check_in(self)

    def _close_special(self, transaction_reset: bool = False) -> None:
        self.close()

    def invalidate(self, e: BaseException | None = None, soft: bool = False) -> None:
        """Discard only this view's work. SQLAlchemy also calls this when a task is cancelled during a statement."""
        if not soft:
            self.close()

    def detach(self) -> None:
        """Do nothing: the view ends with the handler."""
