"""Run each handler in a savepoint of the test's Session."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from functools import cache
from typing import Any
from unittest.mock import patch

import psycopg
import sqlalchemy
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from consumer.handlers import Execute, Registered
from consumer.processing.calls.wrapper import execute
from consumer.processing.failures.errors import brief
from consumer.processing.own.django_orm import AliasFinder
from consumer.processing.own.guard import ENDED
from consumer.processing.own.invocation import OwnInvocation
from consumer.processing.planning import Unit
from consumer.processing.transactions import Invocation, Transactions
from consumer.testing.copies import copy_invocation
from consumer.testing.ledger import MemoryLedger
from consumer.testing.recording import Recorder
from outbox.envelope import Event
from outbox.errors import HandlerMisuse, SettingsError
from outbox.postgres.drivers import interceptors


@cache
def _placeholder_engine() -> sqlalchemy.Engine:
    """An empty database that provides transactions when the test supplies no Session."""
    return sqlalchemy.create_engine("sqlite://")


class SessionTransactions(Transactions):
    """Each transaction is a savepoint in the test's Session, plus the ledger in memory."""

    is_connected = is_chained = owns_connection = True

    def __init__(self, factory: Callable[[], Any], ledger: MemoryLedger) -> None:
        self._factory, self._ledger = factory, ledger
        self._alias_finder = AliasFinder()
        self._instrumentation = ExitStack()
        self._snapshot: dict[str, Any] | None = None  # the ledger at BEGIN, while a transaction is open
        self._unreleased: SessionTransaction | None = None
        self.committed_events: list[Event] = []

    def begin(self, unit: Unit) -> None:
        self.close()
        handler = unit[0].handler
        given: Any = None if handler and not handler.transactional else self._factory()
        given = given() if isinstance(given, scoped_session) else given
        if type(given).__name__.startswith("Async"):
            raise SettingsError(
                "session: must create a Session, not an AsyncSession; async handlers still receive an AsyncSession. "
                'Pass a synchronous factory for the test database, such as sessionmaker(create_engine("sqlite:///t.db"))'
            )
        self._stand_in, self._is_stand_in = given, not isinstance(given, Session)
        self._session: Session = Session(_placeholder_engine()) if self._is_stand_in else given
        self._has_own_work = self._session.in_transaction()
        self.recorded: list[Event] = []
        try:
            self._session.flush()
            self.connection = self._session.connection()
        except sqlalchemy.exc.SQLAlchemyError as error:
            raise SettingsError(f"session: cannot begin a transaction: {brief(error)}") from error
        self.raw: Any = self.connection.connection.driver_connection
        if isinstance(self.raw, sqlite3.Connection) and not self.raw.in_transaction:
            self.connection.exec_driver_sql("BEGIN")  # otherwise releasing the savepoint would commit
        # A handler's rollback ends the inner savepoint; the outer one also covers anything that it does afterwards.
        self._savepoint = self.connection.begin_nested()
        self.connection.begin_nested()
        self._snapshot = self._ledger.snapshot()
        recorder = Recorder(self.connection, self.recorded)
        interceptors.append(recorder)
        self._instrumentation.callback(interceptors.remove, recorder)
        # As in production, a handler's connection.commit() leaves the transaction open.
        self._instrumentation.enter_context(patch.object(self.connection, "commit", lambda: None))

    def invocation(self, handler: Registered) -> Invocation:
        if handler.copy:
            is_postgresql = self.connection.dialect.name == "postgresql"
            return copy_invocation(handler.copy, self._ledger.versions, self._query, is_postgresql=is_postgresql)
        django = self._alias_finder.find(self.raw) if isinstance(self.raw, psycopg.Connection) else None
        return OwnInvocation(self._adapted(handler), self.connection, self.raw, django)

    def _query(self, statement: str) -> list[tuple[Any, ...]]:
        result = self.connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
        return [tuple(row) for row in result]

    def commit(self, *_: object, **__: object) -> None:
        if not self._savepoint.is_active or not getattr(self.raw, "in_transaction", True):
            raise HandlerMisuse(ENDED)
        self._end(commit=True)
        self._snapshot = None
        self.committed_events += self.recorded

    def rollback(self) -> None:
        if self._snapshot is not None:
            self._ledger.restore(self._snapshot)
            self._snapshot = None
            try:
                if not self._savepoint.is_active:
                    raise HandlerMisuse(ENDED)
                self._end(commit=False)
            except Exception:
                self._instrumentation.close()
                self._session.rollback()

    def after_transaction(self) -> AbstractContextManager[None]:
        return nullcontext()

    def _end(self, *, commit: bool) -> None:
        self._instrumentation.close()
        while self._savepoint.is_active and (savepoint := self.connection.get_nested_transaction()):
            (savepoint.commit if commit else savepoint.rollback)()
        if self._has_own_work or self._session.bind is self.connection:
            self._session.commit()
        else:  # bypass the test's Session, whose commit would run the application's hooks a second time
            self.connection.connection.commit()
            self._unreleased = self._session.get_transaction()

    def close(self) -> None:
        """Release the Session's connection, which after-commit hooks may have needed until now."""
        self.rollback()
        if self._unreleased is not None:
            self._unreleased.close()
            self._session.expire_all()
            self._unreleased = None

    disconnect = close

    def _adapted(self, handler: Registered) -> Registered:
        """Return the handler, wrapped to receive the stand-in if there is one."""
        if not handler.transactional:
            return handler
        if not self._is_stand_in:
            if handler.raw and not isinstance(self.raw, psycopg.Connection):
                raise SettingsError("a handler with raw=True needs a session that uses psycopg, or a mock session")
            return handler
        given = self._stand_in

        def function(event: Any, _: object = None) -> object:
            result = handler.call(event, given)
            if not isinstance(result, Execute):
                return result
            execute(result, given)
            return None

        wrapper = handler.around
        return replace(handler, function=function, around=wrapper and (lambda event, _: wrapper(event, given)))
