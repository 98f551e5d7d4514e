"""Detection of connection poolers and their limitations."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import psycopg
from psycopg import sql

from outbox.errors import SettingsError

#: No component supports statement pooling.
STATEMENT_POOLING: Final = (
    "PostgreSQL is reached through a pooler in statement mode, which does not support transactions"
)
CHANGE_POOLING: Final = "set pool_mode = transaction (or session) in its configuration, for this database"


@contextmanager
def refusing_statement_pooling() -> Iterator[None]:
    """Translate a pooler's refusal to begin a transaction.

    Raises:
        SettingsError: The pooler is in statement mode.
    """
    try:
        yield
    except Exception as error:
        if is_statement_pooling(error):
            raise SettingsError(f"DATABASE_URL: {STATEMENT_POOLING}; {CHANGE_POOLING}") from error
        raise


def is_statement_pooling(error: Exception) -> bool:
    """Return whether PgBouncer refused a transaction because of its pool mode.

    PgBouncer uses one SQLSTATE for all errors, including outages, so this matches the message, which is never
    localized.
    """
    cause = getattr(error, "orig", error)  # unwrap SQLAlchemy errors
    return isinstance(cause, psycopg.errors.ProtocolViolation) and "statement pooling" in str(cause)


def is_pooled(connection: psycopg.Connection[Any]) -> bool:
    """Return whether the connection goes through a pooler such as PgBouncer."""
    row = connection.execute("SELECT pg_backend_pid()", prepare=False).fetchone()
    return row is None or row[0] != connection.info.backend_pid


def shares_prepared(connection: psycopg.Connection[Any]) -> bool:
    """Return whether a pooler passes prepared statement names through unchanged.

    Clients share backends, and psycopg numbers statements from 0 on every connection, so one client could execute
    another's statement with its own parameters. A pooler that supports prepared statements (PgBouncer 1.21 or newer
    with ``max_prepared_statements``) renames them.

    Args:
        connection: Must be in autocommit mode. On a supporting pooler, the probe leaves one prepared statement behind.
    """
    if not is_pooled(connection):
        return False
    name = f"outbox_{secrets.token_hex(8)}"
    with connection.transaction():
        connection.pgconn.prepare(name.encode(), b"SELECT 1")
        known = "SELECT FROM pg_catalog.pg_prepared_statements WHERE name = %s"
        if connection.execute(known, (name,), prepare=False).fetchone() is None:
            return False
        connection.execute(sql.SQL("DEALLOCATE {}").format(sql.Identifier(name)), prepare=False)
    return True
