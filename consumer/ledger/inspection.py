"""Read-only queries across all consumers in a schema, for `outbox.extension`.

A result of None means that the table is missing from the schema or unreadable.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from typing import Any, LiteralString

from psycopg import Connection, sql

from outbox.extension import FailureRecord, LedgerRow


def ledger_rows(
    connection: Connection[Any], schema: str, event_id: uuid.UUID, consumers: Iterable[str]
) -> list[LedgerRow] | None:
    """Return an event's ledger rows for `consumers` and all registered consumers, with one index probe each."""
    if not (
        _readable(connection, schema, "processed_messages") and _readable(connection, schema, "consumer_retention")
    ):
        return None
    query = sql.SQL("""
        SELECT consumer, outcome, processed_at FROM {ledger}
        WHERE event_id = %s AND consumer = ANY (ARRAY(SELECT consumer FROM {known} UNION SELECT unnest(%s::text[])))
        ORDER BY consumer
    """).format(ledger=sql.Identifier(schema, "processed_messages"), known=sql.Identifier(schema, "consumer_retention"))
    with connection.cursor(binary=True) as cursor:
        return [LedgerRow(*row) for row in cursor.execute(query, (event_id, list(consumers)))]


def dead_letters(connection: Connection[Any], schema: str, event_id: uuid.UUID) -> list[FailureRecord] | None:
    """Return an event's dead letters, using an index."""
    return _failures(connection, schema, "dead_letters", "created_at, NULL::timestamptz", event_id)


def waiting_events(connection: Connection[Any], schema: str, event_id: uuid.UUID) -> list[FailureRecord] | None:
    """Return an event's retrying and parked rows. Scans all currently waiting events."""
    return _failures(connection, schema, "message_failures", "last_failed_at, next_attempt_at", event_id)


def count_dead_letters(connection: Connection[Any], schema: str) -> dict[tuple[str, str], int] | None:
    """Count dead letters by stream and consumer. Scans the table."""
    return _count(connection, schema, "dead_letters")


def count_waiting_events(connection: Connection[Any], schema: str) -> dict[tuple[str, str], int] | None:
    """Count retrying and parked events by stream and consumer. Scans the table."""
    return _count(connection, schema, "message_failures")


def subscriptions(connection: Connection[Any], schema: str) -> list[tuple[str, str, int]] | None:
    """Return (consumer, topic, ledger retention in seconds) for every subscription."""
    table = sql.Identifier(schema, "consumer_retention")
    if not _readable(connection, schema, "consumer_retention"):
        return None
    query = sql.SQL("SELECT consumer, topic, retention_seconds FROM {} ORDER BY consumer, topic").format(table)
    return connection.execute(query).fetchall()


def table_sizes(connection: Connection[Any], schema: str) -> dict[str, int]:
    """Return the size in bytes of each existing consumer table, including indexes and partitions."""
    rows = connection.execute(
        """
        SELECT c.relname::text, sum(pg_total_relation_size(tree.relid))::bigint
        FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
             CROSS JOIN LATERAL (
                SELECT c.oid AS relid WHERE c.relkind = 'r'
                UNION ALL SELECT relid FROM pg_partition_tree(c.oid) WHERE c.relkind = 'p'
             ) tree
        WHERE n.nspname = %s
          AND c.relname IN ('processed_messages', 'entity_versions', 'message_failures', 'dead_letters')
        GROUP BY c.relname
        """,
        (schema,),
    )
    return dict(rows.fetchall())


def _failures(
    connection: Connection[Any], schema: str, table: str, time_columns: LiteralString, event_id: uuid.UUID
) -> list[FailureRecord] | None:
    if not _readable(connection, schema, table):
        return None
    query = sql.SQL("""
        SELECT consumer, id, stream, reason, attempts, error_class, error, first_failed_at, {}
        FROM {} WHERE event_id = %s ORDER BY id
    """).format(sql.SQL(time_columns), sql.Identifier(schema, table))
    with connection.cursor(binary=True) as cursor:
        return [FailureRecord(*row) for row in cursor.execute(query, (event_id,))]


def _count(connection: Connection[Any], schema: str, table: str) -> dict[tuple[str, str], int] | None:
    if not _readable(connection, schema, table):
        return None
    rows = connection.execute(
        sql.SQL("SELECT stream, consumer, count(*) FROM {} GROUP BY stream, consumer").format(
            sql.Identifier(schema, table)
        )
    )
    return {(stream, consumer): number for stream, consumer, number in rows}


def _readable(connection: Connection[Any], schema: str, table: str) -> bool:
    """Return whether the table exists and is readable. Avoids to_regclass, which fails without schema USAGE."""
    row = connection.execute(
        "SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace "
        "WHERE n.nspname = %s AND c.relname = %s "
        "AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')",
        (schema, table),
    ).fetchone()
    return row is not None
