"""Compose and execute the statements that name a copy's table.

Keys and payloads are `bound`, so that one rejected row does not put the others in the server's log. No statement is
prepared, so each is planned for the table's present size, which a fill changes faster than ANALYZE notices.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

import msgspec
import psycopg
from psycopg import sql
from psycopg.rows import tuple_row

from consumer.ledger.bound_values import as_parameters, bound
from consumer.ledger.statements import ApplicationConnection, Connection, uncached

#: See `Processor.transaction`.
Transaction = Callable[[], AbstractContextManager[Connection]]

_P = ParamSpec("_P")
_T = TypeVar("_T")


class Query(Protocol):
    """See `Gateway.query`."""

    def __call__(self, work: Callable[Concatenate[Connection, _P], _T], *args: _P.args, **kwargs: _P.kwargs) -> _T: ...


def query(connection: Connection | ApplicationConnection, statement: str) -> list[tuple[Any, ...]]:
    """Execute a statement, which may have `bound` values, and return its rows."""
    if isinstance(connection, ApplicationConnection):
        return list(connection.execute(statement))
    with uncached(connection):
        cursor = psycopg.RawCursor(connection, row_factory=tuple_row).execute(*as_parameters(statement))
    return cursor.fetchall() if cursor.description else []


def identifier(*names: str) -> str:
    return sql.Identifier(*names).as_string(None)


def literal(value: object) -> str:
    return sql.quote(value)


def bound_json(value: object) -> str:
    """Return a `bound` expression of type json."""
    return f"{bound(msgspec.json.encode(value).decode())}::json"
