"""SQL for operator queries on dead letters and waiting events.

Invariant: these queries take no row locks. Statements that change rows are in `consumer.ledger.actions`.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import Any

from psycopg import sql

from consumer.ledger.actions import TOPIC, OperatorActions
from consumer.ledger.selection import FailedMessage, Parameters, Selection, where_clause
from consumer.ledger.statements import (
    Connection,
    ConsumerQueries,
    qualify,
)
from outbox.envelope import QUEUE_PREFIX

_DEAD_COLUMNS = f"""
    id, event_id, {TOPIC} AS topic, type, key, version, reason, error_class, error, attempts, first_failed_at,
    created_at, stream, stream_id, cut, NULL::timestamptz, NULL::timestamptz, causes
"""
_WAITING_COLUMNS = """
    id, event_id, topic, type, key, version, reason, error_class, error, attempts, first_failed_at, last_failed_at,
    stream, stream_id, false, next_attempt_at, give_up_at, causes
"""


class Operations(ConsumerQueries):
    """Operator queries on one consumer's dead letters and waiting events.

    Attributes:
        actions: The statements that requeue, discard and cancel.
    """

    def __init__(self, consumer: str, schema: str = "public") -> None:
        super().__init__(consumer, schema)
        self.actions = OperatorActions(consumer, schema)

    def now(self, connection: Connection) -> datetime:
        """Return the database's current time."""
        row = connection.execute("SELECT clock_timestamp()", binary=True).fetchone()
        assert row is not None
        now: datetime = row[0]
        return now

    def registered_consumers(self, connection: Connection) -> list[str]:
        """Return the registered consumers. Reads a small table with one row per consumer and topic."""
        statement = "SELECT DISTINCT consumer FROM {consumer_retention} ORDER BY consumer"
        return [consumer for (consumer,) in self._run(connection, statement)]

    def dead_letters(self, connection: Connection, selection: Selection) -> Iterator[FailedMessage]:
        """Stream dead letters by number. Requires a transaction. Scans dead_letters_pkey or sorts index matches."""
        select = f"SELECT {_DEAD_COLUMNS} FROM {{dead_letters}}"
        for row in self._stream(connection, select, *self._where_dead(selection), 1000):
            yield FailedMessage(*row)

    def dead_letters_with_fields(
        self, connection: Connection, selection: Selection
    ) -> Iterator[tuple[FailedMessage, list[bytes]]]:
        """Like `dead_letters`, with alternating raw field names and values. Fetches are small: rows may be large."""
        select = f"SELECT {_DEAD_COLUMNS}, traceback, fields FROM {{dead_letters}}"
        for *row, fields in self._stream(connection, select, *self._where_dead(selection), 10):
            yield FailedMessage(*row), fields

    def waiting(self, connection: Connection, selection: Selection) -> Iterator[FailedMessage]:
        """Like `dead_letters`, for waiting events."""
        where, parameters = where_clause(self.consumer, selection, "topic", "last_failed_at")
        select = f"SELECT {_WAITING_COLUMNS} FROM {{message_failures}}"
        for row in self._stream(connection, select, where, parameters, 1000):
            yield FailedMessage(*row)

    def waiting_with_fields(
        self, connection: Connection, selection: Selection
    ) -> Iterator[tuple[FailedMessage, list[bytes]]]:
        """Like `dead_letters_with_fields`, for waiting events."""
        where, parameters = where_clause(self.consumer, selection, "topic", "last_failed_at")
        select = f"SELECT {_WAITING_COLUMNS}, traceback, fields FROM {{message_failures}}"
        for *row, fields in self._stream(connection, select, where, parameters, 10):
            yield FailedMessage(*row), fields

    def _where_dead(self, selection: Selection) -> tuple[str, Parameters]:
        return where_clause(self.consumer, selection, TOPIC, "created_at")

    def _stream(
        self, connection: Connection, select: str, where: str, parameters: Parameters, fetch_rows: int
    ) -> Iterator[tuple[Any, ...]]:
        with connection.cursor(name="failed_messages", binary=True) as cursor:
            cursor.itersize = fetch_rows
            cursor.execute(qualify(self.schema, f"{select} {where} ORDER BY id LIMIT %(limit)s"), parameters)
            yield from cursor

    def numbers(self, connection: Connection, selection: Selection, by_version: bool) -> Iterator[tuple[int, bool]]:
        """Stream dead letter numbers, and whether each is first for its key. Requires a transaction.

        Args:
            by_version: Sort each key by version. Otherwise sort by number and mark none as first.
        """
        where, parameters = self._where_dead(selection)
        first, order = (
            (
                "key IS NULL OR version IS NULL "
                "OR 1 = row_number() OVER (PARTITION BY topic, key ORDER BY version, id)",
                "topic, key, version, id",
            )
            if by_version
            else ("false", "id")
        )
        statement = f"""
            SELECT id, {first} FROM (
                SELECT id, {TOPIC} AS topic, key, version FROM {{dead_letters}} {where} ORDER BY id LIMIT %(limit)s
            ) selected ORDER BY {order}
        """
        with connection.cursor(name="numbers", binary=True) as cursor:
            cursor.itersize = 5000
            cursor.execute(qualify(self.schema, statement), parameters)
            yield from cursor

    def kinds(self, connection: Connection, selection: Selection, max_kinds: int) -> list[tuple[str, str | None, int]]:
        """Return up to `max_kinds` (reason, type, count) tuples of dead letters, most frequent first."""
        where, parameters = self._where_dead(selection)
        statement = f"""
            SELECT reason, type, count(*)
            FROM (SELECT reason, type FROM {{dead_letters}} {where} ORDER BY id LIMIT %(limit)s) selected
            GROUP BY reason, type ORDER BY 3 DESC, 1, 2 LIMIT %(max_kinds)s
        """
        return self._run(connection, statement, parameters | {"max_kinds": max_kinds}).fetchall()

    def count_blocked(self, connection: Connection, selection: Selection) -> int:
        """Count the later events of these dead letters' keys that are parked on a version gap."""
        where, parameters = self._where_dead(selection)
        statement = f"""
            SELECT count(*) FROM {{message_failures}} w WHERE consumer = %(consumer)s AND reason = 'gap' AND EXISTS (
                SELECT FROM (
                    SELECT {TOPIC} AS topic, key, version FROM {{dead_letters}} {where} ORDER BY id LIMIT %(limit)s
                ) d WHERE d.topic = w.topic AND d.key = w.key AND d.version < w.version)
        """
        [(count,)] = self._run(connection, statement, parameters)
        return int(count)

    def totals(self, connection: Connection) -> list[tuple[str, str, int, float, float | None]]:
        """Summarize waiting events and dead letters by reason. Reads the consumer's rows in both tables.

        Each row has ``waiting`` or ``dead``, the reason, the count, the seconds since the earliest first failure (or
        dead-lettering), and the longest time overdue in seconds.
        """
        statement = """
            SELECT 'waiting', reason, count(*), extract(epoch FROM clock_timestamp() - min(first_failed_at))::float8,
                   greatest(0, extract(epoch FROM clock_timestamp() - min(next_attempt_at)))::float8
            FROM {message_failures} WHERE consumer = %(consumer)s GROUP BY reason
            UNION ALL
            SELECT 'dead', reason, count(*), extract(epoch FROM clock_timestamp() - min(created_at))::float8, NULL
            FROM {dead_letters} WHERE consumer = %(consumer)s GROUP BY reason
            ORDER BY 1 DESC, 2
        """
        return self._run(connection, statement, {"consumer": self.consumer}).fetchall()


def registered_queues(connection: Connection, schema: str) -> list[tuple[str, str]]:
    """Return (consumer, topic) for each registered queue. Reads a small table with one row per consumer and topic."""
    table = sql.Identifier(schema, "consumer_retention")
    query = sql.SQL("SELECT consumer, topic FROM {} WHERE starts_with(topic, %s) ORDER BY 1, 2").format(table)
    return connection.execute(query, (QUEUE_PREFIX,)).fetchall()
