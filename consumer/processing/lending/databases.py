"""The databases of one consumer's handlers: its ``database``, or else engines of its own."""

from __future__ import annotations

import threading

import sqlalchemy

from consumer.handlers import Consumer, Registered
from consumer.handlers.dead_callback import DeadCallback
from consumer.processing.lending.adapters.own_engine import OwnDatabase
from consumer.processing.lending.database import Database
from consumer.processing.lending.startup import check_handlers, open_database
from consumer.processing.outcomes import Item


class Databases:
    """Opens each at its first use, because a lifespan may configure ``database``. Thread-safe.

    Without ``database``, synchronous handlers use the consumer's own engine, and async ones an async engine like it.

    Attributes:
        is_own: Transactions do not use the application's connections.
    """

    def __init__(self, consumer: Consumer, engine: sqlalchemy.Engine) -> None:
        self._consumer = consumer
        self._engine = engine
        self._opened: dict[str, Database] = {}
        self._opening = threading.Lock()
        self.is_own = consumer.database is None or not consumer.transactional_functions

    def of(self, item: Item | None) -> Database:
        """Return the database of an item's transaction, or of one without an item.

        Raises:
            SettingsError: See `application`.
        """
        if not self.is_own:
            return self.application()
        if item is None:
            return self.own()
        if item.on_dead:
            return self._own_for(item.on_dead)
        if item.handler and item.handler.transactional:
            return self._own_for(item.handler)
        return self.own()

    def own(self) -> Database:
        """Return the consumer's own engine."""
        return self._open("sync")

    def in_use(self) -> list[Database]:
        """Return those on which the application's functions have transactions."""
        if not self.is_own:
            return [self.application()]
        return list(dict.fromkeys(map(self._own_for, self._consumer.application_functions)))

    def application(self) -> Database:
        """Return the consumer's ``database``.

        Raises:
            SettingsError: The application has not configured it, or the handlers cannot use it.
        """
        return self._open("application")

    def close(self) -> None:
        """Close the idle connections that only workers use."""
        for database in self._opened.values():
            database.close()

    def _own_for(self, function: Registered | DeadCallback) -> Database:
        return self._open("async" if function.asynchronous else "sync")

    def _open(self, kind: str) -> Database:
        if kind not in self._opened:
            with self._opening:
                if kind not in self._opened:
                    self._opened[kind] = self._create(kind)
        return self._opened[kind]

    def _create(self, kind: str) -> Database:
        if kind == "sync":
            return OwnDatabase(self._engine)
        if kind == "async":
            from consumer.processing.lending.adapters.async_engine import OwnAsyncDatabase  # requires greenlet

            return OwnAsyncDatabase(self._engine)
        database = open_database(self._consumer.database)
        check_handlers(self._consumer, database)
        return database
