"""The consumer's own connections, and its queries outside any handler's transaction."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Concatenate, ParamSpec, TypeVar

import msgspec
import psycopg
import sqlalchemy
from psycopg.pq.abc import PGresult

from consumer.ledger import Connection, LeasedRetry, Ledger
from consumer.processing.failures.errors import DATABASE_ERRORS, unavailable
from consumer.processing.sql.pipeline import BEGIN_READ_COMMITTED, COMMIT, Pipeline, Statement
from outbox.errors import DatabaseUnavailable, SettingsError
from outbox.postgres import watchdog

_P = ParamSpec("_P")
_T = TypeVar("_T")
#: The key of `pipeline_of` in a connection's ``info``.
PIPELINE = "consumer.pipeline"
#: A plan that is prepared while a partition of the ledger is small would later scan it once per event.
_AVOID_SCANS = Statement(b"SET LOCAL enable_seqscan = off")


class Gateway:
    """Runs the statements of `ledger`. Thread-safe. Database errors raise `DatabaseUnavailable`."""

    def __init__(self, engine: sqlalchemy.Engine, ledger: Ledger) -> None:
        self.engine = engine
        self.ledger = ledger

    @contextmanager
    def connection(self) -> Iterator[sqlalchemy.Connection]:
        with connect(self.engine) as connection:
            try:
                yield connection
            except DATABASE_ERRORS as error:
                connection.invalidate()  # a handler's session settings may be the cause
                raise unavailable(error) from error

    @contextmanager
    def autocommit(self) -> Iterator[Connection]:
        with self.connection() as connection:
            yield in_autocommit(connection)

    def query(self, work: Callable[Concatenate[Connection, _P], _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Call an idempotent ledger function in autocommit mode."""
        return self._call(lambda connection: work(in_autocommit(connection), *args, **kwargs))

    def execute_barrier(
        self, ids: Sequence[uuid.UUID], lock_seconds: float, *, after_cancellations: bool, may_repeat: bool
    ) -> list[str | None]:
        """Execute the transaction of `Barrier` in one round trip. Return each event's outcome, if it has a row."""

        def execute(connection: sqlalchemy.Connection) -> PGresult:
            pipeline = pipeline_of(connection)
            statements = [BEGIN_READ_COMMITTED, _AVOID_SCANS]
            if after_cancellations:  # the rows of a cancellation in progress are not visible yet
                statements.append(pipeline.encode(*self.ledger.processed.wait_for_cancellations()))
            check = pipeline.encode(*self.ledger.processed.barrier(ids, lock_seconds))
            results, error = pipeline.execute([*statements, check, COMMIT])
            if error:
                raise error
            return results[len(statements)]

        result = self._call(execute, may_repeat=may_repeat)
        return msgspec.json.decode(result.get_value(0, 0) or b"", type=list[str | None])

    def lease(
        self,
        seconds: float,
        limit: int,
        suspects: bool = True,
        token: uuid.UUID | None = None,
        except_topics: Sequence[str] = (),
    ) -> tuple[list[LeasedRetry], float | None]:
        """See `Retries.lease`, which is not idempotent."""
        with self.autocommit() as raw:
            return self.ledger.retries.lease(raw, seconds, limit, suspects, token, except_topics)

    def release(self, leased: Sequence[LeasedRetry]) -> None:
        """Release leased events that were not started."""
        if leased:
            self.query(self.ledger.retries.release, leased)

    def _call(self, work: Callable[[sqlalchemy.Connection], _T], *, may_repeat: bool = True) -> _T:
        """Call `work`, and once more on another connection if it fails: a handler's settings may be the cause."""
        connected = False
        try:
            with self.connection() as connection:
                connected = True
                return work(connection)
        except DatabaseUnavailable:
            if not (connected and may_repeat):
                raise
        with self.connection() as connection:
            return work(connection)


def in_autocommit(connection: sqlalchemy.Connection) -> Connection:
    """Return the psycopg connection, which uses autocommit until it returns to its pool."""
    raw = driver_connection(connection)
    connection.execution_options(isolation_level="AUTOCOMMIT")
    return raw


def pipeline_of(connection: sqlalchemy.Connection) -> Pipeline:
    """Return the connection's pipeline, whose prepared statements last as long as the driver connection."""
    raw = driver_connection(connection)
    pipeline: Pipeline = connection.info.setdefault(PIPELINE, Pipeline(raw, watchdog.watch(raw)))
    return pipeline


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
