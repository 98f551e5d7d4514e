"""Create outbox partitions, and remove expired rows and batches.

Invariants:

* A row is removed only if it is both expired and settled (published, and acknowledged by every group).
* Batches are deleted oldest first, so the remaining numbers have no gaps.
"""

from __future__ import annotations

from psycopg import sql

from outbox.postgres.partitioned_table import Partition
from outbox.postgres.partitions import Partitions, covered_until
from outbox.store.server import is_readable
from outbox.store.statements import Connection, Statements
from outbox.store.windows import Window


class RetentionQueries:
    """Removes expired rows and batches."""

    def __init__(self, statements: Statements, partitions: Partitions) -> None:
        self._sql = statements
        self._partitions = partitions

    def oldest_event_time(self, connection: Connection) -> int:
        """Return the recording time of the oldest retained event, or the current time if there is none.

        The result is in Unix seconds by the database clock, rounded down. Positions and timestamps are assigned
        together, so one primary key probe per partition finds the event.
        """
        row = connection.execute(
            self._sql("""
            SELECT floor(extract(epoch FROM coalesce(
                (SELECT created_at FROM {outbox} ORDER BY position LIMIT 1), clock_timestamp())))::bigint
            """)
        ).fetchone()
        assert row is not None
        return int(row[0])

    def drop_partition(self, connection: Connection, settled: Window, keep_seconds: float) -> str | None:
        """Drop the oldest managed partition that is full, settled and expired, and return its name.

        Rows are settled if visible in `settled.snap` (up to position `after` if the window is open). A partition
        expires when its last row is older than `keep_seconds`. Costs two index probes per partition. See
        `outbox.postgres.partitions.Partitions.drop_oldest`.
        """
        newest = _newest_position(self._sql, connection)
        full = min(newest, settled.after + 1) if settled.open else newest
        query = sql.SQL("""
            SELECT NOT EXISTS (
                SELECT FROM {child} WHERE xid >= pg_snapshot_xmin(%(snap)s::pg_snapshot)
                AND NOT pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot)
            ) AND (SELECT created_at < clock_timestamp() - make_interval(secs => %(keep)s)
                   FROM {child} ORDER BY position DESC LIMIT 1)
            WHERE {fence}
        """)
        parameters = {"snap": settled.snap, "keep": keep_seconds}

        def is_settled(found: Partition) -> bool:
            if found.high > full:
                return False
            child = sql.Identifier(found.schema, found.name)
            row = connection.execute(query.format(child=child, **self._sql.names), parameters).fetchone()
            return bool(row and row[0])  # NULL: the partition is empty and may still receive rows

        return self._partitions.drop_oldest(connection, is_settled)

    def delete_from_default(self, connection: Connection, settled: Window, keep_seconds: float, limit: int) -> int:
        """Delete up to `limit` settled rows older than `keep_seconds` from the default partition.

        See `drop_partition`. Scans the primary key and locks only the deleted rows.
        """
        default = self._partitions.default(connection)
        if default is None:
            return 0
        deleted = connection.execute(
            sql.SQL("""
            DELETE FROM {default} WHERE {fence} AND position = ANY (ARRAY(
                SELECT position FROM {default}
                WHERE pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot) AND (NOT %(open)s OR position <= %(after)s)
                  AND created_at < clock_timestamp() - make_interval(secs => %(keep)s)
                ORDER BY position LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
            """).format(default=default, **self._sql.names),
            {"snap": settled.snap, "open": settled.open, "after": settled.after, "keep": keep_seconds, "limit": limit},
        )
        return deleted.rowcount

    def delete_batches(self, connection: Connection, before: int, keep_seconds: float, limit: int) -> int:
        """Delete up to `limit` of the oldest batches and their outbox_stream rows, leaving no gap.

        Only batches below `before` and sealed more than `keep_seconds` ago qualify. Scans the primary keys from the
        start.
        """
        with connection.transaction():
            row = connection.execute(
                self._sql("""
                WITH oldest AS (
                    SELECT seq, sealed_at FROM {outbox_batch} WHERE seq < %(before)s AND {fence}
                    ORDER BY seq LIMIT %(limit)s
                ), unexpired AS (
                    SELECT min(seq) AS seq FROM oldest
                    WHERE sealed_at >= clock_timestamp() - make_interval(secs => %(keep)s)
                ), deleted AS (
                    DELETE FROM {outbox_batch} b USING oldest, unexpired
                    WHERE b.seq = oldest.seq AND (unexpired.seq IS NULL OR b.seq < unexpired.seq) RETURNING b.seq
                )
                SELECT count(*), max(seq) FROM deleted
                """),
                {"before": before, "keep": keep_seconds, "limit": limit},
            ).fetchone()
            assert row is not None
            if row[0]:
                connection.execute(self._sql("DELETE FROM {outbox_stream} WHERE seq <= %s"), (row[1],))
        return int(row[0])


class PartitionQueries:
    """Creates and inspects the outbox's partitions."""

    def __init__(self, statements: Statements, partitions: Partitions) -> None:
        self._sql = statements
        self._partitions = partitions

    def create(self, connection: Connection, rows: int, ahead: int) -> int:
        """Create partitions of `rows` positions, up to `ahead` beyond the newest position, and return the count.

        See `outbox.postgres.partitions.Partitions.create`.
        """
        newest = _newest_position(self._sql, connection)
        present = self._partitions.present(connection)
        low = max((found.high for found in present if found.low <= newest), default=0)
        if newest - low > 2 * rows:  # after a long relay outage, the gap stays in the default partition
            low = newest - newest % rows
        return self._partitions.create(connection, low, newest + ahead * rows, rows, busy=newest + rows)

    def positions_ahead(self, connection: Connection) -> int:
        """Count the positions after the newest event that range partitions cover without a gap."""
        following = _newest_position(self._sql, connection) + 1
        return covered_until(self._partitions.present(connection), following) - following

    def all(self, connection: Connection) -> list[Partition]:
        """Every partition of the outbox."""
        return self._partitions.present(connection)

    def rows_in_default(self, connection: Connection, limit: int) -> int | None:
        """Count the default partition's rows up to `limit`, or return None if it is missing or unreadable."""
        default = next((found for found in self._partitions.present(connection) if found.default), None)
        if default is None or not is_readable(connection, default.schema, default.name):
            return None
        name = sql.Identifier(default.schema, default.name)
        row = connection.execute(
            sql.SQL("SELECT count(*) FROM (SELECT FROM {} LIMIT %s) held").format(name), (limit,)
        ).fetchone()
        assert row is not None
        return int(row[0])


def _newest_position(statements: Statements, connection: Connection) -> int:
    row = connection.execute(statements("SELECT coalesce(max(position), 0) FROM {outbox}")).fetchone()
    assert row is not None
    return int(row[0])
