"""Read-only queries for status and metrics."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from outbox.postgres import poolers
from outbox.postgres.partitioned_table import relation_sizes
from outbox.store.batches import BatchQueries
from outbox.store.statements import Connection, Statements
from outbox.store.windows import INITIAL_WINDOW
from outbox.text.counts import LowerBound


@dataclass(frozen=True, slots=True)
class DelayedCount:
    """A topic's delayed events. The field names are keys of the status's JSON.

    Attributes:
        events: Those that no relay has moved to the outbox yet.
        due: Those among them whose time has come.
        overdue_seconds: For how long the oldest of those has been both recorded and due, or 0.
    """

    events: int
    due: int = 0
    overdue_seconds: float = 0.0


class StatusQueries:
    """Reports the backlog, table sizes and connected relays."""

    def __init__(self, statements: Statements, batches: BatchQueries, application: str) -> None:
        self._sql = statements
        self._batches = batches
        self._application = application

    def unsealed(self, connection: Connection, limit: int) -> dict[str, tuple[int, float]]:
        """Return the number of committed, unsealed events and the age of the oldest in seconds, by topic.

        Counts at most `limit` events in total, and then returns lower bounds. Scans outbox_xid from the newest batch's
        snapshot.
        """
        newest = self._batches.newest_valid(connection)
        rest = newest.rest if newest else INITIAL_WINDOW
        rows = connection.execute(
            self._sql("""
            SELECT topic, count(*), extract(epoch FROM clock_timestamp() - min(created_at))::float8
            FROM (
                SELECT topic, created_at FROM {outbox}
                WHERE xid >= pg_snapshot_xmin(%(prev)s::pg_snapshot)
                  AND NOT pg_visible_in_snapshot(xid, %(prev)s::pg_snapshot)
                  AND NOT (pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot) AND position <= %(after)s)
                LIMIT %(limit)s
            ) backlog GROUP BY topic
            """),
            {"prev": rest.prev, "snap": rest.snap, "after": rest.after, "limit": limit},
        ).fetchall()
        if sum(count for _, count, _ in rows) == limit:
            return {topic: (LowerBound(count), age) for topic, count, age in rows}
        return {topic: (count, age) for topic, count, age in rows}

    def delayed(self, connection: Connection, topics: Sequence[str], limit: int) -> dict[str, DelayedCount]:
        """Count the topics' delayed events, and return lower bounds for a topic that has its share of `limit`.

        Each topic has a share, so that a large one cannot hide another's overdue events. Scans outbox_delayed_due, and
        needs only the due events' rows.
        """
        if not topics:
            return {}
        share = max(limit // len(topics), 1)
        rows = connection.execute(
            self._sql("""
            SELECT name, events, due, coalesce(extract(epoch FROM statement_timestamp() - due_since), 0)::float8
            FROM unnest(%(topics)s::text[]) AS name, LATERAL (
                SELECT count(*) AS events FROM (
                    SELECT FROM {outbox_delayed} WHERE topic = name ORDER BY due_at LIMIT %(share)s) AS counted
            ) AS every_event, LATERAL (
                SELECT count(*) AS due, min(greatest(due_at, created_at)) AS due_since FROM (
                    SELECT due_at, created_at FROM {outbox_delayed}
                    WHERE topic = name AND due_at <= statement_timestamp() ORDER BY due_at LIMIT %(share)s) AS counted
            ) AS due_events
            WHERE events > 0
            """),
            {"topics": list(topics), "share": share},
        )

        def bounded(count: int) -> int:
            return LowerBound(count) if count == share else count

        return {topic: DelayedCount(bounded(events), bounded(due), max(age, 0.0)) for topic, events, due, age in rows}

    def sizes(self, connection: Connection) -> dict[str, int]:
        """Return the size in bytes of the outbox tables. Queries the file system for each partition."""
        tables = ["outbox", "outbox_delayed", "outbox_batch", "outbox_stream"]
        return relation_sizes(connection, self._sql.schema, tables)

    def relay_count(self, connection: Connection) -> int | None:
        """Count this schema's connected relays. Every role can see their names.

        Returns None behind a pooler, whose sessions keep the name of their last client.
        """
        if poolers.is_pooled(connection):
            return None
        [row] = connection.execute(
            """
            SELECT count(*) FROM pg_catalog.pg_stat_activity
            WHERE application_name = %s AND datname = pg_catalog.current_database()
            """,
            (self._application,),
        )
        return int(row[0])

    def relay_logins(self, connection: Connection) -> list[str]:
        """Return the login roles of the relays that `relay_count` counts. Meaningless behind a pooler."""
        rows = connection.execute(
            """
            SELECT DISTINCT usename::text FROM pg_catalog.pg_stat_activity
            WHERE application_name = %s AND datname = pg_catalog.current_database() AND usename IS NOT NULL
            """,
            (self._application,),
        )
        return sorted(login for (login,) in rows)
