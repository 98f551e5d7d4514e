"""Event lookups for replay, reconciliation and tracing.

All queries are read-only. There is no index on event ID, topic or key, so each query documents what it scans.
"""

from __future__ import annotations

import uuid
from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, LiteralString, cast

from outbox.envelope.event_filter import EventFilter
from outbox.store.batches import BatchQueries
from outbox.store.filters import CONTEXT_PAIRS, filter_condition, read_context
from outbox.store.statements import Connection, Row, Statements, fetch_rows, stream_rows
from outbox.store.windows import BEGINNING, INITIAL_WINDOW, Window


@dataclass(frozen=True, slots=True)
class Recorded:
    """The event fields that reconciliation compares with a ledger.

    Attributes:
        run_at: A job's scheduled time as the producer wrote it, or None to run immediately.
    """

    id: uuid.UUID
    position: int
    type: str
    created_at: datetime
    run_at: str | None
    topic: str
    key: str | None


@dataclass(frozen=True, slots=True)
class OutboxRow:
    """An outbox row without its payload.

    Attributes:
        xid: ID of the recording transaction.
        run_at: See `Recorded`.
    """

    id: uuid.UUID
    position: int
    xid: str
    topic: str
    type: str
    key: str | None
    version: int | None
    payload_bytes: int
    run_at: str | None
    recorded_at: datetime
    context: dict[str, str] = field(default_factory=dict, hash=False)


#: Selects the argument of `_outbox_row`.
_OUTBOX_ROW: LiteralString = f"""
    SELECT event_id, position, xid::text, topic, type, key, version, octet_length(data),
           CASE WHEN starts_with(topic, 'queue/') THEN headers ->> 'runat' END, created_at, {CONTEXT_PAIRS}
    FROM {{outbox}}"""  # noqa: S608 - only a constant is interpolated
#: Whether event ``e`` is in batch ``b`` or an earlier one.
_IS_SEALED: LiteralString = """(
    pg_visible_in_snapshot(e.xid, b.prev) OR pg_visible_in_snapshot(e.xid, b.snap) AND b.last >= e.position)"""


@dataclass(frozen=True, slots=True)
class SealedBatch:
    """A batch summary for display."""

    seq: int
    events: int
    sealed_at: datetime


@dataclass(frozen=True, slots=True)
class SelectionSummary:
    """A topic's selected events: their count, range of recording times and last position."""

    topic: str
    events: int
    oldest: datetime
    newest: datetime
    last: int


def _outbox_row(row: Sequence[Any]) -> OutboxRow:
    *columns, context_pairs = row
    return replace(OutboxRow(*columns), context=read_context(context_pairs))


class EventQueries:
    """Operator queries on outbox rows."""

    def __init__(self, statements: Statements, batches: BatchQueries) -> None:
        self._sql = statements
        self._batches = batches

    def select(self, connection: Connection, parameters: dict[str, Any]) -> list[Row]:
        """Return up to `limit` committed rows above position `after`, ending with the row that reaches `bytes`.

        Filters by `up_to_position`, `topic`, `key`, `type`, `ids`, `positions`, `since`, `until` and the batch range;
        None matches all. Scans the primary key, because further indexes would slow writers.
        """
        return fetch_rows(
            connection,
            self._sql("""
            SELECT data, {row}
            FROM (
                SELECT *, sum(octet_length(data)) OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) AS bytes
                FROM {outbox} WHERE {selected} ORDER BY position LIMIT %(limit)s
            ) page
            WHERE bytes - octet_length(data) < %(bytes)s ORDER BY position
            """),
            parameters,
        )

    def summarize(self, connection: Connection, parameters: dict[str, Any]) -> list[SelectionSummary]:
        """Summarize the rows that match `select`, by topic. Scans the whole outbox above `after`."""
        rows = connection.execute(
            self._sql("""
            SELECT topic, count(*), min(created_at), max(created_at), max(position) FROM {outbox} WHERE {selected}
            GROUP BY topic ORDER BY topic
            """),
            parameters,
        )
        return [SelectionSummary(*row) for row in rows]

    def now(self, connection: Connection) -> datetime:
        """The time by the database's clock."""
        [row] = connection.execute("SELECT clock_timestamp()", binary=True)
        return cast(datetime, row[0])

    def recorded(self, connection: Connection, topics: Sequence[str], since: datetime) -> Iterator[Recorded]:
        """Stream the events recorded since `since`, by ID and position. Needs a transaction; sorts the outbox."""
        query = self._sql("""
            SELECT event_id, position, type, created_at,
                   CASE WHEN starts_with(topic, 'queue/') THEN headers ->> 'runat' END, topic, key FROM {outbox}
            WHERE created_at >= %s AND topic = ANY (%s) ORDER BY event_id, position
        """)
        for row in stream_rows(connection, "recorded", query, (since, list(topics))):
            yield Recorded(*row)

    def versions_of(
        self, connection: Connection, keys: Collection[tuple[str, str]]
    ) -> Iterator[tuple[uuid.UUID, int, str, str, str, int]]:
        """Stream ID, position, topic, type, key and version of the events of (topic, key) pairs.

        The highest version comes first, and among equal ones the earliest. Needs a transaction; scans the outbox.
        """
        query = self._sql("""
            SELECT event_id, position, topic, type, key, version FROM {outbox}
            WHERE (topic, key) IN (SELECT * FROM unnest(%s::text[], %s::text[])) AND version IS NOT NULL
            ORDER BY version DESC, position
        """)
        parameters = ([topic for topic, _ in keys], [key for _, key in keys])
        return stream_rows(connection, "versions", query, parameters)

    def existing_ids(self, connection: Connection, ids: Sequence[uuid.UUID], after: str = BEGINNING) -> set[uuid.UUID]:
        """Return the subset of `ids` in the outbox. Scans the whole table, or the rows that follow snapshot `after`."""
        if not ids:
            return set()
        query = "SELECT event_id FROM {outbox} WHERE event_id = ANY (%s) AND xid >= pg_snapshot_xmin(%s::pg_snapshot)"
        return {event_id for (event_id,) in connection.execute(self._sql(query), (list(ids), after), prepare=False)}

    def unacknowledged_jobs(
        self,
        connection: Connection,
        topic: str,
        type: str | None,
        recorded_by: datetime | None,
        ids: Sequence[uuid.UUID] = (),
    ) -> list[tuple[str, str, str | None]]:
        """Return the ID, type and `Recorded.run_at` of each job that the relay would publish to an empty Redis.

        One statement reads both tables, because jobs move between them. Scans outbox_xid from the queue's first
        unacknowledged batch, and the queue's range of outbox_delayed_pkey.

        Args:
            ids: If there are any, return only these jobs, and probe outbox_delayed_pkey for each.
        """
        start = self._first_unacknowledged(connection, topic)
        query = self._sql("""
            SELECT event_id::text, type, headers ->> 'runat' FROM (
                SELECT event_id, topic, type, headers, created_at FROM {outbox}
                WHERE xid >= pg_snapshot_xmin(%(prev)s::pg_snapshot)
                  AND NOT pg_visible_in_snapshot(xid, %(prev)s::pg_snapshot)
                  AND NOT (pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot) AND position <= %(after)s)
                UNION ALL
                SELECT event_id, topic, type, headers, created_at FROM {outbox_delayed}
            ) job
            WHERE topic = %(topic)s AND (%(type)s::text IS NULL OR type = %(type)s)
              AND (%(recorded_by)s::timestamptz IS NULL OR created_at <= %(recorded_by)s)
              AND (%(ids)s::uuid[] IS NULL OR event_id = ANY (%(ids)s))
        """)
        window = {"prev": start.prev, "snap": start.snap, "after": start.after}
        wanted = {"topic": topic, "type": type, "recorded_by": recorded_by, "ids": list(ids) or None}
        return connection.execute(query, window | wanted, prepare=False).fetchall()  # the plan depends on `ids`

    def _first_unacknowledged(self, connection: Connection, stream: str) -> Window:
        """Return a window that starts at or before the stream's first unacknowledged event."""
        newest = self._batches.newest_valid(connection)  # read first, so that no batch is sealed in between unseen
        if newest is None:
            return INITIAL_WINDOW
        query = self._sql("SELECT coalesce(min(acked), 0) FROM {outbox_group} WHERE stream = %s")
        [(acked,)] = connection.execute(query, (stream,))
        for batch, _ in self._batches.of_stream(connection, stream, acked, 1):
            return Window(batch.prev, batch.snap, batch.after, True)
        return newest.rest

    def retained_since(self, connection: Connection, expired: int = -1) -> datetime | None:
        """Return the time before which retention may have removed events, or None if the outbox never had any.

        Retention can remove every event, but only sealed ones. The time is then up to a day after the newest batch,
        because callers compare it with producers' clocks and processing times. Uses the primary keys.

        Args:
            expired: The result of `RetentionQueries.expired_position` for the streams of interest.
        """
        query = self._sql("""
            SELECT coalesce(
                (SELECT created_at FROM {outbox} WHERE position > %s ORDER BY position LIMIT 1),
                (SELECT least(sealed_at + interval '1 day', clock_timestamp()) FROM {outbox_batch}
                 ORDER BY seq DESC LIMIT 1))
        """)
        row = connection.execute(query, (expired,), binary=True).fetchone()
        return row[0] if row else None

    def positions(self, connection: Connection) -> tuple[int, int]:
        """Return the lowest and highest position, or (0, 0) if empty. Two primary key probes per partition."""
        [(lowest, highest)] = connection.execute(
            self._sql("SELECT coalesce(min(position), 0), coalesce(max(position), 0) FROM {outbox}")
        )
        return lowest, highest

    def position_at(self, connection: Connection, instant: datetime) -> int:
        """Return the first position assigned at or after `instant`, by the database clock.

        Positions and timestamps are assigned together and are almost in the same order, which allows a binary search
        (about 20 primary key probes).
        """
        first, last = self.positions(connection)

        def is_later(position: int) -> bool:
            recorded_at = self.time_at(connection, position)
            return recorded_at is None or recorded_at >= instant

        return first + bisect_left(range(first, last + 1), True, key=is_later)

    def time_at(self, connection: Connection, position: int) -> datetime | None:
        """Return when the first event at or above a position was recorded, if there is one. Uses the primary key."""
        query = self._sql("SELECT created_at FROM {outbox} WHERE position >= %s ORDER BY position LIMIT 1")
        row = connection.execute(query, (position,), binary=True).fetchone()
        return row[0] if row else None

    def find(self, connection: Connection, event_id: uuid.UUID, after: int, last: int) -> OutboxRow | None:
        """Return the first row with this ID at positions (after, last]. Scans that primary key range."""
        row = connection.execute(
            self._sql(
                f"{_OUTBOX_ROW} WHERE position > %s AND position <= %s AND event_id = %s ORDER BY position LIMIT 1"
            ),
            (after, last, event_id),
            binary=True,
        ).fetchone()
        return _outbox_row(row) if row else None

    def newest(self, connection: Connection, wanted: EventFilter, after: int, last: int, limit: int) -> list[OutboxRow]:
        """Return the wanted events at positions (after, last], newest first. Scans the primary key."""
        condition, values = filter_condition(wanted)
        query = self._sql(f"""
            {_OUTBOX_ROW} WHERE position > %(after)s AND position <= %(last)s AND {condition}
            ORDER BY position DESC LIMIT %(limit)s
        """)
        values |= {"after": after, "last": last, "limit": limit}
        with connection.cursor(binary=True) as cursor:
            return [_outbox_row(row) for row in cursor.execute(query, values)]

    def payload(self, connection: Connection, position: int) -> bytes | None:
        """The payload of the event at a position. Uses the primary key."""
        query = self._sql("SELECT data FROM {outbox} WHERE position = %s")
        row = connection.execute(query, (position,), binary=True).fetchone()
        return row[0] if row else None

    def ages(self, connection: Connection, positions: Sequence[int]) -> dict[int, float]:
        """Return, by position, the seconds since each event was sealed, or since it was recorded if it has no batch.

        Uses the primary key, and costs what `sealed_in` does.
        """
        query = self._sql(f"{_OUTBOX_ROW} WHERE position = ANY (%s::bigint[])")
        rows = [_outbox_row(row) for row in connection.execute(query, (list(positions),), binary=True, prepare=False)]
        times = {row.position: row.recorded_at for row in rows}
        times |= {position: batch.sealed_at for position, batch in self.sealed_in(connection, rows).items() if batch}
        now = self.now(connection).timestamp()
        return {position: now - time.timestamp() for position, time in times.items()}

    def sealed_in(self, connection: Connection, rows: Sequence[OutboxRow]) -> dict[int, SealedBatch | None]:
        """Return, by position, the batch of each sealed event, or None if retention has deleted it.

        A sealed row is visible in the snapshots of all later batches, which allows a binary search (about 20 probes of
        outbox_batch_pkey per event, in one statement).
        """
        newest = self._batches.newest_valid(connection)
        if newest is None:
            return {}
        query = self._sql(f"""
            WITH RECURSIVE search (position, xid, low, high) AS (
                SELECT e.position, e.xid, %(oldest)s::bigint, b.seq
                FROM unnest(%(positions)s::bigint[], %(xids)s::text[]::xid8[]) AS e (position, xid)
                JOIN {{outbox_batch}} b ON b.seq = %(newest)s AND {_IS_SEALED}
                UNION ALL
                SELECT e.position, e.xid, CASE WHEN is_sealed THEN low ELSE (low + high) / 2 + 1 END,
                       CASE WHEN is_sealed THEN (low + high) / 2 ELSE high END
                FROM search e LEFT JOIN LATERAL (
                    SELECT {_IS_SEALED} AS is_sealed FROM {{outbox_batch}} b WHERE b.seq = (low + high) / 2 LIMIT 1
                ) AS probe ON true
                WHERE low < high
            )
            SELECT e.position, b.seq, b.events, b.sealed_at FROM search e LEFT JOIN LATERAL (
                SELECT * FROM {{outbox_batch}}
                WHERE seq = high AND NOT pg_visible_in_snapshot(e.xid, prev) AND after < e.position LIMIT 1
            ) AS b ON true
            WHERE low >= high
        """)  # noqa: S608 - only a constant is interpolated
        parameters = {
            "positions": [row.position for row in rows],
            "xids": [row.xid for row in rows],
            "oldest": self._batches.oldest_seq(connection) or newest.seq,
            "newest": newest.seq,
        }
        batches: dict[int, SealedBatch | None] = {}
        for position, seq, *columns in connection.execute(query, parameters, binary=True):
            if seq is None:
                batches[position] = None
            else:
                batches[position] = SealedBatch(seq, *columns)
        return batches
