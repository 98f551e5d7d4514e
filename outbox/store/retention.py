"""Remove expired rows and batches.

Invariants:

* A row is removed only if it is expired and sealed, and its topic has no *backlog* that includes it. A stream's backlog
  is its batches after the last settled one (published, and acknowledged by every group). A paused stream that no group
  reads has none.
* Batches are deleted oldest first, so the remaining numbers have no gaps. A backlog therefore retains the later batches
  of all streams, but not their rows; see `RetentionQueries.expired_position`.
"""

from __future__ import annotations

import functools
import time
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from psycopg import sql

from outbox.postgres.partitioned_table import Partition
from outbox.postgres.partitions import Partitions
from outbox.store.partitions import newest_position
from outbox.store.statements import Connection, Statements
from outbox.store.windows import Window

#: Positions that one statement scans in a partition that cannot be dropped.
_SCANNED_POSITIONS: Final = 20_000
#: A row is *overdue* this long after it expires. A partition that fills faster is dropped before any row is overdue.
_OVERDUE_SECONDS: Final = 20 * 3600
#: Interval at which the search for overdue rows starts over. Its sum with `_OVERDUE_SECONDS` must stay below a day.
_RESCAN_SECONDS: Final = 3600

#: The first and last batch of each backlog. Probes outbox_stream_pkey and outbox_batch_pkey.
_BACKLOGS: Final = """
    WITH backlog AS MATERIALIZED (
        SELECT given.stream, split_part(given.stream, ':', 1) AS topic, first.prev, first.snap, first.after,
               head.prev AS head_prev, head.snap AS head_snap, head.last
        FROM unnest(%(streams)s::text[], %(settled)s::bigint[]) AS given (stream, settled)
             CROSS JOIN LATERAL (SELECT min(seq), max(seq) FROM {outbox_stream} s
                                 WHERE s.stream = given.stream AND s.seq > given.settled) AS seqs
             JOIN {outbox_batch} first ON first.seq = seqs.min JOIN {outbox_batch} head ON head.seq = seqs.max
    )
"""
#: Row `o`, of any topic, was sealed between the first and the last batch of backlog `b`.
_IN_RANGE: Final = """
    o.xid >= pg_snapshot_xmin(b.prev) AND o.xid < pg_snapshot_xmax(b.head_snap)
    AND NOT pg_visible_in_snapshot(o.xid, b.prev)
    AND (o.position > b.after OR NOT pg_visible_in_snapshot(o.xid, b.snap))
    AND (pg_visible_in_snapshot(o.xid, b.head_prev)
         OR o.position <= b.last AND pg_visible_in_snapshot(o.xid, b.head_snap))
"""


@dataclass(frozen=True, slots=True)
class Expiry:
    """The rows that retention may remove.

    Attributes:
        sealed: Rows are sealed if visible in its `snap`, up to position `after` if it is open.
        keep_seconds: The age at which a row expires.
        backlogs: The last settled batch of each stream that has later ones.
    """

    sealed: Window
    keep_seconds: float
    backlogs: Mapping[str, int] = field(default_factory=dict)

    def parameters(self) -> dict[str, Any]:
        window = {"snap": self.sealed.snap, "open": self.sealed.open, "after": self.sealed.after}
        backlogs = {"streams": list(self.backlogs), "settled": list(self.backlogs.values())}
        return window | backlogs | {"keep": self.keep_seconds}


@dataclass(frozen=True, slots=True)
class _Deletion:
    """The number of rows that one statement deleted, and the position at which the scan continues."""

    rows: int
    next_position: int


class RetentionQueries:
    """Removes expired rows and batches."""

    def __init__(self, statements: Statements, partitions: Partitions) -> None:
        self._sql = statements
        self._partitions = partitions
        # By retained partition: the streams that retained it, and the position at which `thin_partition` continues.
        self._thinned: dict[str, tuple[frozenset[str], int]] = {}
        # The current interval of `_RESCAN_SECONDS`, and the position at which `delete_overdue` continues within it.
        self._interval = 0
        self._position = 0

    def oldest_event_time(self, connection: Connection, after: int = -1) -> int:
        """Return the recording time of the oldest retained event after a position, or the current time if none is.

        The result is in Unix seconds by the database clock, rounded down. Positions and timestamps are assigned
        together, so one primary key probe per partition finds the event.
        """
        [row] = connection.execute(
            self._sql("""
            SELECT floor(extract(epoch FROM coalesce(
                (SELECT created_at FROM {outbox} WHERE position > %s ORDER BY position LIMIT 1), clock_timestamp()
            )))::bigint
            """),
            (after,),
        )
        return int(row[0])

    def _last_expired_batch(self, connection: Connection, stream: str) -> int:
        """Return the number of a stream's newest retained batch whose rows have expired, or 0 if there is none.

        A topic's rows expire oldest first, which allows a binary search. Usually reads only the stream's first batch.
        """
        query = self._sql("""
            SELECT s.seq, (SELECT max(seq) FROM {outbox_batch}), (
                SELECT count(*) FROM {outbox} o
                WHERE position > b.after AND position <= b.last AND o.topic = split_part(s.stream, ':', 1)
                  AND NOT pg_visible_in_snapshot(xid, b.prev) AND pg_visible_in_snapshot(xid, b.snap)
            ) >= (
                SELECT sum(events) FROM {outbox_stream} WHERE seq = s.seq AND stream = ANY (ARRAY(
                    SELECT split_part(s.stream, ':', 1) || ':' || generate_series(0, s.lanes - 1)) || s.stream)
            )
            FROM (SELECT * FROM {outbox_stream} WHERE stream = %s AND seq >= %s ORDER BY seq LIMIT 1) s
                 JOIN {outbox_batch} b USING (seq)
        """)

        def next_is_complete(seq: int) -> bool:
            row = connection.execute(query, (stream, seq)).fetchone()
            if row is None:
                return True
            _, _, is_complete = row
            return bool(is_complete)

        first, newest, is_complete = connection.execute(query, (stream, 0)).fetchone() or (0, 0, True)
        if is_complete:
            return 0
        return int(first) + bisect_left(range(first + 1, newest + 1), True, key=next_is_complete)

    def expired_position(self, connection: Connection, streams: Iterable[str]) -> int:
        """Return the position up to which rows of these streams have expired before their batches, or -1.

        Older rows that a backlog retains are no evidence that the outbox is complete since then.
        """
        numbers = [self._last_expired_batch(connection, stream) for stream in streams]
        query = self._sql("SELECT coalesce(max(last), -1) FROM {outbox_batch} WHERE seq = ANY (%s::bigint[])")
        [(position,)] = connection.execute(query, (numbers,)).fetchall()
        return int(position)

    def drop_partition(self, connection: Connection, expiry: Expiry) -> str | None:
        """Drop the oldest managed partition that has expired and is outside every backlog, and return its name.

        See `outbox.postgres.partitions.Partitions.drop_oldest`.
        """
        newest = newest_position(self._sql, connection)

        @functools.cache  # not repeated under the lock: a row that commits meanwhile is not sealed
        def is_retained(partition: Partition) -> bool:
            return bool(self._retaining(connection, partition, expiry))

        def may_drop(partition: Partition) -> bool:
            return self._has_expired(connection, partition, expiry, newest) and not is_retained(partition)

        return self._partitions.drop_oldest(connection, may_drop)

    def thin_partition(self, connection: Connection, expiry: Expiry, limit: int) -> int | None:
        """Delete up to `limit` removable rows from the oldest expired partition that a backlog retains.

        Each partition is scanned once, in steps, and again when the streams that retain it change.

        Returns:
            The number of rows deleted, or None if nothing is left to scan.
        """
        newest = newest_position(self._sql, connection)
        managed = [partition for partition in self._partitions.present(connection) if partition.ours]
        names = {partition.name for partition in managed}
        self._thinned = {name: progress for name, progress in self._thinned.items() if name in names}
        if not expiry.backlogs:
            return None
        for partition in managed:
            if not self._has_expired(connection, partition, expiry, newest):
                continue
            streams = self._retaining(connection, partition, expiry)
            previous, low = self._thinned.get(partition.name, (streams, partition.low))
            if previous != streams:
                low = partition.low
            if streams and low < partition.high:
                high = low + _SCANNED_POSITIONS
                table = sql.Identifier(partition.schema, partition.name)
                relevant = replace(expiry, backlogs={stream: expiry.backlogs[stream] for stream in streams})
                deletion = self._delete_rows(connection, table, relevant, range(low, high), limit)
                self._thinned[partition.name] = (streams, deletion.next_position)
                return deletion.rows
        return None

    def delete_overdue(self, connection: Connection, expiry: Expiry, limit: int) -> int | None:
        """Delete up to `limit` removable rows, starting at an overdue one, from a partition that fills slowly.

        Costs one primary key probe per partition if no row is overdue. Rows that must stay are scanned in steps, and
        again in the next interval. Partitions that have expired are left to `drop_partition` and `thin_partition`.

        Returns:
            The number of rows deleted, or None if nothing is left to scan.
        """
        # The wall clock, unlike the monotonic one, includes the time for which the host was suspended.
        interval = int(time.time() // _RESCAN_SECONDS)
        if interval != self._interval:
            self._interval = interval
            self._position = 0
        newest = newest_position(self._sql, connection)
        for partition in self._partitions.present(connection):
            if not partition.ours or partition.high <= self._position:
                continue
            low = self._next_if_overdue(connection, expiry, max(partition.low, self._position))
            if low is None:
                break
            if low < partition.high and not self._has_expired(connection, partition, expiry, newest):
                high = min(low + _SCANNED_POSITIONS, partition.high)
                table = sql.Identifier(partition.schema, partition.name)
                deletion = self._delete_rows(connection, table, expiry, range(low, high), limit)
                self._position = deletion.next_position
                return deletion.rows
        return None

    def _next_if_overdue(self, connection: Connection, expiry: Expiry, low: int) -> int | None:
        """Return the position of the first row from `low` if that row is overdue. Probes the primary key.

        Reads through the parent, so a role without privileges on the partitions fails only once a row is overdue.
        """
        query = self._sql("""
            SELECT position
            FROM (SELECT position, created_at FROM {outbox} WHERE position >= %s ORDER BY position LIMIT 1) AS next_row
            WHERE created_at < clock_timestamp() - make_interval(secs => %s)
        """)
        row = connection.execute(query, (low, expiry.keep_seconds + _OVERDUE_SECONDS)).fetchone()
        return int(row[0]) if row else None

    def delete_from_default(self, connection: Connection, expiry: Expiry, limit: int) -> int:
        """Delete up to `limit` removable rows from the default partition, and return their number."""
        default = self._partitions.default(connection)
        if not default:
            return 0
        all_positions = range(-(2**63), 2**63 - 1)
        return self._delete_rows(connection, default, expiry, all_positions, limit).rows

    def _has_expired(self, connection: Connection, partition: Partition, expiry: Expiry, newest: int) -> bool:
        """Return whether a partition is full and sealed, and its last row has expired. Costs two index probes."""
        if partition.high > newest:
            return False
        if expiry.sealed.open and partition.high > expiry.sealed.after + 1:
            return False
        # An empty partition was either thinned or is receiving uncommitted rows. The next row's age tells which.
        # Tables are locked in the order of the text. The outbox comes first, as in a drop, or the two would deadlock.
        statement = """
            WITH next_row AS (SELECT created_at FROM {outbox} WHERE position >= %(high)s ORDER BY position LIMIT 1)
            SELECT NOT EXISTS (
                SELECT FROM {partition} WHERE xid >= pg_snapshot_xmin(%(snap)s::pg_snapshot)
                AND NOT pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot)
            ) AND coalesce(
                (SELECT created_at FROM {partition} ORDER BY position DESC LIMIT 1), (SELECT created_at FROM next_row)
            ) < clock_timestamp() - make_interval(secs => %(keep)s)
            WHERE {fence}
        """
        query = self._sql.on_partition(statement, sql.Identifier(partition.schema, partition.name))
        row = connection.execute(query, expiry.parameters() | {"high": partition.high}).fetchone()
        return bool(row and row[0])

    def _retaining(self, connection: Connection, partition: Partition, expiry: Expiry) -> frozenset[str]:
        """Return the streams whose backlog spans rows of a partition.

        Rows of any topic count, because that takes one probe of the xid index per backlog instead of a scan.
        """
        statement = "SELECT stream FROM backlog b, LATERAL (SELECT FROM {partition} o WHERE {in_range} LIMIT 1) o"
        query = self._with_backlogs(statement, sql.Identifier(partition.schema, partition.name))
        return frozenset(stream for (stream,) in connection.execute(query, expiry.parameters()))

    def _with_backlogs(self, statement: str, partition: sql.Identifier) -> sql.SQL:
        return self._sql.on_partition(_BACKLOGS + statement.replace("{in_range}", _IN_RANGE), partition)

    def _delete_rows(
        self, connection: Connection, table: sql.Identifier, expiry: Expiry, positions: range, limit: int
    ) -> _Deletion:
        """Delete up to `limit` removable rows at `positions`.

        Scans the primary key and locks only the deleted rows.
        """
        statement = """
            , deleted AS (
                DELETE FROM {partition} WHERE {fence} AND position = ANY (ARRAY(
                    SELECT position FROM {partition} o
                    WHERE position >= %(low)s AND position < %(high)s
                      AND pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot) AND (NOT %(open)s OR position <= %(after)s)
                      AND created_at < clock_timestamp() - make_interval(secs => %(keep)s)
                      AND (topic NOT IN (SELECT topic FROM backlog)  -- hashed, unlike the subquery below
                           OR NOT EXISTS (SELECT FROM backlog b WHERE b.topic = o.topic AND {in_range}))
                    ORDER BY position LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
                RETURNING position
            )
            SELECT count(*), coalesce(max(position), 0) FROM deleted
        """
        query = self._with_backlogs(statement, table)
        bounds = {"low": positions.start, "high": positions.stop, "limit": limit}
        [(deleted, last)] = connection.execute(query, expiry.parameters() | bounds).fetchall()
        if deleted == limit:
            return _Deletion(deleted, next_position=last + 1)
        return _Deletion(deleted, next_position=positions.stop)

    def delete_batches(self, connection: Connection, before: int, keep_seconds: float, limit: int) -> int:
        """Delete up to `limit` of the oldest batches and their outbox_stream rows, leaving no gap.

        Only batches below `before` and sealed more than `keep_seconds` ago qualify. Scans the primary keys from the
        start.
        """
        with connection.transaction():
            [(deleted, last_seq)] = connection.execute(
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
            )
            if deleted:
                connection.execute(self._sql("DELETE FROM {outbox_stream} WHERE seq <= %s"), (last_seq,))
        return int(deleted)
