"""A SQLAlchemy engine, sessionmaker or scoped session, sync or async, as the consumer's database."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import copy_context
from functools import partial
from importlib.util import find_spec
from typing import Any

from sqlalchemy import Connection, Engine, Pool, SingletonThreadPool, StaticPool, event
from sqlalchemy.event.attr import _ListenerCollection
from sqlalchemy.orm import Session, SessionTransaction

from consumer.handlers import Consumer, Registered, separate_commit
from consumer.processing.lending import database, leftovers
from consumer.processing.lending.adapters import other_engines
from consumer.processing.lending.adapters.sqlalchemy_pool import Checkouts, DivertedPool, PooledView
from consumer.processing.lending.adapters.sqlalchemy_sessions import TrackedSession, has_unflushed_work
from consumer.processing.lending.adapters.sqlalchemy_text import driver_sql
from consumer.processing.lending.database import Database, Scope, current_scope
from consumer.processing.lending.drivers import DRIVERS, Driver
from consumer.processing.lending.greenlets import in_greenlet
from consumer.processing.lending.loan import Hook, Loan, is_separate
from consumer.processing.sql.text import Effect, parse
from outbox.errors import SettingsError

_installing = threading.Lock()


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
        if self.lends_to_engine and DivertedPool.of(self.engine.pool) is None:
            DivertedPool(self.engine.pool, _lend, needs_loop_pool=self.is_async and driver.is_postgresql)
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
        return _EngineScope(self, loan, Checkouts(self.engine.pool, pooled, loan, autocommit=autocommit))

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


class _EngineScope(Scope):
    def __init__(self, owner: EngineDatabase, loan: Loan, checkouts: Checkouts) -> None:
        self.owner = owner
        self.loan = loan
        self.checkouts = checkouts
        self.session = None
        self.needs_closing = False
        self.sessions: dict[Session, TrackedSession] = {}
        self.unflushed: set[Session] = set()  # when the handler returned; a teardown function may still commit them
        self.separate_writes: dict[Any, str] = {}  # by transaction
        self._context: AbstractContextManager[object] | None = None

    def __enter__(self) -> None:
        self._context = self.owner.call_context()
        if self._context:
            self._context.__enter__()

    def __exit__(self, kind: Any, error: BaseException | None, trace: Any) -> None:
        for session, tracked in self.sessions.items():
            if tracked.other_connections and session.in_transaction():
                self._adopt_if_same_database(tracked)
            if tracked.is_ours and has_unflushed_work(session):
                self.unflushed.add(session)
            # A Session is inactive after a failed flush, which has already called its rollback listeners.
            if error is not None and tracked.is_joined and session.in_transaction() and session.is_active:
                tracked.defer_rollback(is_recorded=False)
        self.loan.is_closing = True
        try:
            if self._context:
                self._context.__exit__(kind, error, trace)
            if self.unflushed:
                self.loan.fail_uncommitted("objects that were added, changed or deleted")
            for transaction in self.separate_writes:
                if transaction.is_active:
                    self.loan.fail_uncommitted(self.separate_writes[transaction])
        finally:
            self.checkouts.fail_if_in_use()
            self._end_loan()
            self.checkouts.fail_if_in_use()  # other tasks run while the loan is ending

    def _adopt_if_same_database(self, tracked: TrackedSession) -> None:
        """Treat another engine's unfinished Session like one of `separate_transaction`, whose work must not be lost.

        Flask-SQLAlchemy's is such a Session if the application has pushed a context, and has not passed ``database``.
        """
        for connection in tracked.other_connections:
            if connection.dialect.is_async and not self.owner.is_async:  # it belongs to an event loop
                continue
            write = other_engines.unfinished_write(connection)
            if write is not None:
                tracked.is_foreign = False
                tracked.is_separate = True
            if write:
                self.loan.fail_uncommitted(write)

    def _end_loan(self) -> None:
        """Release the Sessions that are still in a transaction, and end the loan even if that fails."""
        unfinished = []
        for session, tracked in self.sessions.items():
            if session.in_transaction() and tracked.is_ours:
                unfinished.append(tracked)
        if not unfinished:
            self.loan.end()
            return
        with ExitStack() as cleanup:
            cleanup.callback(self.loan.end)
            for tracked in unfinished:
                cleanup.callback(tracked.release)

    def open_session(self, handler: Registered) -> Any:
        session = self.owner.new_session(handler)
        self.session = getattr(session, "sync_session", session)
        self.track(self.session)
        return session

    def commit_session(self) -> None:
        if self.session.in_transaction():
            self.session.commit()

    def driver_sql(self, statement: object) -> str | None:
        return driver_sql(statement, self.session, self.owner.lending_engine)

    @contextmanager
    def separate(self) -> Iterator[None]:
        scoped = self.owner.scoped
        with self.owner.own_scoped_session(close=False):
            yield
            # Return its connection, unless `__exit__` has to report its work, or that would need an await.
            tracked = self.sessions.get(scoped()) if scoped and not self.owner.is_async else None
            if tracked and not (has_unflushed_work(scoped()) or any(each.is_active for each in self.separate_writes)):
                tracked.release()

    def rollback_hooks(self) -> list[Hook]:
        of_sessions = [hook for tracked in self.sessions.values() for hook in tracked.rollback_hooks]
        return [*self.checkouts.rollback_hooks, *of_sessions]

    def close(self, *, committed: bool | None) -> None:
        for session, tracked in self.sessions.items():
            tracked.finish()
            if session is self.session:
                session.close()
            elif tracked.is_joined and not committed:  # a long-lived Session must forget rows that do not exist
                session.expunge_all()

    def track(self, session: Session) -> TrackedSession:
        if (tracked := self.sessions.get(session)) is None:
            hook_scope = partial(self.owner.own_scoped_session, close=True)
            tracked = self.sessions[session] = TrackedSession(session, self.loan, hook_scope, is_separate.get())
            self.needs_closing = True
            tracked.is_foreign = session.bind is not None and not self.uses(session.bind.engine.pool)
        return tracked

    def uses(self, pool: Pool) -> bool:
        return pool is self.owner.engine.pool


def _scope() -> _EngineScope | None:
    """Like `active_scope`, for an engine. Each of SQLAlchemy's events calls it."""
    scope = current_scope.get()
    if scope is None or scope.loan.has_ended or not isinstance(scope, _EngineScope):
        return None
    return scope


def _joined(session: Session) -> TrackedSession | None:
    tracked = scope.sessions.get(session) if (scope := _scope()) else None
    return tracked if tracked and tracked.is_joined else None


def borrower(pool: Pool) -> _EngineScope | None:
    """Return the running handler's scope, if its transaction is on this pool and the calling code may use it.

    Raises:
        HandlerMisuse: The calling code has outlived a failed attempt.
    """
    scope = _scope()
    if scope:
        return scope if scope.uses(pool) and not is_separate.get() else None
    attempt = leftovers.ended_attempt()
    if attempt and isinstance(attempt.scope, _EngineScope) and attempt.scope.uses(pool):
        attempt.admit_leftover()
    return None


def _engine_borrower(pool: Pool) -> _EngineScope | None:
    scope = borrower(pool)
    return scope if scope and scope.owner.lends_to_engine else None


def _lend(pool: Pool) -> PooledView | None:
    scope = _engine_borrower(pool)
    return scope.checkouts.check_out() if scope else None


separate_commit.lenders.append(_engine_borrower)


class _AfterCommit(_ListenerCollection[Session]):
    __slots__ = ()

    def __call__(self, session: Session) -> None:
        tracked = _joined(session)
        if tracked is None:
            super().__call__(session)
            return
        if self:
            tracked.defer_after_commit(list(self))
            dispatch = session.dispatch
            dispatch.after_rollback.for_modify(dispatch).__class__ = _AfterRollback
            dispatch.after_soft_rollback.for_modify(dispatch).__class__ = _AfterRollback
        if not session.in_nested_transaction():
            tracked.defer_rollback(is_recorded=bool(self))


class _AfterRollback(_ListenerCollection[Session]):
    __slots__ = ()

    def __call__(self, session: Session, *transaction: SessionTransaction) -> None:
        if self and (tracked := _joined(session)) and tracked.pending:
            tracked.pending.call(self, session, *transaction)
        else:
            super().__call__(session, *transaction)


class _AfterTransactionEnd(_AfterRollback):
    __slots__ = ()

    def __call__(self, session: Session, transaction: SessionTransaction) -> None:  # type: ignore[override]  # has one
        if transaction.parent and not transaction.nested:  # a flush
            _ListenerCollection.__call__(self, session, transaction)
        elif not (self and (tracked := _joined(session)) and tracked.defer_transaction_end(list(self), transaction)):
            super().__call__(session, transaction)


def _on_transaction_create(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None and (scope := _scope()):
        scope.track(session).begin()


def _on_begin(session: Session, _transaction: SessionTransaction, connection: Connection) -> None:
    if (scope := _scope()) is None:
        return
    tracked = scope.track(session)
    tracked.context = copy_context()
    pooled: Any = connection.connection
    if not scope.uses(connection.engine.pool):
        tracked.is_foreign = True
        tracked.other_connections.append(connection)
    elif isinstance(pooled, PooledView) or connection is scope.owner.test_connection:
        tracked.is_lent = True
    elif is_separate.get() and not tracked.is_separate and session.bind is not connection:
        # A Session from outside the block, often loading an expired attribute, must stay in the event's transaction.
        pooled.close()
        connection._dbapi_connection, tracked.is_lent = scope.checkouts.check_out(), True  # type: ignore[assignment]  # a view


def _on_before_commit(session: Session) -> None:
    if (scope := _scope()) and (tracked := scope.sessions.get(session)):
        scope.unflushed.discard(session)
        dispatch = session.dispatch
        tracked.before_commit(each for each in dispatch.before_commit if each is not _on_before_commit)
        dispatch.after_commit.for_modify(dispatch).__class__ = _AfterCommit
        if dispatch.after_transaction_end:
            dispatch.after_transaction_end.for_modify(dispatch).__class__ = _AfterTransactionEnd


def _on_execute(method: str, cursor: object, statement: str, *arguments: Any) -> bool:
    """Guard a handler's other connections, and return whether the statement has been executed."""
    context = arguments[-1]
    if context is None or isinstance(context.root_connection.connection, PooledView):
        return False
    connection = context.root_connection
    scope = _scope()
    if scope and is_separate.get() and scope.uses(connection.engine.pool):
        other_engines.note_separate(connection)
        _on_separate_execute(scope, connection, statement)
        return False
    return other_engines.on_execute(_EXECUTE_LISTENERS[method], method, cursor, statement, *arguments)


_EXECUTE_LISTENERS: dict[str, Callable[..., bool]] = {
    method: partial(_on_execute, method) for method in ("do_execute", "do_executemany", "do_execute_no_params")
}


def _on_separate_execute(scope: _EngineScope, connection: Connection, statement: str) -> None:
    """In `separate_transaction`, limit lock waits and note writes."""
    parsed = parse(statement)
    if not parsed.control and scope.loan.driver.is_postgresql:
        cursor = connection.connection.cursor()
        cursor.execute(f"SET LOCAL lock_timeout = '{database.SEPARATE_LOCK_SECONDS}s'")
        cursor.close()
        if parsed.effect is Effect.WRITE and connection.in_transaction():
            scope.separate_writes.setdefault(connection.get_transaction(), parsed.summary)


def _uses_sessions(consumer: Consumer) -> bool:
    if consumer.database is None:
        return bool(consumer.application_functions)
    return not isinstance(consumer.database, str)


def install_listeners(*consumers: Consumer) -> None:
    """Listen to all engines if a handler has a transaction, and to all sessions if a database is SQLAlchemy's.

    SQLAlchemy's listener lists must not change while other threads read them, so call this before starting threads.
    Each list gets one listener at most, so a later call changes none that a running worker's listeners are in.
    """
    needs_sessions = any(map(_uses_sessions, consumers))
    needs_engines = needs_sessions or any(consumer.transactional_functions for consumer in consumers)
    if any(isinstance(consumer.database, str) for consumer in consumers) and find_spec("django"):
        leftovers.guard_django_connections()
    with _installing:
        if needs_sessions and not event.contains(Session, "before_commit", _on_before_commit):
            event.listen(Session, "after_transaction_create", _on_transaction_create, insert=True)
            event.listen(Session, "after_begin", _on_begin, insert=True)
            event.listen(Session, "before_commit", _on_before_commit, insert=True)
        if needs_engines and not event.contains(Engine, "do_execute", _EXECUTE_LISTENERS["do_execute"]):
            for method, listener in _EXECUTE_LISTENERS.items():
                event.listen(Engine, method, listener)
    if needs_engines:
        guard_django()


def guard_django() -> None:
    """Guard a handler's other Django connections, if the application has imported Django's ORM."""
    if "django.db" in sys.modules:
        from consumer.processing.lending.adapters import other_aliases

        other_aliases.install()
