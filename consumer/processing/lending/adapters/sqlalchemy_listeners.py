"""The listeners on all Sessions and engines, which report to the running handler's scope."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from importlib.util import find_spec
from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.event.attr import _ListenerCollection
from sqlalchemy.orm import Session, SessionTransaction

from consumer.handlers import Consumer
from consumer.processing.lending import leftovers
from consumer.processing.lending.adapters import other_engines
from consumer.processing.lending.adapters.sqlalchemy_pool import PooledView
from consumer.processing.lending.adapters.sqlalchemy_scope import EngineScope, engine_scope, joined_session, scope_of
from consumer.processing.lending.loan import is_separate
from consumer.processing.lending.other_connections import lock_timeout
from consumer.processing.sql.text import Effect, parse

_installing = threading.Lock()


class _AfterCommit(_ListenerCollection[Session]):
    __slots__ = ()

    def __call__(self, session: Session) -> None:
        tracked = joined_session(session)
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
        if self and (tracked := joined_session(session)) and tracked.pending:
            tracked.pending.call(self, session, *transaction)
        else:
            super().__call__(session, *transaction)


class _AfterTransactionEnd(_AfterRollback):
    __slots__ = ()

    def __call__(self, session: Session, transaction: SessionTransaction) -> None:  # type: ignore[override]  # has one
        if transaction.parent and not transaction.nested:  # a flush
            _ListenerCollection.__call__(self, session, transaction)
        elif not (
            self and (tracked := joined_session(session)) and tracked.defer_transaction_end(list(self), transaction)
        ):
            super().__call__(session, transaction)


def _on_transaction_create(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None and (scope := scope_of(session)):
        scope.track(session).begin()


def _on_begin(session: Session, _transaction: SessionTransaction, connection: Connection) -> None:
    if (scope := scope_of(session)) is None:
        return
    tracked = scope.track(session)
    tracked.context = copy_context()
    pooled: Any = connection.connection
    if not scope.uses(connection.engine.pool):
        tracked.is_foreign = True
        tracked.other_connections.append(connection)
        return
    has_connected = isinstance(pooled, PooledView) and connection.engine is scope.owner.engine
    if not isinstance(pooled, PooledView) and connection is not scope.owner.test_connection:
        if not _must_stay_joined(scope, session) or session.bind is connection:
            return
        pooled.close()
        connection._dbapi_connection = scope.checkouts.check_out()  # type: ignore[assignment]  # a view
    tracked.is_lent = True
    if scope.options:
        scope.options.on_begin(connection, has_connected=has_connected)
        if session is scope.session:
            scope.options.follow(connection)


def _must_stay_joined(scope: EngineScope, session: Session) -> bool:
    """Whether a Session belongs to the event's transaction, although the calling code has got another connection.

    It is the handler's own, in a thread that lacks its context, or it is from outside `separate_transaction`. The
    latter is often loading an expired attribute.
    """
    return session is scope.session or (is_separate.get() and not scope.track(session).is_separate)


def _on_before_commit(session: Session) -> None:
    if (scope := scope_of(session)) and (tracked := scope.sessions.get(session)):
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
    scope = engine_scope()
    if scope and is_separate.get() and scope.uses(connection.engine.pool):
        other_engines.note_separate(connection)
        _on_separate_execute(scope, connection, statement)
        return False
    return other_engines.on_execute(_EXECUTE_LISTENERS[method], method, cursor, statement, *arguments)


_EXECUTE_LISTENERS: dict[str, Callable[..., bool]] = {
    method: partial(_on_execute, method) for method in ("do_execute", "do_executemany", "do_execute_no_params")
}


def _on_separate_execute(scope: EngineScope, connection: Connection, statement: str) -> None:
    """In `separate_transaction`, limit lock waits and note writes."""
    parsed = parse(statement)
    if not parsed.control and scope.loan.driver.is_postgresql:
        cursor = connection.connection.cursor()
        cursor.execute(lock_timeout())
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
