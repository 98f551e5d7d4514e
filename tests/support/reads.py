"""Measure the work of a statement, to detect plans that scan a table."""

from __future__ import annotations

from collections.abc import Callable

from psycopg import sql

from outbox.store import Connection

_READS = """
    SELECT sum(pg_stat_get_xact_blocks_fetched(oid) + pg_stat_get_xact_tuples_returned(oid))::int
    FROM pg_class WHERE relnamespace = 'public'::regnamespace
"""


def disable_autovacuum(connection: Connection) -> None:
    """Keep the statistics of all tables as the test leaves them."""
    tables = "SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind = 'r'"
    for (table,) in connection.execute(tables).fetchall():
        connection.execute(sql.SQL("ALTER TABLE {} SET (autovacuum_enabled = false)").format(sql.Identifier(table)))


def count_reads(connection: Connection, call: Callable[[], object], *, commit: bool = False) -> int:
    """Return the sum of the pages and rows that a call reads in tables and indexes. By default, roll it back."""
    with connection.transaction(force_rollback=not commit):
        [(before,)] = connection.execute(_READS)
        call()
        [(after,)] = connection.execute(_READS)
    return int(after - before)
