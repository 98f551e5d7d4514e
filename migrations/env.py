"""Alembic's entry: one script directory, two branches (`outbox`, `consumer`), each with its own version table.

`outbox.postgres.schema` passes the branch, the schema, the operator's choices and the connection as attributes. The
connection is in a transaction that holds the migration lock. Without a connection, the statements are written to the
output buffer.
"""

from __future__ import annotations

from functools import partial

from alembic import context
from sqlalchemy import Connection

from outbox.postgres.caller_migration import execute
from outbox.postgres.conversions import convert_next
from outbox.postgres.schema import (
    LIMIT_IDLE_TIME,
    LIMIT_LOCK_WAITS,
    Branch,
    check_choices,
    choice_statements,
    close_if_reopened,
    exists_sql,
    has_tables_sql,
    is_compatible,
    missing_revision_error,
    statement_after,
    statement_before,
)

attributes = context.config.attributes
schema: str = attributes["schema"]
branch: Branch = attributes["branch"]
connection: Connection | None = attributes.get("connection")

options = {
    "version_table": f"{branch}_schema_version",
    "version_table_schema": schema,
    "transactional_ddl": True,
    "transaction_per_migration": False,
}
quoted = '"' + schema.replace('"', '""') + '"'

if connection is None:
    # With the driver's parameter style, percent signs would be doubled.
    context.configure(
        dialect_name="postgresql", dialect_opts={"paramstyle": "named"}, literal_binds=True, as_sql=True, **options
    )
    context.run_migrations(schema=quoted)
else:
    # CREATE SCHEMA IF NOT EXISTS would require the CREATE privilege on the database even if the schema exists.
    if not connection.exec_driver_sql(f"SELECT {exists_sql(schema)}").scalar():
        connection.exec_driver_sql(f"CREATE SCHEMA {quoted}")
    connection.exec_driver_sql(LIMIT_LOCK_WAITS)
    connection.exec_driver_sql(LIMIT_IDLE_TIME)
    context.configure(connection=connection, **options)
    revisions = context.get_context().get_current_heads()
    if not revisions and connection.exec_driver_sql(f"SELECT {has_tables_sql(branch, schema)}").scalar():
        raise missing_revision_error(branch, schema)
    run = partial(execute, connection)
    choosing = choice_statements(branch, schema, attributes["choices"])
    for statement in choosing:
        run(statement)
    is_current = any(is_compatible(revision, branch) for revision in revisions)
    if is_current:
        close_if_reopened(run, branch, schema)
    elif revisions:
        check_choices(run, branch, schema)
    has_converted = convert_next(run, schema, max(revisions, default=None))
    if not has_converted and not is_current:
        run(statement_before(branch, schema))
        context.run_migrations(schema=quoted)
        for statement in (*choosing, statement_after(branch, schema)):
            run(statement)
    attributes["is_finished"] = not has_converted
    (attributes["revision"],) = context.get_context().get_current_heads()
