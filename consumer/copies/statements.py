"""Compose and execute the statements that name a copy's table.

Values are literals, as on any `ApplicationConnection`. Each statement is therefore planned for the table's present
size, which a fill changes faster than ANALYZE notices.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import msgspec
import psycopg
from psycopg import sql
from psycopg.rows import tuple_row

from consumer.ledger.statements import ApplicationConnection, Connection, uncached

#: See `Processor.transaction`.
Transaction = Callable[[], AbstractContextManager[Connection]]


def query(connection: Connection | ApplicationConnection, statement: str) -> list[tuple[Any, ...]]:
    """Execute a statement without parameters, and return its rows."""
    if isinstance(connection, ApplicationConnection):
        return list(connection.execute(statement))
    with uncached(connection):
        cursor = psycopg.Cursor(connection, row_factory=tuple_row).execute(statement)
    return cursor.fetchall() if cursor.description else []


def identifier(*names: str) -> str:
    return sql.Identifier(*names).as_string(None)


def literal(value: object) -> str:
    return sql.quote(value)


def json_literal(value: object) -> str:
    """Return an untyped literal with the value as JSON."""
    return sql.quote(msgspec.json.encode(value).decode())
