"""Read-only queries for status and metrics."""

from __future__ import annotations

from outbox.postgres import poolers
from outbox.postgres.partitioned_table import relation_sizes
from outbox.store.batches import BatchQueries
from outbox.store.statements import Connection, Statements
from outbox.store.windows import INITIAL_WINDOW
from outbox.text.counts import LowerBound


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

    def sizes(self, connection: Connection) -> dict[str, int]:
        """Return the size in bytes of the outbox tables. Queries the file system for each partition."""
        return relation_sizes(connection, self._sql.schema, ["outbox", "outbox_batch", "outbox_stream"])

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
