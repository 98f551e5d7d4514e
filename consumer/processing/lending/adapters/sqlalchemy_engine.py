"""A SQLAlchemy engine, sessionmaker or scoped session, sync or async, as the consumer's database."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

from sqlalchemy import Connection, Engine, Pool, SingletonThreadPool, StaticPool
from sqlalchemy.orm import Session

from consumer.handlers import Registered
from consumer.processing.lending.adapters.sqlalchemy_pool import Checkouts, DivertedPool
from consumer.processing.lending.adapters.sqlalchemy_scope import EngineScope, lend
from consumer.processing.lending.adapters.sqlalchemy_sessions import refuse_uncommitted
from consumer.processing.lending.database import Database, Scope
from consumer.processing.lending.drivers import DRIVERS, Driver
from consumer.processing.lending.greenlets import in_greenlet
from consumer.processing.lending.loan import Loan
from outbox.errors import SettingsError


class EngineDatabase(Database):
    """The engine behind `target`, the application's object, or else `bind`.

    Attributes:
        lends_to_engine: In a handler, every checkout from the engine is a view of the event's transaction.
        session_bind: The bind of the sessions that no factory of the application creates.
    """

    lends_to_engine = True

    def __init__(self, target: Any, bind: Engine | None = None) -> None:
        self.scoped: Any = target if hasattr(target, "registry") else None
        maker = target.session_factory if self.scoped else target
        self.maker = maker if hasattr(maker, "kw") else None
        self.session_bind: Any = bind or (_bind_of(self.maker.kw) if self.maker else maker)
        # A test may bind its sessions to a connection, inside a transaction that it rolls back.
        bound = getattr(self.session_bind, "sync_connection", self.session_bind)
        self.test_connection = bound if isinstance(bound, Connection) else None
        self.engine: Engine = getattr(self.session_bind, "sync_engine", None) or self.session_bind.engine
        dialect = self.engine.dialect
        self.is_async = dialect.is_async
        if (driver := DRIVERS.get((dialect.driver, dialect.is_async))) is None:
            raise SettingsError(f"database: needs PostgreSQL with psycopg, psycopg2 or asyncpg, not {dialect.driver}")
        self._driver_class = driver
        #: What `lend` needs to know about each checked-out driver.
        self._checked_out: dict[Driver, tuple[Any, bool]] = {}
        if DivertedPool.of(self.engine.pool) is None:
            needs_loop_pool = self.is_async and driver.is_postgresql and not self.is_own
            DivertedPool(self.engine.pool, lend, needs_loop_pool=needs_loop_pool)
        if self.lends_to_engine and getattr(dialect.do_ping, "func", None) is not _ping:
            vars(dialect)["do_ping"] = partial(_ping, driver, dialect.do_ping)

    @property
    def lending_engine(self) -> Engine:
        """The engine whose connections join the event's transaction."""
        return self.engine

    def url(self) -> str:
        if not self._driver_class.is_postgresql:
            raise SettingsError("database: must be PostgreSQL; only a Rehearsal can use SQLite")
        return self.engine.url.set(drivername="postgresql+psycopg").render_as_string(hide_password=False)

    def check_out(self) -> Driver:
        return in_greenlet(self._check_out) if self.is_async else self._check_out()

    def _check_out(self) -> Driver:
        started = time.time()  # the pool's clock
        private_pool = self._private_pool()
        if private_pool:
            connection = Connection(self.engine, private_pool.connect())
        else:
            connection = self.test_connection or self.engine.connect()
        pooled: Any = connection.connection

        def release(discard: bool) -> None:
            del self._checked_out[driver]
            if connection is not self.test_connection:
                if discard:
                    connection.invalidate()
                connection.close()
            if private_pool:
                private_pool.dispose()

        driver = self._driver_class(pooled.dbapi_connection, release)
        driver.is_reused = pooled._connection_record.starttime < started
        driver.is_in_test = connection is self.test_connection
        is_autocommit = getattr(pooled.dbapi_connection, "autocommit", False) is True
        # SQLAlchemy applies an execution option to each view by itself.
        self._checked_out[driver] = (
            pooled,
            is_autocommit and "isolation_level" not in connection.get_execution_options(),
        )
        options = (self.maker.kw.get("execution_options") if self.maker else None) or {}
        if options.get("isolation_level") not in (None, "AUTOCOMMIT") and not driver.is_in_test:
            connection.execution_options(isolation_level=options["isolation_level"])
        elif is_autocommit:
            connection.execution_options(isolation_level=connection.default_isolation_level or "READ COMMITTED")
        if driver.is_in_test and not connection.in_transaction():
            connection.begin()  # otherwise a Session would commit it
        return driver

    def _private_pool(self) -> Pool | None:
        """Return a copy of a pool whose checkouts share a connection, and so could end the event's transaction."""
        pool = self.engine.pool
        if not isinstance(pool, StaticPool | SingletonThreadPool):
            return None
        if self.test_connection or not self._driver_class.is_postgresql:  # a copy would lack the test's data
            return None
        return _copy_of(pool)

    def log_in(self) -> None:
        if self.is_async:
            in_greenlet(self._log_in)
        else:
            self._log_in()

    def _log_in(self) -> None:
        pool = _copy_of(self.engine.pool)
        try:
            pool.connect().close()
        finally:
            pool.dispose()

    def lend(self, loan: Loan) -> Scope:
        pooled, autocommit = self._checked_out[loan.driver]
        return EngineScope(self, loan, Checkouts(self.engine.pool, pooled, loan, autocommit=autocommit))

    def request(self) -> AbstractContextManager[object]:
        return nullcontext() if self.is_async else self.own_scoped_session(close=True)

    def call_context(self) -> AbstractContextManager[object] | None:
        """Return the context of a handler call, if it needs one."""
        return self.own_scoped_session(close=False) if self.scoped else None

    @contextmanager
    def own_scoped_session(self, *, close: bool) -> Iterator[None]:
        """A context in which the scoped session refers to a new Session."""
        if self.scoped is None:
            yield
            return
        registry = self.scoped.registry
        previous = registry() if registry.has() else None
        registry.clear()
        try:
            yield
            if close and registry.has():
                refuse_uncommitted(getattr(registry(), "sync_session", registry()))
        finally:
            if close and registry.has():
                getattr(registry(), "sync_session", registry()).close()
            registry.clear()
            if previous is not None:
                registry.set(previous)

    def new_session(self, handler: Registered) -> Any:
        """Create a session with the application's factory. An engine has none, so the annotation gives the class."""
        if factory := self.scoped or self.maker:
            return factory()
        if not self.is_async:
            return session_class_of(handler, Session)(bind=self.session_bind)
        from sqlalchemy.ext.asyncio import AsyncSession  # requires greenlet, which is optional

        return session_class_of(handler, AsyncSession)(bind=self.session_bind)

    def close(self) -> None:
        if diverted := DivertedPool.of(self.engine.pool):
            diverted.close_loop_pool()


def session_class_of(handler: Registered, base: type) -> Any:
    """Return the class with which the handler annotates its session, if that derives from `base`, or else `base`."""
    annotated = handler.session_class
    return annotated if annotated and issubclass(annotated, base) else base


def _copy_of(pool: Pool) -> Pool:
    return type(pool).recreate(pool)  # not the method that `DivertedPool` has set


def _ping(driver: type[Driver], do_ping: Callable[[Any], bool], connection: Any) -> bool:
    """Run ``pool_pre_ping``, which is the first statement to reach a connection that was dropped while it was idle."""
    with driver.watch_class(getattr(connection, "driver_connection", connection)):
        return do_ping(connection)


def _bind_of(keywords: dict[str, Any]) -> Any:
    binds = [keywords["bind"]] if keywords.get("bind") else list(set((keywords.get("binds") or {}).values()))
    if keywords.get("twophase"):
        raise SettingsError("database: the sessionmaker uses two-phase commit, but an event has one transaction")
    if len(binds) != 1:
        raise SettingsError(
            f"database: the sessionmaker has {'several engines' if binds else 'no engine'} at startup; configure its "
            "bind when the module is imported, or pass the engine of the consumer's database instead"
        )
    return binds[0]
