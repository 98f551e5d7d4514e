"""The consumer's own engine, as the database of handlers whose consumer has no ``database``.

Only a handler's own session joins the event's transaction. Code that reaches the engine through that session, as with
``session.connection().engine.begin()``, wants a transaction that commits by itself, so it gets another connection.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.engine.base import OptionEngine
from sqlalchemy.orm import Session, SessionTransaction

from consumer.handlers import Registered
from consumer.processing.gateway import PIPELINE
from consumer.processing.lending.adapters.sqlalchemy_engine import EngineDatabase
from consumer.processing.lending.adapters.sqlalchemy_scope import borrower, scope_of
from consumer.processing.lending.adapters.sqlalchemy_sessions import has_unflushed_work
from consumer.processing.lending.database import Scope
from consumer.processing.lending.drivers import Driver
from consumer.processing.lending.loan import Loan
from outbox.postgres import watchdog

#: The key in a connection's ``info`` once a handler has used it.
_LENT = "consumer.lent"


class OwnDatabase(EngineDatabase):
    is_own = True
    lends_to_engine = False

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self._lending = SessionBind(engine, {})
        self.session_bind: Any = self._lending

    @property
    def lending_engine(self) -> Engine:
        return self._lending

    def new_session(self, handler: Registered) -> Any:
        return with_checked_endings(super().new_session(handler))

    def check_out(self) -> Driver:
        driver = super().check_out()
        if self.is_async:  # it has a pool of its own
            return driver
        watchdog.suspend(driver.native)  # that watch has a deadline, which a handler's statements must not have
        # The barrier opens the replacement of a discarded connection. If that counted as used, a lasting error would
        # make the worker reconnect forever.
        driver.is_reused = _LENT in self._info(driver)
        return driver

    def lend(self, loan: Loan) -> Scope:
        self._info(loan.driver)[_LENT] = True
        return super().lend(loan)

    def after_rollback(self, driver: Driver) -> None:
        if pipeline := self._info(driver).get(PIPELINE):  # the barrier has used this connection
            pipeline.deallocate()

    def _info(self, driver: Driver) -> Any:
        """Return a dictionary that lasts as long as the driver's connection."""
        pooled, _ = self._checked_out[driver]
        return pooled.info


class SessionBind(OptionEngine):
    """Gives the running handler a view of its transaction, in a Connection whose ``engine`` gives none."""

    @property
    def engine(self) -> Engine:
        return self._proxied

    def __eq__(self, other: object) -> bool:
        """A Session stores its Connection under that Connection's engine, and looks it up by its bind."""
        return other is self or other is self._proxied

    def __hash__(self) -> int:
        return hash(self._proxied)

    def connect(self) -> Connection:
        scope = borrower(self.pool)
        if scope is None:
            return Connection(self._proxied)
        view: Any = scope.checkouts.check_out()
        connection = Connection(self._proxied, view)
        if scope.options:
            scope.options.on_connect(connection)
        return connection

    def raw_connection(self) -> Any:
        scope = borrower(self.pool)
        return scope.checkouts.check_out() if scope else self._proxied.raw_connection()


def with_checked_endings(session: Any) -> Any:
    """Notice a ``close()`` or a rollback that discards work, which the handler expects the worker to commit."""
    synchronous = getattr(session, "sync_session", session)
    synchronous.__class__ = _checking_endings(synchronous.__class__)
    return session


@cache
def _checking_endings(base: Any) -> type:
    def close(session: Session) -> None:
        _fail_if_uncommitted(session)
        base.close(session)

    def rollback(session: Session) -> None:
        _note_rollback(session)
        base.rollback(session)

    def begin(session: Session, nested: bool = False) -> Any:
        if not nested:  # a block's rollback bypasses the Session's method. A listener on every Session would be slower
            event.listen(session, "after_soft_rollback", _note_block_rollback)
        return base.begin(session, nested)

    return type(base.__name__, (base,), {"close": close, "rollback": rollback, "begin": begin})


def _note_rollback(session: Session) -> None:
    """The Session may have sent nothing yet, in which case no view sees its rollback."""
    if scope := scope_of(session):
        scope.loan.has_rolled_back = True


def _note_block_rollback(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        _note_rollback(session)


def _fail_if_uncommitted(session: Session) -> None:
    scope = scope_of(session)
    if scope is None or scope.session is not session or not session.is_active:
        return
    loan = scope.loan
    with loan.driver.lock:
        has_written = any(map(loan.first_write, list(loan.unfinished.values())))
    if has_written or has_unflushed_work(session):
        loan.fail(
            "the handler closed its session, as `with session:` does, which would discard its uncommitted writes: "
            "leave the session open, or call commit() first"
        )
