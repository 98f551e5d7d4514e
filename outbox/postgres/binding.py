"""Bind parameters on the server, on an application's psycopg connection that binds them on the client.

PostgreSQL logs the text of a failed statement, but not its parameters, so a payload must not become part of the text.
Django's connections bind on the client by default. psycopg2 cannot do otherwise.

Such a connection never prepares a statement, whatever its ``prepare_threshold``, and may rely on that behind a pooler.
These cursors do not prepare either, and need one round trip, as the connection's own do.

They also replace a ``RawCursor``, which does not understand the ``%s`` placeholders of our statements.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Self

import psycopg
from psycopg.rows import tuple_row


class _Cursor(psycopg.Cursor[Any]):
    __slots__ = ()

    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        return super().execute(query, params, **options | {"prepare": False})


class _AsyncCursor(psycopg.AsyncCursor[Any]):
    __slots__ = ()

    async def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        return await super().execute(query, params, **options | {"prepare": False})


def binding_cursor(connection: psycopg.Connection[Any]) -> psycopg.Cursor[Any]:
    """Return a cursor of tuples that binds ``%s`` on the server: if possible the connection's, which may be traced."""
    cursor = connection.cursor(row_factory=tuple_row)
    if not isinstance(cursor, psycopg.ClientCursor | psycopg.RawCursor):
        return cursor
    if lend_cursor := getattr(connection, "lend_cursor", None):  # a handler's view, which must see every statement
        lent: psycopg.Cursor[Any] = lend_cursor(partial(_Cursor, row_factory=tuple_row))
        return lent
    return _Cursor(connection, row_factory=tuple_row)


def async_binding_cursor(connection: psycopg.AsyncConnection[Any]) -> psycopg.AsyncCursor[Any]:
    """`binding_cursor` for an async connection."""
    cursor = connection.cursor(row_factory=tuple_row)
    if isinstance(cursor, psycopg.AsyncClientCursor | psycopg.AsyncRawCursor):
        return _AsyncCursor(connection, row_factory=tuple_row)
    return cursor


@contextmanager
def next_cursor_binding(connection: Any) -> Iterator[None]:
    """Make the next cursor of any driver's connection bind on the server, if the driver can.

    This is for SQLAlchemy, which creates the cursor itself. Later cursors, such as those of its hooks, are unchanged.
    """
    own = getattr(connection, "cursor_factory", None)
    if not (isinstance(own, type) and issubclass(own, psycopg.ClientCursor | psycopg.AsyncClientCursor)):
        yield
        return

    def create_cursor(real: Any, **options: Any) -> _Cursor | _AsyncCursor:
        connection.cursor_factory = own
        if isinstance(real, psycopg.AsyncConnection):
            return _AsyncCursor(real, **options)
        return _Cursor(real, **options)

    connection.cursor_factory = create_cursor
    try:
        yield
    finally:
        connection.cursor_factory = own
