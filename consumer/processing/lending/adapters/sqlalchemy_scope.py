"""One handler call on a SQLAlchemy engine: its checkouts, its Sessions and the work that they leave unfinished."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any, Protocol

from sqlalchemy import Connection, Engine, Pool
from sqlalchemy.orm import Session

from consumer.handlers import Registered, separate_commit
from consumer.processing.lending import leftovers
from consumer.processing.lending.adapters import other_engines
from consumer.processing.lending.adapters.sqlalchemy_options import EventOptions
from consumer.processing.lending.adapters.sqlalchemy_pool import Checkouts, PooledView
from consumer.processing.lending.adapters.sqlalchemy_sessions import TrackedSession, has_unflushed_work
from consumer.processing.lending.adapters.sqlalchemy_spares import Spares
from consumer.processing.lending.adapters.sqlalchemy_text import driver_sql
from consumer.processing.lending.database import Scope, current_scope
from consumer.processing.lending.loan import Hook, Loan, is_separate
from outbox.posix import register_at_fork

#: The scope of each Session that a running handler has received. It may pass that to a thread without its context.
_by_session: dict[Session, EngineScope] = {}
# A child that a handler forks must not use its parent's connection.
register_at_fork(after_in_child=_by_session.clear)


class Owner(Protocol):
    """What a scope needs of `sqlalchemy_engine.EngineDatabase`."""

    engine: Engine
    scoped: Any
    test_connection: Connection | None
    is_async: bool
    lends_to_engine: bool

    @property
    def lending_engine(self) -> Engine: ...

    def new_session(self, handler: Registered) -> Any: ...

    def call_context(self) -> AbstractContextManager[object] | None: ...

    def own_scoped_session(self, *, close: bool) -> AbstractContextManager[None]: ...


class EngineScope(Scope):
    def __init__(self, owner: Owner, loan: Loan, checkouts: Checkouts) -> None:
        self.owner = owner
        self.loan = loan
        self.checkouts = checkouts
        self.session = None
        self.options: EventOptions | None = None  # if the consumer has a wrapper, or no ``database``
        self.spares: Spares | None = None  # from the first `separate_transaction`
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
        _by_session.pop(self.session, None)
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
        _by_session[self.session] = self
        if handler.around or self.loan.is_own:
            engine = self.owner.engine
            self.options = EventOptions(engine, self.session, self.owner.test_connection)
            if self.owner.lends_to_engine:  # an ``engine_connect`` listener would slow each of the engine's statements
                vars(engine).setdefault("connect", partial(_connect_with_options, engine))
        return session

    def commit_session(self) -> None:
        if self.session.in_transaction():
            self.session.commit()

    def keep_options(self) -> None:
        if self.options and not self.loan.is_own:
            self.options.freeze()

    def driver_sql(self, statement: object) -> str | None:
        return driver_sql(statement, self.session, self.owner.lending_engine)

    @contextmanager
    def separate(self) -> Iterator[None]:
        self.spares = self.spares or Spares(self.loan.driver)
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
        if self.options:
            self.options.close()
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


def engine_scope() -> EngineScope | None:
    """Like `active_scope`, for an engine. Each of SQLAlchemy's events calls it."""
    scope = current_scope.get()
    if scope is None or scope.loan.has_ended or not isinstance(scope, EngineScope):
        return None
    return scope


def scope_of(session: Session) -> EngineScope | None:
    return engine_scope() or _by_session.get(session)


def joined_session(session: Session) -> TrackedSession | None:
    tracked = scope.sessions.get(session) if (scope := scope_of(session)) else None
    return tracked if tracked and tracked.is_joined else None


def borrower(pool: Pool) -> EngineScope | None:
    """Return the running handler's scope, if its transaction is on this pool and the calling code may use it.

    Raises:
        HandlerMisuse: The calling code has outlived a failed attempt.
    """
    scope = engine_scope()
    if scope:
        return scope if scope.uses(pool) and not is_separate.get() else None
    attempt = leftovers.ended_attempt()
    if attempt and isinstance(attempt.scope, EngineScope) and attempt.scope.uses(pool):
        attempt.admit_leftover()
    return None


def _engine_borrower(pool: Pool) -> EngineScope | None:
    scope = borrower(pool)
    return scope if scope and scope.owner.lends_to_engine else None


def _connect_with_options(engine: Engine) -> Connection:
    connection = type(engine).connect(engine)
    pooled: Any = connection.connection
    scope = engine_scope()
    if scope and scope.options and scope.owner.engine is engine and isinstance(pooled, PooledView):
        scope.options.on_connect(connection)
    return connection


def lend(pool: Pool) -> PooledView | Spares | None:
    """Return what replaces a checkout from `pool` for the calling code, if anything does."""
    if scope := _engine_borrower(pool):
        return scope.checkouts.check_out()
    if is_separate.get() and (scope := engine_scope()) and scope.uses(pool):
        return scope.spares
    return None


separate_commit.lenders.append(_engine_borrower)
