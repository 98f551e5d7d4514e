"""Queries on the consumer's tables."""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, LiteralString

from psycopg import sql

from outbox.store.server import is_readable
from outbox.store.statements import Connection

# TRANSITION: use the queries of the consumer package, and Store.status.sizes


@dataclass(frozen=True, slots=True)
class LedgerRow:
    """An event's outcome in a consumer's ledger: ``applied``, ``waiting``, ``dead``, …"""

    consumer: str
    outcome: str
    processed_at: datetime


@dataclass(frozen=True, slots=True)
class FailureRecord:
    """A dead letter, or an event that is parked or scheduled for retry.

    Attributes:
        number: The row ID used by `consumer dead` and `consumer waiting`.
        stream: The source stream.
        last_failed_at: For a dead letter, the time it was dead-lettered.
        next_attempt_at: None for a dead letter.
    """

    consumer: str
    number: int
    stream: str
    reason: str
    attempts: int
    error_class: str | None
    error: str | None
    first_failed_at: datetime
    last_failed_at: datetime
    next_attempt_at: datetime | None


class ConsumerTableQueries:
    """Base class of `Store` until its callers use the consumer package."""

    schema: str

    def ledger_rows(
        self, connection: Connection, schema: str, event_id: uuid.UUID, consumers: Iterable[str]
    ) -> list[LedgerRow] | None:
        """Return an event's ledger rows in `schema`, or None if the tables are missing or unreadable.

        Probes the primary key once for each of `consumers` and each consumer registered in the schema.
        """
        if not (
            is_readable(connection, schema, "processed_messages")
            and is_readable(connection, schema, "consumer_retention")
        ):
            return None
        query = sql.SQL("""
            SELECT consumer, outcome, processed_at FROM {ledger}
            WHERE event_id = %s AND consumer = ANY (ARRAY(SELECT consumer FROM {known} UNION SELECT unnest(%s::text[])))
            ORDER BY consumer
        """).format(
            ledger=sql.Identifier(schema, "processed_messages"), known=sql.Identifier(schema, "consumer_retention")
        )
        with connection.cursor(binary=True) as cursor:
            return [LedgerRow(*row) for row in cursor.execute(query, (event_id, list(consumers)))]

    def letters_of(self, connection: Connection, schema: str, event_id: uuid.UUID) -> list[FailureRecord] | None:
        """Return an event's dead letters, or None as for `ledger_rows`. Uses dead_letters_event."""
        return self._put_aside(
            connection,
            schema,
            "dead_letters",
            "SELECT consumer, id, stream, reason, attempts, error_class, error, first_failed_at,"
            " created_at, NULL::timestamptz"
            " FROM {} WHERE event_id = %s ORDER BY id",
            (event_id,),
        )

    def waiting_of(self, connection: Connection, schema: str, event_id: uuid.UUID) -> list[FailureRecord] | None:
        """Return an event's retrying and parked rows, or None as for `ledger_rows`.

        Scans message_failures, which contains only currently waiting events.
        """
        return self._put_aside(
            connection,
            schema,
            "message_failures",
            "SELECT consumer, id, stream, reason, attempts, error_class, error, first_failed_at,"
            " last_failed_at, next_attempt_at"
            " FROM {} WHERE event_id = %s ORDER BY id",
            (event_id,),
        )

    @staticmethod
    def _put_aside(
        connection: Connection, schema: str, table: str, query: LiteralString, parameters: tuple[Any, ...]
    ) -> list[FailureRecord] | None:
        if not is_readable(connection, schema, table):
            return None
        with connection.cursor(binary=True) as cursor:
            rows = cursor.execute(sql.SQL(query).format(sql.Identifier(schema, table)), parameters)
            return [FailureRecord(*row) for row in rows]

    def put_aside(self, connection: Connection, schema: str, table: str) -> dict[tuple[str, str], int] | None:
        """Count the rows of ``dead_letters`` or ``message_failures`` by stream and group.

        Returns None if the table is missing from `schema` or unreadable. Scans the whole table.
        """
        if not is_readable(connection, schema, table):
            return None
        rows = connection.execute(
            sql.SQL("SELECT stream, consumer, count(*) FROM {} GROUP BY stream, consumer").format(
                sql.Identifier(schema, table)
            )
        )
        return {(stream, consumer): number for stream, consumer, number in rows}

    def ledgers(self, connection: Connection, schema: str) -> list[tuple[str, str, int]] | None:
        """Return (consumer, topic, ledger retention in seconds) for every subscription.

        Returns None if the table is missing from `schema` or unreadable. Scans the whole table.
        """
        table = sql.Identifier(schema, "consumer_retention")
        if not is_readable(connection, schema, "consumer_retention"):
            return None
        query = sql.SQL("SELECT consumer, topic, retention_seconds FROM {} ORDER BY consumer, topic").format(table)
        return connection.execute(query).fetchall()

    def sizes(self, connection: Connection, schema: str) -> dict[str, int]:
        """Return the size in bytes of the outbox tables and any consumer tables in `schema`.

        Includes indexes and partitions, and queries the file system for each partition.
        """
        rows = connection.execute(
            """
            SELECT c.relname::text, sum(pg_total_relation_size(tree.relid))::bigint
            FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                 CROSS JOIN LATERAL (
                    SELECT c.oid AS relid WHERE c.relkind = 'r'
                    UNION ALL SELECT relid FROM pg_partition_tree(c.oid) WHERE c.relkind = 'p'
                 ) tree
            WHERE (n.nspname = %s AND c.relname IN ('outbox', 'outbox_batch', 'outbox_stream'))
               OR (n.nspname = %s AND c.relname IN
                    ('processed_messages', 'entity_versions', 'message_failures', 'dead_letters'))
            GROUP BY c.relname
            """,
            (self.schema, schema),
        )
        return dict(rows.fetchall())
