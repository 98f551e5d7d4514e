"""Access the caller's transaction on SQLAlchemy, Django, psycopg 3, psycopg2 and asyncpg connections.

Django, psycopg2 and asyncpg are optional, and SQLAlchemy is slow to import. Their classes are therefore looked up in
``sys.modules`` on each call: a caller that has an instance has imported the class.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeGuard, TypeVar

import psycopg
from psycopg.pq import TransactionStatus

from outbox.errors import NoTransaction, SettingsError
from outbox.postgres.session_connections import write_bind
from outbox.test_runners.django_flush import extend_flush_in_tests
from outbox.test_runners.running_test import running_test

if TYPE_CHECKING:
    import sqlite3

    from sqlalchemy import Connection
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
    from sqlalchemy.orm import Session, scoped_session

    from outbox.envelope import Event


class DjangoConnection(Protocol):
    """``django.db.connection``, or one of ``django.db.connections``."""

    in_atomic_block: bool

    def cursor(self) -> Any: ...

    def validate_no_broken_transaction(self) -> None: ...


class Psycopg2Connection(Protocol):
    """A psycopg2 connection."""

    def get_transaction_status(self) -> int: ...


class AsyncpgConnection(Protocol):
    """An asyncpg connection, or one acquired from its pool."""

    def is_in_transaction(self) -> bool: ...


if TYPE_CHECKING:
    Caller: TypeAlias = (
        Session | scoped_session[Any] | Connection | psycopg.Connection[Any] | Psycopg2Connection | DjangoConnection
    )
    #: sqlite3 works only in tests.
    SyncCaller: TypeAlias = Caller | sqlite3.Connection
    AsyncCaller: TypeAlias = (
        AsyncSession | async_scoped_session[Any] | AsyncConnection | psycopg.AsyncConnection[Any] | AsyncpgConnection
    )


class Interceptor(Protocol):
    """Observes writes for `outbox.testing` and `consumer.testing`, and stands in for PostgreSQL on other databases.

    `session` is the caller's argument, and `connection` is its SQLAlchemy or driver connection.
    """

    def record(self, session: Any, connection: Any, events: Sequence[Event], rows: Sequence[tuple[Any, ...]]) -> bool:
        """Observe events before they are inserted, and return whether this interceptor covers the connection."""

    def claim(self, session: Any, connection: Any, key: object, tenant: int) -> tuple[bool, int] | None:
        """Return whether an idempotency key is new and its tenant's digest, or None to decline.

        It is not called on PostgreSQL.
        """


#: Process-wide, because test clients call the application in other threads. Empty in production.
interceptors: list[Interceptor] = []

_T = TypeVar("_T")


def connection_of(session: SyncCaller, function: str, *, autocommit: bool = False) -> Any:
    """Return the SQLAlchemy Connection or the driver connection of `session`, without executing a statement.

    Args:
        function: The calling function's name, for error messages.
        autocommit: Accept a connection in autocommit mode.

    Raises:
        NoTransaction: The connection is in autocommit mode.
        SettingsError: A Session has several databases and no default.
        TypeError: The session type is not supported.
    """
    connection: Any = _unwrap_django(session) if hasattr(session, "in_atomic_block") else session
    if isinstance(connection, psycopg.Connection):
        if not autocommit:
            refuse_autocommit(connection)
        return connection
    if is_session(connection):
        connection = _session_connection(connection, function)
    elif connection is session and not (
        is_sqlalchemy_connection(connection) or is_postgresql(connection) or is_sqlite(connection)
    ):
        raise TypeError(
            f"{function} takes a SQLAlchemy Session or Connection, or a psycopg, psycopg2 or Django connection, not "
            f"{type(session).__name__}" + (f"; use `await {function}_async(…)`" if _is_async(session) else "")
        )
    if is_sqlalchemy_connection(connection) and connection.dialect.name == "sqlite" and not connection.in_transaction():
        connection.begin()  # as the INSERT would; an application's hook may send the BEGIN
    if not autocommit:
        _require_transaction(connection)
    return connection


def _require_transaction(connection: Any) -> None:
    if is_sqlalchemy_connection(connection):
        if connection.dialect.name == "sqlite":
            _refuse_sqlite_autocommit(connection.connection.driver_connection)
        else:
            refuse_autocommit(connection.connection.dbapi_connection)
    elif is_postgresql(connection):
        refuse_autocommit(connection)
    elif is_sqlite(connection) and (interceptors or running_test(connection)):
        _refuse_sqlite_autocommit(connection)


def _session_connection(session: Session | scoped_session[Any], function: str) -> Connection:
    return session.connection(bind_arguments={"bind": session_bind(session, function)})


def session_bind(session: Session | scoped_session[Any], function: str) -> Any:
    """Return the default bind for writes or, if there is none, the only PostgreSQL database in ``binds``."""
    from sqlalchemy.exc import UnboundExecutionError

    actual = unscoped(session)
    try:
        return write_bind(actual)
    except UnboundExecutionError:
        # SQLAlchemy 2.1 made `binds` public.
        binds = set((getattr(actual, "binds", None) or getattr(actual, "_Session__binds", {})).values())
        if not binds:
            raise
    candidates = {bind for bind in binds if bind.dialect.name == "postgresql"} or binds
    if len(candidates) > 1:
        raise SettingsError(
            f"{function} cannot choose among the Session's {len(candidates)} engines; set the Session's `bind`, or "
            "flush and pass `session.connection(bind_arguments={'mapper': YourModel})`"
        )
    return candidates.pop()


def has_written(connection: Connection) -> bool:
    """Return whether the open transaction has written or locked a row, and has not failed."""
    if connection.dialect.name == "postgresql":
        if _is_aborted(connection):
            return False
        return bool(connection.exec_driver_sql("SELECT pg_current_xact_id_if_assigned() IS NOT NULL").scalar())
    return bool(getattr(connection.connection.driver_connection, "in_transaction", True))  # sqlite3 begins at a write


def has_failed(connection: Connection) -> bool:
    """Return whether the open transaction can only be rolled back."""
    return connection.invalidated or _is_aborted(connection)


def _is_aborted(connection: Connection) -> bool:
    info = getattr(connection.connection.driver_connection, "info", None)
    return getattr(info, "transaction_status", None) == TransactionStatus.INERROR


def _unwrap_django(django: Any) -> Any:
    """Return the driver connection, after Django's checks for the wrong thread and for a broken atomic block."""
    django.validate_no_broken_transaction()
    extend_flush_in_tests(django)
    with django.cursor() as cursor:
        # A psycopg connection's `connection` is itself, so this also unwraps the proxy from `consumer.django`.
        return getattr(cursor.connection, "connection", cursor.connection)


def is_instance(value: object, module: str, name: str) -> bool:
    """`isinstance` for a class of a module that may not have been imported."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def is_session(value: object) -> TypeGuard[Session | scoped_session[Any]]:
    """Return whether `value` is a SQLAlchemy Session or a scoped session."""
    return is_instance(value, "sqlalchemy.orm.session", "Session") or _is_scoped(value)


def _is_scoped(value: object) -> bool:
    return is_instance(value, "sqlalchemy.orm.scoping", "scoped_session")


def unscoped(session: Any) -> Any:
    """Return the current Session of a scoped session, or any other argument itself."""
    return session() if _is_scoped(session) else session


def is_sqlalchemy_connection(value: object) -> TypeGuard[Connection]:
    """Return whether `value` is a SQLAlchemy Connection."""
    return is_instance(value, "sqlalchemy.engine.base", "Connection")


def is_postgresql(connection: Any) -> bool:
    """Return whether a result of `connection_of` is connected to PostgreSQL."""
    if is_sqlalchemy_connection(connection):
        return connection.dialect.name == "postgresql"
    return isinstance(connection, psycopg.Connection) or is_instance(connection, "psycopg2.extensions", "connection")


def is_sqlite(session: Any) -> bool:
    """Return whether a `SyncCaller` uses SQLite, whether or not it is in a transaction."""
    if is_session(session):
        session = _session_connection(session, "migrate")
    name = session.dialect.name if is_sqlalchemy_connection(session) else getattr(session, "vendor", None)
    return name == "sqlite" or is_instance(session, "sqlite3", "Connection")


def other_database_error(session: object, connection: Any, function: str) -> Exception:
    """Build the error for a database other than PostgreSQL."""
    hint = ""
    if is_sqlite(connection):
        hint = (
            "; SQLite works only in outbox.testing.capture(), and in a test that is run by unittest, Django "
            "or pytest with the pytest_outbox plugin"
        )
    if is_sqlalchemy_connection(connection):
        return SettingsError(f"{function} needs PostgreSQL, not {connection.dialect.name}{hint}")
    needed = "PostgreSQL" if connection is session else "Django on PostgreSQL"
    return TypeError(f"{function} needs {needed}, not {type(connection).__module__}{hint}")


def flush(session: Session | scoped_session[Any]) -> None:
    """Flush the Session, unless the caller is one of its flush hooks, where a flush would raise."""
    actual = unscoped(session)
    if not getattr(actual, "_flushing", False):  # SQLAlchemy has no public equivalent
        actual.flush()


def is_async_driver(session: object) -> bool:
    """Return whether `session` is a psycopg 3 AsyncConnection or an asyncpg connection."""
    if isinstance(session, psycopg.AsyncConnection):
        return True
    asyncpg_class = getattr(sys.modules.get("asyncpg"), "Connection", ())
    # asyncpg's instance check accepts its pool's proxy, but ignores the class that any other proxy reports.
    return isinstance(session, asyncpg_class) or issubclass(session.__class__, asyncpg_class)


async def run_sync(session: AsyncCaller, function: str, work: Callable[[Any], _T]) -> _T:
    """Call `work` with the sync counterpart of an async SQLAlchemy session or connection, on any driver.

    Raises:
        TypeError: The session type is not supported.
    """
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session

    if not isinstance(session, AsyncConnection | AsyncSession | async_scoped_session):
        raise TypeError(
            f"{function} takes a SQLAlchemy AsyncSession or AsyncConnection, a psycopg AsyncConnection or an asyncpg "
            f"connection, not {type(session).__name__}"
        )
    result: _T = await (session() if isinstance(session, async_scoped_session) else session).run_sync(work)
    return result


def refuse_autocommit(connection: Any) -> None:
    """Require a driver connection to be transactional.

    Raises:
        NoTransaction: It is in autocommit mode and has no explicit transaction open.
    """
    if getattr(connection, "autocommit", False) in (False, -1):  # -1: sqlite3's legacy transaction control
        return
    info = getattr(connection, "info", None)
    if info is None or getattr(info, "transaction_status", None) != TransactionStatus.INTRANS:
        raise _autocommit_error()


def refuse_async_autocommit(connection: Any) -> None:
    """`refuse_autocommit` for psycopg 3 or asyncpg, which always autocommits outside an explicit transaction."""
    if isinstance(connection, psycopg.AsyncConnection):
        refuse_autocommit(connection)
    elif not connection.is_in_transaction():
        raise _autocommit_error()


def _refuse_sqlite_autocommit(connection: Any) -> None:
    mode = getattr(connection, "autocommit", -1)
    if not connection.in_transaction and (mode is True or (mode == -1 and connection.isolation_level is None)):
        raise _autocommit_error()


def _autocommit_error() -> NoTransaction:
    return NoTransaction(
        "the connection is in autocommit mode, so this would not be part of the business transaction; begin one "
        "(psycopg and asyncpg: `connection.transaction()`, psycopg2: `autocommit = False`, "
        "Django: `with transaction.atomic()`)"
    )


def sqlstate(error: BaseException | None) -> str | None:
    """Return the SQLSTATE of any driver's error, which SQLAlchemy may have wrapped."""
    cause = getattr(error, "orig", None) if is_instance(error, "sqlalchemy.exc", "DBAPIError") else error
    return getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)


def violated_table(error: BaseException) -> str | None:
    """Return the table that any driver's error names, as PostgreSQL does for the violation of a constraint."""
    cause: Any = getattr(error, "orig", None) or error
    # asyncpg has the fields on its own error, which SQLAlchemy wraps twice.
    holders: list[Any] = [getattr(cause, "diag", None), cause, cause.__cause__]
    return next((holder.table_name for holder in holders if hasattr(holder, "table_name")), None)


def _is_async(session: object) -> bool:
    return is_async_driver(session) or type(session).__name__.lower().startswith("async")
