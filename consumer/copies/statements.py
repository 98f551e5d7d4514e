"""Compose and execute the statements that name a copy's table.

Keys and payloads are `bound`, so that one rejected row does not put the others in the server's log. No statement is
prepared, so each is planned for the table's present size, which a fill changes faster than ANALYZE notices.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Concatenate, Final, ParamSpec, Protocol, TypeVar

import msgspec
import psycopg
from psycopg import sql
from psycopg.rows import tuple_row

from consumer.ledger.bound_values import as_parameters, bound
from consumer.ledger.statements import ApplicationConnection, Connection, uncached

#: See `Processor.transaction`.
Transaction = Callable[[], AbstractContextManager[Connection]]

#: Consumers of one database can have their tables in different schemas.
_LEDGER_SCHEMAS: Final = """
    SELECT nspname::text FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
    WHERE relname = 'consumer_copies' AND relkind = 'r'
        AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
        AND EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attname = 'fit')
    ORDER BY 1
"""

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


def ledger_schemas(connection: Connection) -> list[str]:
    """Return the schemas in which the role can read ``consumer_copies``."""
    return [schema for (schema,) in query(connection, _LEDGER_SCHEMAS)]


def identifier(*names: str) -> str:
    return sql.Identifier(*names).as_string(None)


def literal(value: object) -> str:
    return sql.quote(value)


def bound_json(value: object) -> str:
    """Return a `bound` expression of type json."""
    return f"{bound(msgspec.json.encode(value).decode())}::json"
