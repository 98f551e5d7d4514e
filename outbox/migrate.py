"""Run the schema migrations from an application's own migrations, such as Alembic's or Django's."""

from __future__ import annotations

from typing import Any

import psycopg
from psycopg.rows import tuple_row
from sqlalchemy import Connection

from outbox.postgres import schema as schemas
from outbox.postgres.connections import check_server
from outbox.postgres.drivers import Caller, connection_of


def migrate(session: Caller, *branches: schemas.Branch, schema: str = "public") -> None:
    """Create or upgrade the tables in the transaction of `session`. Up-to-date tables are unchanged.

    While this waits for a table lock, other sessions queue behind it. If the tables are in use, set ``lock_timeout``
    first, or use `outbox migrate`, which retries.

    Args:
        session: Anything `outbox.record` accepts, such as Alembic's ``op.get_bind()`` or the ``connection`` of Django's
            schema editor.
        branches: ``outbox`` for producers, ``consumer`` for consumers. Defaults to both.
        schema: Schema of the tables.

    Raises:
        NoTransaction: The connection is in autocommit mode.
        SettingsError: The schema name is invalid, or PostgreSQL is too old.
    """
    connection = connection_of(session, "migrate")
    check_server(int(_execute(connection, "SHOW server_version_num")[0][0]))
    for branch in branches or ("outbox", "consumer"):
        _execute(connection, schemas.migration_lock(branch, schema))
        if _execute(connection, f"SELECT to_regnamespace('\"{schema}\"') IS NULL") == [(True,)]:
            _execute(connection, f'CREATE SCHEMA "{schema}"', rows=False)
        table = f'"{schema}".{branch}_schema_version'
        exists = _execute(connection, f"SELECT to_regclass('{table}') IS NOT NULL") == [(True,)]
        since = _execute(connection, f"SELECT max(version_num) FROM {table}")[0][0] if exists else None  # noqa: S608 - checked
        if not schemas.is_compatible(since, branch):
            for statement in schemas.upgrade_statements(branch, schema=schema, since=since):
                _execute(connection, statement, rows=False)


def _execute(connection: Connection | psycopg.Connection[Any], statement: str, rows: bool = True) -> Any:
    result: Any
    if isinstance(connection, psycopg.Connection):
        result = connection.cursor(row_factory=tuple_row).execute(statement.encode())
    else:  # portable across drivers: one statement at a time, without placeholder parsing
        result = connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
    return [tuple(row) for row in result.fetchall()] if rows else None
