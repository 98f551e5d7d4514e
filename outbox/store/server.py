"""Facts about the PostgreSQL server and the current role's privileges.

The queries read only system views and lock no application tables.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import psycopg
from psycopg import sql

from outbox.postgres import poolers
from outbox.store.statements import Connection


@dataclass(frozen=True, slots=True)
class DatabaseFacts:
    """Properties of a PostgreSQL server and the current session.

    Attributes:
        version: ``server_version_num``: 180001 is 18.1.
        pooled: The connection goes through a pooler such as PgBouncer.
        transactions: False if a pooler in statement mode refused a transaction, which also closes the connection.
        keeps_session: The pooler is in session mode. None if there is no pooler or its mode was not determined (see
            `is_session_pooled`).
        ahead_seconds: Server clock minus local clock.
        idle_limit_seconds: ``idle_in_transaction_session_timeout``; 0 if disabled.
        connection_limit: The lowest of the server's, the database's and the role's limits for a non-superuser.
        is_neon: The server is a Neon compute node, whose synchronous standby is the service that stores its WAL.
    """

    version: int
    pooled: bool
    transactions: bool
    ahead_seconds: float
    in_recovery: bool
    read_only: bool
    fsync: bool
    synchronous_commit: str
    idle_limit_seconds: float
    connection_limit: int
    is_neon: bool
    keeps_session: bool | None = None


@contextmanager
def read_only_transaction(connection: Connection, limit_seconds: float = 10) -> Iterator[None]:
    """Open a read-only transaction with a statement timeout."""
    with connection.transaction():
        connection.execute("SET TRANSACTION READ ONLY")
        connection.execute(sql.SQL("SET LOCAL statement_timeout = {}").format(round(limit_seconds * 1000)))
        yield


def database_facts(connection: Connection) -> DatabaseFacts:
    """Query the properties of the server and session."""
    before = time.time()
    [(now,)] = connection.execute("SELECT extract(epoch FROM clock_timestamp())::float8")
    ahead = now - (before + time.time()) / 2
    [row] = connection.execute(
        """
        SELECT current_setting('server_version_num')::integer, pg_backend_pid() <> %s, true, %s::float8,
               pg_is_in_recovery(),
               current_setting('default_transaction_read_only')::boolean, current_setting('fsync')::boolean,
               current_setting('synchronous_commit'),
               (SELECT setting::float8 / 1000 FROM pg_catalog.pg_settings
                WHERE name = 'idle_in_transaction_session_timeout'),
               least(current_setting('max_connections')::integer
                         - current_setting('superuser_reserved_connections')::integer
                         - coalesce(current_setting('reserved_connections', true)::integer, 0),  -- PostgreSQL 16
                     (SELECT nullif(datconnlimit, -1) FROM pg_catalog.pg_database WHERE datname = current_database()),
                     (SELECT nullif(rolconnlimit, -1) FROM pg_catalog.pg_roles WHERE rolname = session_user)),
               coalesce(current_setting('neon.timeline_id', true), '') <> ''
                   AND current_setting('synchronous_standby_names') = 'walproposer'
        """,
        (connection.info.backend_pid, ahead),
    )
    facts = DatabaseFacts(*row)
    try:
        with connection.transaction():
            return facts
    except psycopg.OperationalError as error:
        if not poolers.is_statement_pooling(error):
            raise
        return replace(facts, transactions=False)


def is_session_pooled(connection: Connection, other: Connection) -> bool:
    """Return whether a pooler is in session mode.

    Transaction mode is detected when `connection` changes backend or `other` receives its backend.

    Args:
        other: A second connection through the same pooler. It may block until a backend is free.
    """

    def session(of: Connection) -> Any:
        return of.execute("SELECT pg_backend_pid()").fetchone()

    backend = session(connection)
    for _ in range(30):
        time.sleep(random.random() / 1000)  # jitter: a third client may be using the backend in lockstep
        if session(connection) != backend:
            return False
        with other.transaction():
            if session(other) == backend:
                return False
    return True


def unused_slots(connection: Connection) -> list[str]:
    """Return inactive replication slots. They retain WAL, and dead rows too if they hold a snapshot."""
    rows = connection.execute(
        "SELECT slot_name::text FROM pg_catalog.pg_replication_slots WHERE NOT active AND restart_lsn IS NOT NULL "
        "ORDER BY slot_name"
    )
    return [name for (name,) in rows]


def may_partition(connection: Connection, schema: str, table: str) -> bool:
    """Return whether the current role can create and drop partitions of a table.

    This requires ownership, CREATE on the schema and EXECUTE on the row triggers' functions, which partitions inherit.
    """
    row = connection.execute(
        """
        SELECT bool_and(pg_has_role(c.relowner, 'USAGE') AND has_schema_privilege(n.oid, 'CREATE') AND NOT EXISTS (
            SELECT FROM pg_catalog.pg_trigger t
            WHERE t.tgrelid = c.oid AND NOT t.tgisinternal AND t.tgtype & 1 = 1
                AND NOT has_function_privilege(t.tgfoid, 'EXECUTE')))
        FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname = %s AND c.relname IN (%s, %s)
        """,
        (schema, table, f"{table}_default"),
    ).fetchone()
    return bool(row and row[0])
