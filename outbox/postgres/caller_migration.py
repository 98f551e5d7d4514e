"""Run the migrations as plain statements in the caller's transaction, on any driver."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import psycopg
from psycopg.rows import tuple_row
from sqlalchemy import Connection

from outbox.postgres import schema as schemas
from outbox.postgres.connections import check_server

#: In a test, the transaction is a savepoint, whose settings would outlive it.
_RESET_TIMEOUTS = ("SET LOCAL lock_timeout TO DEFAULT", "SET LOCAL idle_in_transaction_session_timeout TO DEFAULT")


def upgrade_in_transaction(
    connection: Any, branches: Sequence[schemas.Branch], schema: str, *, timeouts: bool = False
) -> None:
    """Apply the missing revisions. The migration lock is held until the caller's transaction ends.

    Args:
        timeouts: Use those of `schemas.upgrade`, in a transaction that was begun for the migration.
    """
    check_server(int(_execute(connection, "SHOW server_version_num")[0][0]))
    # Earlier releases lock each branch separately, by default in this order.
    for branch in sorted(branches, reverse=True):
        _execute(connection, schemas.migration_lock(branch, schema))
        if timeouts:
            _execute(connection, schemas.LIMIT_LOCK_WAITS, rows=False)
        statements = _prepare(connection, branch, schema)  # may be slow, because it imports Alembic
        if timeouts:
            statements = [schemas.LIMIT_IDLE_TIME, *statements, *_RESET_TIMEOUTS]
        for statement in statements:
            _execute(connection, statement, rows=False)


def _prepare(connection: Connection | psycopg.Connection[Any], branch: schemas.Branch, schema: str) -> list[str]:
    """Create the schema if it is missing, and return the statements of the missing revisions."""
    if _execute(connection, f"SELECT {schemas.exists_sql(schema)}") == [(False,)]:
        _execute(connection, f'CREATE SCHEMA "{schema}"', rows=False)
    since = _revision(connection, branch, schema)
    if since is None and _execute(connection, f"SELECT {schemas.has_tables_sql(branch, schema)}") == [(True,)]:
        raise schemas.missing_revision_error(branch, schema)
    if schemas.is_compatible(since, branch):
        return []
    return schemas.upgrade_statements(branch, schema=schema, since=since)


#: Above READ COMMITTED, the snapshot hides a migration that committed while this one waited for the lock. A unique
#: index still sees its row, so insert the required revision and roll back.
_PROBE = """
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        INSERT INTO {table} VALUES ('{head}');
        RAISE no_data_found;
    END IF;
    EXCEPTION
        WHEN unique_violation THEN PERFORM set_config('outbox.migrated', '{table} {head}', true);
        WHEN no_data_found OR insufficient_privilege OR read_only_sql_transaction THEN NULL;
"""


def _revision(connection: Connection | psycopg.Connection[Any], branch: schemas.Branch, schema: str) -> str | None:
    """Return the revision of the tables, or None if there is none."""
    name, head = f"{branch}_schema_version", schemas.head(branch)
    if _execute(connection, f"SELECT {schemas.exists_sql(schema, name)}") == [(False,)]:
        return None
    table = f'"{schema}".{name}'
    _execute(connection, schemas.do_block(_PROBE.format(table=table, head=head)), rows=False)
    if _execute(connection, "SELECT current_setting('outbox.migrated', true)") == [(f"{table} {head}",)]:
        return head
    revision: str | None = _execute(connection, f"SELECT max(version_num) FROM {table}")[0][0]  # noqa: S608 - checked
    return revision


def _execute(connection: Any, statement: str, rows: bool = True) -> Any:
    result: Any
    if isinstance(connection, psycopg.Connection):
        result = connection.cursor(row_factory=tuple_row).execute(statement.encode())
    elif isinstance(connection, Connection):  # portable: one statement at a time, without placeholder parsing
        result = connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
    else:
        from psycopg2.extensions import cursor  # the connection's own cursor class may return dicts

        result = connection.cursor(cursor_factory=cursor)
        result.execute(statement)
    return [tuple(row) for row in result.fetchall()] if rows else None
