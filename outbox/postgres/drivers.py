"""Access the caller's transaction on SQLAlchemy, psycopg (both sync and async) and Django connections."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeVar

import psycopg
from psycopg.pq import TransactionStatus
from sqlalchemy import Connection
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.orm import Session, scoped_session

from outbox.errors import NoTransaction
from outbox.postgres import schema as schemas

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session

    AsyncCaller: TypeAlias = (
        AsyncSession | async_scoped_session[AsyncSession] | AsyncConnection | psycopg.AsyncConnection[Any]
    )


class DjangoConnection(Protocol):
    """``django.db.connection``, or one of ``django.db.connections``. Django itself is not imported."""

    in_atomic_block: bool

    def cursor(self) -> Any: ...

    def validate_no_broken_transaction(self) -> None: ...


Caller: TypeAlias = Session | scoped_session[Session] | Connection | psycopg.Connection[Any] | DjangoConnection
SESSIONS = (Session, scoped_session)
_T = TypeVar("_T")
_NO_TABLE = psycopg.errors.UndefinedTable, psycopg.errors.InvalidSchemaName


def connection_of(session: Caller, function: str) -> Connection | psycopg.Connection[Any]:
    """Return the session's connection without executing a statement.

    Args:
        function: The calling function's name, for error messages.

    Raises:
        NoTransaction: The connection is in autocommit mode.
        TypeError: The session type is not supported.
    """
    if hasattr(session, "in_atomic_block"):
        session = _unwrap_django(session, function)
    if isinstance(session, psycopg.Connection):
        refuse_autocommit(session)
        return session
    if not isinstance(session, (*SESSIONS, Connection)):
        raise TypeError(
            f"{function} takes a SQLAlchemy Session or Connection, a psycopg connection, or Django's, not "
            f"{type(session).__name__}" + (f"; use `await {function}_async(…)`" if _is_async(session) else "")
        )
    connection = session if isinstance(session, Connection) else session.connection()
    refuse_autocommit(connection.connection.dbapi_connection)
    return connection


def _unwrap_django(django: Any, function: str) -> psycopg.Connection[Any]:
    """Return the driver connection, after Django's checks for the wrong thread and for a broken atomic block."""
    django.validate_no_broken_transaction()
    with django.cursor() as cursor:
        # A psycopg connection's `connection` is itself, so this also unwraps the proxy from `consumer.django`.
        found = getattr(cursor.connection, "connection", None)
    if not isinstance(found, psycopg.Connection):
        raise TypeError(
            f"{function} needs Django on PostgreSQL by psycopg 3, not {type(cursor.connection).__module__}; "
            "Django prefers psycopg 3 where it is installed"
        )
    return found


async def run_sync(session: AsyncCaller, function: str, work: Callable[[Any], _T]) -> _T:
    """Call `work` with the sync counterpart of an async SQLAlchemy session or connection, on any driver.

    Raises:
        TypeError: The session type is not supported.
    """
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session

    if not isinstance(session, AsyncConnection | AsyncSession | async_scoped_session):
        raise TypeError(
            f"{function} takes a SQLAlchemy AsyncSession or AsyncConnection, or a psycopg AsyncConnection, not "
            f"{type(session).__name__}"
        )
    return await (session() if isinstance(session, async_scoped_session) else session).run_sync(work)


def refuse_autocommit(connection: Any) -> None:
    """Require a driver connection to be transactional.

    Raises:
        NoTransaction: It is in autocommit mode and has no explicit transaction open.
    """
    if getattr(connection, "autocommit", False) in (
        False,
        -1,
    ):  # -1: sqlite3's legacy mode, which begins transactions implicitly (rehearsals)
        return
    info = getattr(connection, "info", None)
    if info is not None and getattr(info, "transaction_status", None) == TransactionStatus.INTRANS:
        return
    raise NoTransaction(
        "the connection is in autocommit mode, so this would not be part of the business transaction; "
        "begin one (psycopg: `with connection.transaction()`, Django: `with transaction.atomic()`)"
    )


class MissingTablesTranslator:
    """Translate a missing-table error into one that names the migration command.

    This is a class because a generator-based context manager costs ten times as much on the write path.

    Raises:
        SchemaError: The tables of `branch` do not exist.
    """

    __slots__ = ("branch", "schema")

    def __init__(self, branch: schemas.Branch, schema: str) -> None:
        self.branch, self.schema = branch, schema

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        cause = error.orig if isinstance(error, ProgrammingError) else error
        if isinstance(cause, _NO_TABLE):
            raise schemas.missing_tables_error(self.branch, self.schema) from error


def _is_async(session: object) -> bool:
    return type(session).__name__.startswith("Async") or type(session).__name__ == "async_scoped_session"
