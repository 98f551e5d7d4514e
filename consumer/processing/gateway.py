"""The consumer's own connections, and its queries outside any handler's transaction."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Concatenate, ParamSpec, TypeVar

import psycopg
import sqlalchemy

from consumer.ledger import Connection, LeasedRetry, Ledger
from consumer.processing.failures.errors import DATABASE_ERRORS, unavailable
from outbox.errors import DatabaseUnavailable, SettingsError
from outbox.postgres import watchdog

_P = ParamSpec("_P")
_T = TypeVar("_T")


class Gateway:
    """Runs the statements of `ledger` in autocommit mode. Thread-safe. Database errors raise `DatabaseUnavailable`."""

    def __init__(self, engine: sqlalchemy.Engine, ledger: Ledger) -> None:
        self.engine = engine
        self.ledger = ledger

    @contextmanager
    def autocommit(self) -> Iterator[Connection]:
        with connect(self.engine) as connection:
            try:
                raw = driver_connection(connection)
                connection.execution_options(isolation_level="AUTOCOMMIT")
                yield raw
            except DATABASE_ERRORS as error:
                connection.invalidate()  # a handler's session settings may be the cause
                raise unavailable(error) from error

    def query(self, work: Callable[Concatenate[Connection, _P], _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Call an idempotent ledger function.

        It is repeated once on a new connection, because a handler's session settings may be why it failed.
        """
        connected = False
        try:
            with self.autocommit() as raw:
                connected = True
                return work(raw, *args, **kwargs)
        except DatabaseUnavailable:
            if not connected:
                raise
        with self.autocommit() as raw:
            return work(raw, *args, **kwargs)

    def lease(
        self, seconds: float, limit: int, suspects: bool = True, token: uuid.UUID | None = None
    ) -> tuple[list[LeasedRetry], float | None]:
        """See `Retries.lease`, which is not idempotent."""
        with self.autocommit() as raw:
            return self.ledger.retries.lease(raw, seconds, limit, suspects, token)

    def release(self, leased: Sequence[LeasedRetry]) -> None:
        """Release leased events that were not started."""
        if leased:
            self.query(self.ledger.retries.release, leased)


def connect(engine: sqlalchemy.Engine) -> sqlalchemy.Connection:
    """Check out a connection.

    Raises:
        DatabaseUnavailable: PostgreSQL cannot be reached.
        SettingsError: See `driver_connection`.
    """
    try:
        connection = engine.connect()
    except DATABASE_ERRORS as error:
        raise unavailable(error) from error
    try:
        watchdog.watch(driver_connection(connection))  # the engine may be the application's
    except SettingsError:
        connection.close()
        raise
    return connection


def driver_connection(connection: sqlalchemy.Connection) -> Connection:
    """Return the psycopg connection under SQLAlchemy's.

    Raises:
        SettingsError: The engine uses another driver, or autocommit.
    """
    raw = connection.connection.driver_connection
    if not isinstance(raw, psycopg.Connection):
        raise SettingsError("the consumer's engine must use psycopg 3 (postgresql+psycopg://)")
    if raw.autocommit:
        raise SettingsError(
            "the consumer's engine is in AUTOCOMMIT mode: an event's ledger row and its effect would not be one "
            "transaction, and a crash between them would lose the event; remove isolation_level"
        )
    return raw
