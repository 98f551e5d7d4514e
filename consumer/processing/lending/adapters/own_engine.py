"""The consumer's own engine, as the database of handlers whose consumer has no ``database``.

Only a handler's own session joins the event's transaction. Code that reaches the engine through that session, as with
``session.connection().engine.begin()``, wants a transaction that commits by itself, so it gets another connection.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.engine.base import OptionEngine

from consumer.processing.gateway import PIPELINE
from consumer.processing.lending.adapters.sqlalchemy_engine import EngineDatabase, borrower
from consumer.processing.lending.drivers import Driver
from outbox.postgres import watchdog


class OwnDatabase(EngineDatabase):
    lends_to_engine = False

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self._lending = _SessionBind(engine, {})
        self.session_bind: Any = self._lending

    @property
    def lending_engine(self) -> Engine:
        return self._lending

    def check_out(self) -> Driver:
        driver = super().check_out()
        if not self.is_async:
            watchdog.suspend(driver.native)  # that watch has a deadline, which a handler's statements must not have
        return driver

    def after_rollback(self, driver: Driver) -> None:
        pooled, _ = self._checked_out[driver]
        if pipeline := pooled.info.get(PIPELINE):  # the barrier has used this connection
            pipeline.deallocate()


class _SessionBind(OptionEngine):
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
        return Connection(self._proxied, self._view())

    def raw_connection(self) -> Any:
        return self._view() or self._proxied.raw_connection()

    def _view(self) -> Any:
        scope = borrower(self.pool)
        return scope.checkouts.check_out() if scope else None
