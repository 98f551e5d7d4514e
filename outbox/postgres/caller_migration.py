"""Run the migrations as plain statements in the caller's transaction, on any driver."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import psycopg
from psycopg.rows import tuple_row
from sqlalchemy import Connection

from outbox.postgres import schema as schemas
from outbox.postgres import search_path
from outbox.postgres.connections import check_server
from outbox.postgres.conversions import convert_next
from outbox.postgres.drivers import sqlstate
from outbox.settings.application import stated_schema

#: In a test, the transaction is a savepoint, whose settings would outlive it.
_RESET_TIMEOUTS = ("SET LOCAL lock_timeout TO DEFAULT", "SET LOCAL idle_in_transaction_session_timeout TO DEFAULT")


def schema_to_migrate(connection: Any, branch: schemas.Branch, explicit: str | None = None) -> str:
    """Return the schema that an argument or a variable states, or else ``public``.

    Raises:
        SettingsError: The name is invalid, or the search path is ambiguous.
    """
    if schema := stated_schema(f"{branch.upper()}_SCHEMA", explicit):
        return schema
    [(current,)] = execute(connection, search_path.CURRENT_SCHEMA)
    search_path.refuse_ambiguous(current, branch)
    return "public"


def upgrade_in_transaction(connection: Any, branch_schemas: Mapping[schemas.Branch, str]) -> None:
    """Apply the missing revisions. The migration lock is held until the caller's transaction ends."""
    _check_server(connection)
    execute(connection, schemas.MIGRATION_LOCK)
    for branch, schema in sorted(branch_schemas.items(), reverse=True):
        since = _prepare(connection, branch, schema)
        with schemas.translating_refusal():
            for statement in _statements(branch, schema, since):
                execute(connection, statement)


def upgrade_step(connection: Any, branch: schemas.Branch, schema: str) -> bool:
    """Run one transaction of `schemas.upgrade`, which the caller has begun for it. Return whether it is the last."""
    _check_server(connection)
    execute(connection, schemas.MIGRATION_LOCK)
    execute(connection, schemas.LIMIT_LOCK_WAITS)
    since = _prepare(connection, branch, schema)
    statements = _statements(branch, schema, since)  # may be slow, because it imports Alembic
    execute(connection, schemas.LIMIT_IDLE_TIME)
    if not statements:
        schemas.close_if_reopened(partial(execute, connection), branch, schema)
    has_converted = convert_next(partial(execute, connection), schema, since)
    if not has_converted:
        for statement in statements:
            execute(connection, statement)
    for statement in _RESET_TIMEOUTS:
        execute(connection, statement)
    return not has_converted


def _check_server(connection: Any) -> None:
    [(version,)] = execute(connection, "SHOW server_version_num")
    check_server(int(version))


def _prepare(connection: Any, branch: schemas.Branch, schema: str) -> str | None:
    """Create the schema if it is missing, and check that it can be migrated. Return the tables' revision, if any."""
    if execute(connection, f"SELECT {schemas.exists_sql(schema)}") == [(False,)]:
        execute(connection, f'CREATE SCHEMA "{schema}"')
    since = _revision(connection, branch, schema)
    if since is None and execute(connection, f"SELECT {schemas.has_tables_sql(branch, schema)}") == [(True,)]:
        raise schemas.missing_revision_error(branch, schema)
    if since is not None and not schemas.is_compatible(since, branch):
        schemas.check_choices(partial(execute, connection), branch, schema)
    return since


def _statements(branch: schemas.Branch, schema: str, since: str | None) -> list[str]:
    """Return the statements of the missing revisions."""
    if schemas.is_compatible(since, branch):
        return []
    return schemas.without_new_access(branch, schema, schemas.upgrade_statements(branch, schema=schema, since=since))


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
    if execute(connection, f"SELECT {schemas.exists_sql(schema, name)}") == [(False,)]:
        return None
    table = f'"{schema}".{name}'
    execute(connection, schemas.do_block(_PROBE.format(table=table, head=head)))
    if execute(connection, "SELECT current_setting('outbox.migrated', true)") == [(f"{table} {head}",)]:
        return head
    revision: str | None = execute(connection, f"SELECT max(version_num) FROM {table}")[0][0]  # noqa: S608 - checked
    return revision


def execute(connection: Any, statement: str) -> list[tuple[Any, ...]]:
    """Run a statement without parameters on any driver, and return its rows."""
    if isinstance(connection, Connection):  # portable: one statement at a time, without placeholder parsing
        result = connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
        return [tuple(row) for row in result] if result.returns_rows else []
    cursor: Any
    try:
        if isinstance(connection, psycopg.Connection):
            cursor = connection.cursor(row_factory=tuple_row).execute(statement.encode())
        else:
            from psycopg2.extensions import cursor as plain_cursor  # the connection's own class may return dicts

            cursor = connection.cursor(cursor_factory=plain_cursor)
            cursor.execute(statement)
    except Exception as error:
        if sqlstate(error) == psycopg.errors.LockNotAvailable.sqlstate:
            error.add_note(statement)  # the error does not name the table
        raise
    return list(cursor.fetchall()) if cursor.description else []
