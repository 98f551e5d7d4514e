"""Producer-side SQL: the writer's insert and the relay's queries.

Invariants:

* Outbox rows are inserted once and stay unchanged until retention removes them. There are two exceptions:
  `outbox.postgres.partitions` moves rows out of the default partition, and `outbox.store.moves` replaces the transaction IDs of
  another cluster.
* The relay reads **windows between two snapshots**, as PgQ does: the rows visible in `snap` and not in `prev`, ordered
  by position. Positions are assigned before commit, so a last-position cursor would miss late commits. Reading up to
  the oldest running transaction would stall on any open transaction and break per-key order.
* Windows miss nothing, because every committed row first becomes visible in some snapshot. They preserve per-key commit
  order, because transactions that change the same key block each other: the later event is never in an earlier window,
  and has the higher position within a window.
* A **sealed** batch is (prev, snap, after, last]. Every read returns the same rows in the same order, because
  visibility in a given snapshot never changes.
* ``outbox_batch.seq`` is unique and has no gaps. If two relays seal the same number, one fails.

All names are schema-qualified. The statements work in autocommit mode, through a transaction pooler, and with an empty
search_path.
"""

from __future__ import annotations

import random
import time
import uuid
from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from functools import lru_cache
from operator import itemgetter
from typing import Any, Final, LiteralString

import psycopg
from psycopg import sql

from outbox.envelope import ROW
from outbox.errors import AlreadySealed
from outbox.postgres import schema as schemas
from outbox.postgres.partitions import Partition, Partitions, covered_until
from outbox.postgres.schema import COLUMNS
from outbox.store import moves

Connection = psycopg.Connection[Any]
Row = tuple[Any, ...]  #: `outbox.envelope.ROW`, then position and topic
KEY, POSITION, TOPIC = ROW.index("key"), len(ROW), len(ROW) + 1

#: Maximum events that `Store.look` fetches in a single statement.
_FEW: Final = 20
#: A snapshot in which nothing is visible.
BEGINNING: Final = "1:1:"
_ROW: Final = (
    "event_id::text, type, key, version::text, content_type, "
    """to_char("time" AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'), source, headers::text, position, topic"""
)
_IN_WINDOW: Final = (
    "NOT pg_visible_in_snapshot(xid, %(prev)s::pg_snapshot) AND pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot)"
)
_SELECTED: Final = (
    "position > %(after)s AND (%(up_to_position)s::bigint IS NULL OR position <= %(up_to_position)s::bigint)"
    " AND (%(topic)s::text IS NULL OR topic = %(topic)s)"
    " AND (%(key)s::text IS NULL OR key = %(key)s) AND (%(type)s::text IS NULL OR type = %(type)s)"
    " AND (%(ids)s::uuid[] IS NULL OR event_id = ANY (%(ids)s::uuid[]))"
    " AND (%(positions)s::bigint[] IS NULL OR position = ANY (%(positions)s::bigint[]))"
    " AND (%(since)s::timestamptz IS NULL OR created_at >= %(since)s)"
    " AND (%(until)s::timestamptz IS NULL OR created_at < %(until)s)"
    # Batch range: rows sealed up to the last batch, excluding those sealed before the first.
    " AND (%(prev)s::pg_snapshot IS NULL OR xid >= pg_snapshot_xmin(%(prev)s::pg_snapshot)"
    " AND NOT pg_visible_in_snapshot(xid, %(prev)s::pg_snapshot)"
    " AND (position > %(batch_after)s::bigint OR NOT pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot))"
    " AND (pg_visible_in_snapshot(xid, %(last_prev)s::pg_snapshot)"
    " OR position <= %(last)s::bigint AND pg_visible_in_snapshot(xid, %(last_snap)s::pg_snapshot)))"
)
#: The server's timeline, in the first 8 hexadecimal digits of the name of a WAL file.
_TIMELINE: Final = "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer"
_BATCH: Final = "b.seq, b.token::text, b.epoch, b.prev::text, b.snap::text, b.after, b.last, b.done, b.events"


@dataclass(frozen=True, slots=True)
class Window:
    """The relay's read cursor: rows visible in `snap` and not in `prev`, at positions above `after`.

    `open` is true if such rows may remain. A closed window only carries `prev` forward.
    """

    prev: str
    snap: str
    after: int
    open: bool


@dataclass(frozen=True, slots=True)
class Batch:
    """A sealed batch; `done` if it is the last of its window."""

    seq: int
    token: str
    epoch: int
    prev: str
    snap: str
    after: int
    last: int
    done: bool
    events: int

    @property
    def rest(self) -> Window:
        """The window from which to continue after this batch."""
        if self.done:
            return Window(prev=self.snap, snap=self.snap, after=self.last, open=False)
        return Window(prev=self.prev, snap=self.snap, after=self.last, open=True)


@dataclass(frozen=True, slots=True)
class StreamPart:
    """A stream's share of a batch."""

    stream: str
    lanes: int
    events: int


@dataclass(frozen=True, slots=True)
class Group:
    """A consumer group, which has acknowledged its stream up to batch `acked`."""

    stream: str
    name: str
    acked: int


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


#: Selects the fields of `OutboxRow`.
_OUTBOX_ROW: LiteralString = """
    SELECT event_id, position, xid::text, topic, type, key, version, octet_length(data),
           CASE WHEN starts_with(topic, 'queue/') THEN headers ->> 'runat' END, created_at
    FROM {outbox}"""


@dataclass(frozen=True, slots=True)
class SealedBatch:
    """A batch summary for display."""

    seq: int
    events: int
    sealed_at: datetime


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


@dataclass(frozen=True, slots=True)
class SelectionSummary:
    """A topic's selected events: their count, range of recording times and last position."""

    topic: str
    events: int
    oldest: datetime
    newest: datetime
    last: int


@dataclass(frozen=True, slots=True)
class StreamHead:
    """A stream's newest batch, and the topic's lane count when it was sealed."""

    stream: str
    seq: int
    token: str
    lanes: int


@dataclass(frozen=True, slots=True)
class Pause:
    """The reason (``memory`` or ``length``) and duration of a stream's pause."""

    reason: str
    seconds: float


@dataclass(frozen=True, slots=True)
class GroupProgress:
    """A declared group's time since its last progress, and its number of unacknowledged events."""

    stream: str
    name: str
    silent_seconds: float
    events: int


class Store:
    """The queries for one schema. The caller supplies connections in autocommit mode."""

    def __init__(self, schema: str = "public") -> None:
        self.schema = schema
        self._names: dict[str, sql.Composable] = {
            "batch": sql.SQL(_BATCH),
            "row": sql.SQL(_ROW),
            "in_window": sql.SQL(_IN_WINDOW),
            "selected": sql.SQL(_SELECTED),
            "fence": sql.SQL("TRUE"),
        } | {
            name: sql.Identifier(schema, name)
            for name in ("outbox", "outbox_batch", "outbox_stream", "outbox_epoch", "outbox_group", "outbox_pause")
        }
        self._partitions = Partitions(schema, "outbox", "position")
        self._composed: dict[str, sql.SQL] = {}

    def pin(self, location: moves.Location) -> None:
        """Make the statements that contain ``{fence}`` fail anywhere but at `location`; see `outbox.store.moves.fence`."""
        self._names["fence"] = moves.fence(self.schema, location)
        self._composed.clear()

    def _sql(self, statement: str) -> sql.SQL:
        """Fill in names and fragments. Cached as text, because psycopg renders a `Composed` on every execution."""
        composed = self._composed.get(statement)
        if composed is None:
            composed = self._composed[statement] = sql.SQL(sql.SQL(statement).format(**self._names).as_string(None))
        return composed

    # --- reading the outbox ---

    def plan_once(self, connection: Connection) -> None:
        """Force generic plans, because planning over partitions takes three times as long as execution.

        Only index scans are enabled, since a plan may be cached while the tables are still small.
        """
        connection.execute(
            "SELECT set_config(name, value, false) FROM (VALUES ('plan_cache_mode', 'force_generic_plan'), "
            "('enable_seqscan', 'off'), ('enable_bitmapscan', 'off'), ('enable_sort', 'off'), ('jit', 'off')) AS settings (name, value)"
        )

    def advance(self, connection: Connection, window: Window) -> Window:
        """Return the window after a closed one: open if new rows are visible, otherwise closed with a newer `prev`.

        Scans outbox_xid twice (two probes per partition when idle) and locks no rows. Both xid bounds are needed, or
        every poll would scan a bulk transaction's uncommitted rows. MATERIALIZED prevents the planner from scanning the
        primary key for the minimum position.
        """
        row = connection.execute(
            self._sql("""
            WITH fresh AS MATERIALIZED (
                SELECT position FROM {outbox}
                WHERE xid >= pg_snapshot_xmax(%(prev)s::pg_snapshot) AND xid < pg_snapshot_xmax(pg_current_snapshot())
                UNION ALL
                SELECT position FROM {outbox}
                WHERE xid = ANY (ARRAY(
                    SELECT x FROM pg_snapshot_xip(%(prev)s::pg_snapshot) x
                    WHERE pg_visible_in_snapshot(x, pg_current_snapshot())))
            )
            SELECT pg_current_snapshot()::text, min(position) FROM fresh WHERE {fence}
            """),
            {"prev": window.prev},
        ).fetchone()
        assert row is not None
        snap, low = row
        if low is None:
            return Window(prev=snap, snap=snap, after=window.after, open=False)
        return Window(prev=window.prev, snap=snap, after=low - 1, open=True)

    def look(
        self, connection: Connection, window: Window, rows: int, size_bytes: int
    ) -> tuple[Window, list[Row], bool]:
        """Combine `advance` and the first `page`. A small window takes a single statement, which reduces latency."""
        found = self._rows(
            connection,
            self._sql("""
            WITH fresh AS MATERIALIZED (
                (SELECT * FROM {outbox}
                 WHERE xid >= pg_snapshot_xmax(%(prev)s::pg_snapshot) AND xid < pg_snapshot_xmax(pg_current_snapshot())
                 LIMIT %(few)s + 1)
                UNION ALL
                (SELECT * FROM {outbox}
                 WHERE xid = ANY (ARRAY(
                    SELECT x FROM pg_snapshot_xip(%(prev)s::pg_snapshot) x
                    WHERE pg_visible_in_snapshot(x, pg_current_snapshot())))
                 LIMIT %(few)s + 1)
            )
            SELECT page.*, pg_current_snapshot()::text
            FROM (SELECT) AS always
                 LEFT JOIN (SELECT CASE WHEN octet_length(data) <= %(share)s THEN data END, {row} FROM fresh) page ON true
            WHERE {fence}
            """),
            {"prev": window.prev, "few": _FEW, "share": size_bytes // min(_FEW, rows)},
        )
        snap = found[0][-1]
        if found[0][POSITION] is None:
            return Window(prev=snap, snap=snap, after=window.after, open=False), [], True
        if len(found) <= min(_FEW, rows) and all(row[0] is not None for row in found):
            found.sort(key=itemgetter(POSITION))
            return Window(prev=window.prev, snap=snap, after=found[0][POSITION] - 1, open=True), found, True
        window = self.advance(connection, window)
        return window, *self.page(connection, window, rows, size_bytes)

    def page(self, connection: Connection, window: Window, rows: int, size_bytes: int) -> tuple[list[Row], bool]:
        """Return the next rows of an open window, and whether they are its last.

        Stops at `rows` rows, or after the row that reaches `size_bytes` of payload. Scans the primary key from `after`
        and locks no rows.
        """
        parameters = {
            "after": window.after, "prev": window.prev, "snap": window.snap, "rows": rows,
            "bytes": size_bytes, "share": size_bytes // rows,
        }  # fmt: skip
        # If no payload exceeds its share of the limit, skip the running total, which doubles the cost.
        found = self._rows(
            connection,
            self._sql("""
            SELECT CASE WHEN octet_length(data) <= %(share)s THEN data END, {row}
            FROM {outbox} WHERE position > %(after)s AND {in_window} AND {fence} ORDER BY position LIMIT %(rows)s
            """),
            parameters,
        )
        if all(row[0] is not None for row in found):
            return found, len(found) < rows
        found = self._rows(
            connection,
            self._sql("""
            SELECT data, {row}, bytes
            FROM (
                SELECT *, sum(octet_length(data)) OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) AS bytes
                FROM {outbox} WHERE position > %(after)s AND {in_window} AND {fence} ORDER BY position LIMIT %(rows)s
            ) page
            WHERE bytes - octet_length(data) < %(bytes)s
            ORDER BY position
            """),
            parameters,
        )
        return found, len(found) < rows and found[-1][-1] < size_bytes

    def read_again(self, connection: Connection, batch: Batch, topic: str) -> list[Row]:
        """Return one topic's rows of a sealed batch, in order. Scans a primary key range."""
        return self._rows(
            connection,
            self._sql("""
            SELECT data, {row}
            FROM {outbox}
            WHERE position > %(after)s AND position <= %(last)s AND {in_window} AND topic = %(topic)s AND {fence}
            ORDER BY position
            """),
            {
                "after": batch.after, "last": batch.last, "prev": batch.prev, "snap": batch.snap, "topic": topic
            },
        )  # fmt: skip

    @staticmethod
    def _rows(connection: Connection, statement: sql.SQL, parameters: dict[str, Any]) -> list[Row]:
        with connection.cursor(binary=True) as cursor:
            return cursor.execute(statement, parameters).fetchall()

    # --- batches ---

    def seal(self, connection: Connection, batch: Batch, parts: Sequence[StreamPart]) -> Batch:
        """Durably seal a batch with its per-stream counts, and return it with its generated token.

        Raises:
            AlreadySealed: Another relay sealed this number, even if retention has since deleted that batch.
        """
        try:
            row = connection.execute(
                self._sql("""
                WITH sealed AS (
                    INSERT INTO {outbox_batch} (seq, epoch, prev, snap, after, last, done, events, sealed_by)
                    SELECT %s, %s, %s::pg_snapshot, %s::pg_snapshot, %s, %s, %s, %s, pg_current_xact_id()
                    WHERE {fence} AND (SELECT coalesce(max(seq), 0) FROM {outbox_batch}) = %s
                    RETURNING seq, token
                ), parts AS (
                    INSERT INTO {outbox_stream} (stream, seq, lanes, events)
                    SELECT part.stream, sealed.seq, part.lanes, part.events
                    FROM sealed, unnest(%s::text[], %s::integer[], %s::integer[]) AS part (stream, lanes, events)
                )
                SELECT token::text FROM sealed
                """),
                (
                    batch.seq, batch.epoch, batch.prev, batch.snap, batch.after, batch.last, batch.done, batch.events,
                    batch.seq - 1, [p.stream for p in parts], [p.lanes for p in parts], [p.events for p in parts],
                ),
            ).fetchone()  # fmt: skip
        except psycopg.errors.UniqueViolation as error:
            raise AlreadySealed(f"batch {batch.seq} is another relay's") from error
        if row is None:
            raise AlreadySealed(f"batch {batch.seq} does not follow the newest batch")
        return replace(batch, token=row[0])

    def newest(self, connection: Connection) -> Batch | None:
        """The newest sealed batch."""
        return self.batch_up_to(connection, 2**63 - 1)

    def _newest_valid(self, connection: Connection) -> Batch | None:
        """The newest batch, or None in a moved outbox, where every event has to be sealed again."""
        return None if moves.locate(connection, self.schema).moved else self.newest(connection)

    def oldest_seq(self, connection: Connection) -> int | None:
        """Return the oldest retained batch number. Uses outbox_batch_pkey."""
        row = connection.execute(self._sql("SELECT min(seq) FROM {outbox_batch}")).fetchone()
        assert row is not None
        return None if row[0] is None else int(row[0])

    def token(self, connection: Connection, seq: int) -> str | None:
        """Return a batch's token, or None if the batch does not exist. Uses outbox_batch_pkey."""
        query = self._sql("SELECT token::text FROM {outbox_batch} WHERE seq = %s AND {fence}")
        row = connection.execute(query, (seq,)).fetchone()
        return row[0] if row else None

    def ours(self, connection: Connection, labels: Iterable[str]) -> set[str]:
        """Return the labels (`Marker.label`) that match a batch of this outbox or predate its retained batches.

        Uses outbox_batch_pkey.
        """
        pairs = [(int(seq), token) for seq, _, token in (label.partition(":") for label in labels)]
        pairs = [(seq, token) for seq, token in pairs if seq < 2**63]
        if not pairs:
            return set()
        rows = connection.execute(
            self._sql("""
            SELECT label.seq, label.token FROM unnest(%s::bigint[], %s::text[]) AS label (seq, token)
            WHERE EXISTS (SELECT FROM {outbox_batch} b WHERE b.seq = label.seq AND left(b.token::text, 8) = label.token)
                OR label.seq < (SELECT min(seq) FROM {outbox_batch})
            """),
            ([seq for seq, _ in pairs], [token for _, token in pairs]),
        )
        return {f"{seq}:{token}" for seq, token in rows}

    def batches_after(
        self, connection: Connection, stream: str, seq: int, limit: int
    ) -> list[tuple[Batch, StreamPart]]:
        """Return a stream's batches after `seq`, oldest first. Uses outbox_stream_pkey and outbox_batch_pkey."""
        rows = connection.execute(
            self._sql("""
            SELECT {batch}, s.stream, s.lanes, s.events
            FROM {outbox_stream} s JOIN {outbox_batch} b USING (seq)
            WHERE s.stream = %s AND s.seq > %s AND {fence} ORDER BY s.seq LIMIT %s
            """),
            (stream, seq, limit),
        ).fetchall()
        return [(Batch(*row[:9]), StreamPart(*row[9:])) for row in rows]

    def heads(self, connection: Connection) -> list[StreamHead]:
        """Return the newest batch of every stream. Skip-scans outbox_stream_pkey."""
        rows = connection.execute(
            self._sql("""
            WITH RECURSIVE streams AS (
                (SELECT stream FROM {outbox_stream} ORDER BY stream LIMIT 1)
                UNION ALL
                SELECT (SELECT stream FROM {outbox_stream} s WHERE s.stream > streams.stream ORDER BY stream LIMIT 1)
                FROM streams WHERE stream IS NOT NULL
            )
            SELECT streams.stream, head.seq, b.token::text, head.lanes
            FROM streams,
                 LATERAL (SELECT seq, lanes FROM {outbox_stream} s WHERE s.stream = streams.stream
                          ORDER BY seq DESC LIMIT 1) head
                 JOIN {outbox_batch} b ON b.seq = head.seq
            WHERE streams.stream IS NOT NULL AND {fence}
            """)
        ).fetchall()
        return [StreamHead(*row) for row in rows]

    # --- consumer groups ---

    def groups(self, connection: Connection) -> list[Group]:
        """Return all declared groups. Scans the whole table, which has a few rows per stream."""
        rows = connection.execute(
            self._sql("SELECT stream, name, acked FROM {outbox_group} WHERE {fence} ORDER BY stream, name")
        )
        return [Group(*row) for row in rows]

    def progress(self, connection: Connection) -> list[GroupProgress]:
        """Return each declared group's progress. Scans its unacknowledged range of outbox_stream_pkey."""
        rows = connection.execute(
            self._sql("""
            SELECT g.stream, g.name, extract(epoch FROM clock_timestamp() - g.acked_at)::float8,
                   coalesce((SELECT sum(s.events) FROM {outbox_stream} s
                             WHERE s.stream = g.stream AND s.seq > g.acked), 0)::bigint
            FROM {outbox_group} g ORDER BY g.stream, g.name
            """)
        )
        return [GroupProgress(*row) for row in rows]

    def see_groups(self, connection: Connection, groups: Sequence[Group]) -> None:
        """Declare new groups and store their progress; `acked` never decreases.

        An idle group is updated once per minute. Locks rows in key order and uses outbox_group_pkey.
        """
        ordered = sorted(groups, key=lambda group: (group.stream, group.name))
        connection.execute(
            self._sql("""
            INSERT INTO {outbox_group} AS g (stream, name, acked)
            SELECT * FROM unnest(%s::text[], %s::text[], %s::bigint[]) WHERE {fence}
            ON CONFLICT (stream, name) DO UPDATE
            SET acked = greatest(g.acked, excluded.acked), seen_at = clock_timestamp(),
                acked_at = CASE WHEN excluded.acked > g.acked THEN clock_timestamp() ELSE g.acked_at END
            WHERE excluded.acked > g.acked OR g.seen_at < clock_timestamp() - interval '1 minute'
            """),
            ([g.stream for g in ordered], [g.name for g in ordered], [g.acked for g in ordered]),
        )  # fmt: skip

    def drop_group(self, connection: Connection, name: str) -> list[str]:
        """Deregister a group and return the streams it was declared for."""
        rows = connection.execute(self._sql("DELETE FROM {outbox_group} WHERE name = %s RETURNING stream"), (name,))
        return sorted(stream for (stream,) in rows)

    # --- pauses ---

    def pauses(self, connection: Connection) -> dict[str, Pause]:
        """Return the stored pauses. Scans the whole table, which has one row per paused stream."""
        rows = connection.execute(
            self._sql(
                "SELECT stream, reason, extract(epoch FROM clock_timestamp() - since)::float8 FROM {outbox_pause}"
            )
        )
        return {stream: Pause(reason, seconds) for stream, reason, seconds in rows}

    def write_pauses(self, connection: Connection, changes: Mapping[str, str | None]) -> None:
        """Store each stream's pause reason, or delete its pause if the reason is None.

        An unchanged reason keeps its start time. Both statements lock rows in stream order and use outbox_pause_pkey.
        """
        if gone := [stream for stream, reason in changes.items() if not reason]:
            connection.execute(
                self._sql("""
                DELETE FROM {outbox_pause} WHERE stream IN (
                    SELECT stream FROM {outbox_pause} WHERE stream = ANY (%s) ORDER BY stream FOR UPDATE)
                """),
                (gone,),
            )
        if paused := sorted((stream, reason) for stream, reason in changes.items() if reason):
            connection.execute(
                self._sql("""
                INSERT INTO {outbox_pause} AS p (stream, reason) SELECT * FROM unnest(%s::text[], %s::text[])
                ON CONFLICT (stream) DO UPDATE SET reason = excluded.reason, since = clock_timestamp()
                WHERE p.reason <> excluded.reason
                """),
                ([stream for stream, _ in paused], [reason for _, reason in paused]),
            )

    def events_between(self, connection: Connection, stream: str, after: int, last: int) -> int:
        """Count the stream's events in batches (after, last]. Scans that range of outbox_stream_pkey."""
        row = connection.execute(
            self._sql(
                "SELECT coalesce(sum(events), 0) FROM {outbox_stream} WHERE stream = %s AND seq > %s AND seq <= %s"
            ),
            (stream, after, last),
        ).fetchone()
        assert row is not None
        return int(row[0])

    def shares(
        self, connection: Connection, parts: Collection[tuple[str, int, int]]
    ) -> dict[tuple[str, int, int], tuple[int, float | None]]:
        """Return the event count and age for each stream and batch range (after, last].

        The age is the seconds since the first batch was sealed, or None if there is none. Scans those ranges of
        outbox_stream_pkey and probes outbox_batch_pkey.
        """
        rows = connection.execute(
            self._sql("""
            SELECT part.stream, part.after, part.last, coalesce(share.events, 0)::bigint,
                   extract(epoch FROM clock_timestamp() - b.sealed_at)::float8
            FROM unnest(%s::text[], %s::bigint[], %s::bigint[]) AS part (stream, after, last)
                 CROSS JOIN LATERAL (
                    SELECT sum(events) AS events, min(seq) AS first FROM {outbox_stream} s
                    WHERE s.stream = part.stream AND s.seq > part.after AND s.seq <= part.last
                 ) share
                 LEFT JOIN {outbox_batch} b ON b.seq = share.first
            """),
            ([part[0] for part in parts], [part[1] for part in parts], [part[2] for part in parts]),
        )
        return {(stream, after, last): (events, seconds) for stream, after, last, events, seconds in rows}

    # --- epochs ---

    def epoch(self, connection: Connection) -> int:
        """The current epoch."""
        row = connection.execute(self._sql("SELECT max(epoch) FROM {outbox_epoch}")).fetchone()
        assert row is not None
        return int(row[0] or 1)

    def identity(self, connection: Connection) -> str:
        """Return the outbox's identity: the start time of its first epoch, in microseconds.

        It survives restores, promotions and copies, and changes when the tables are recreated.
        """
        row = connection.execute(
            self._sql(
                "SELECT (extract(epoch FROM opened_at) * 1000000)::bigint FROM {outbox_epoch} ORDER BY epoch LIMIT 1"
            )
        ).fetchone()
        return str(row[0]) if row else ""

    def open_epoch(self, connection: Connection, epoch: int) -> None:
        """Open an epoch unless it already exists."""
        connection.execute(
            self._sql("INSERT INTO {outbox_epoch} (epoch, timeline) VALUES (%s, %s) ON CONFLICT (epoch) DO NOTHING"),
            (epoch, self.timeline(connection)),
        )

    def follow_timeline(self, connection: Connection) -> bool:
        """Open an epoch if the server's timeline differs from the newest epoch's. Return whether this call did.

        Raises:
            psycopg.errors.ReadOnlySqlTransaction: The server is a standby.
        """
        opened = connection.execute(
            self._sql("""
            INSERT INTO {outbox_epoch} (epoch, timeline)
            SELECT epoch + 1, %(timeline)s::integer
            FROM (SELECT epoch, timeline FROM {outbox_epoch} ORDER BY epoch DESC LIMIT 1) newest
            WHERE %(timeline)s::integer IS NOT NULL AND timeline IS DISTINCT FROM %(timeline)s::integer
            ON CONFLICT (epoch) DO NOTHING
            """),
            {"timeline": self.timeline(connection)},
        )
        return opened.rowcount > 0

    @staticmethod
    def timeline(connection: Connection) -> int | None:
        """Return the server's timeline, which changes on promotion and point-in-time restore.

        Returns None if it is not reported, as on standbys and some PostgreSQL-compatible services.
        """
        try:
            row = connection.execute(f"SELECT CASE WHEN NOT pg_is_in_recovery() THEN {_TIMELINE} END").fetchone()
        except (
            psycopg.errors.FeatureNotSupported,
            psycopg.errors.InsufficientPrivilege,
            psycopg.errors.UndefinedFunction,
            psycopg.errors.ObjectNotInPrerequisiteState,
        ):
            return None
        return row[0] if row else None

    # --- replay ---

    def select(self, connection: Connection, parameters: dict[str, Any]) -> list[Row]:
        """Return up to `limit` committed rows above position `after`, ending with the row that reaches `bytes`.

        Filters by `up_to_position`, `topic`, `key`, `type`, `ids`, `positions`, `since`, `until` and the batch range;
        None matches all. Scans the primary key, because further indexes would slow writers.
        """
        return self._rows(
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

    def chosen(self, connection: Connection, parameters: dict[str, Any]) -> list[SelectionSummary]:
        """Summarize the rows that match `select`, by topic. Scans the whole outbox above `after`."""
        rows = connection.execute(
            self._sql("""
            SELECT topic, count(*), min(created_at), max(created_at), max(position) FROM {outbox} WHERE {selected}
            GROUP BY topic ORDER BY topic
            """),
            parameters,
        )
        return [SelectionSummary(*row) for row in rows]

    # --- reconciliation ---

    def now(self, connection: Connection) -> datetime:
        """The time by the database's clock."""
        row = connection.execute("SELECT clock_timestamp()", binary=True).fetchone()
        assert row is not None
        found: datetime = row[0]
        return found

    def recorded(self, connection: Connection, topics: Sequence[str], since: datetime) -> Iterator[Recorded]:
        """Stream the events recorded since `since`, ordered by ID. Needs a transaction; scans and sorts the outbox."""
        with connection.cursor(name="recorded", binary=True) as cursor:
            cursor.itersize = 5000
            cursor.execute(
                self._sql("""
                SELECT event_id, position, type, created_at,
                       CASE WHEN starts_with(topic, 'queue/') THEN headers ->> 'runat' END FROM {outbox}
                WHERE created_at >= %s AND topic = ANY (%s) ORDER BY event_id
                """),
                (since, list(topics)),
            )
            for row in cursor:
                yield Recorded(*row)

    def known(self, connection: Connection, ids: Sequence[uuid.UUID]) -> set[uuid.UUID]:
        """Return the subset of `ids` in the outbox. Scans the whole table unless `ids` is empty."""
        if not ids:
            return set()
        rows = connection.execute(self._sql("SELECT event_id FROM {outbox} WHERE event_id = ANY (%s)"), (list(ids),))
        return {event_id for (event_id,) in rows}

    def kept_since(self, connection: Connection) -> datetime | None:
        """Return the recording time of the event at the lowest position, or None if the outbox is empty.

        Retention may have dropped older events. Uses the primary key.
        """
        query = self._sql("SELECT created_at FROM {outbox} ORDER BY position LIMIT 1")
        row = connection.execute(query, binary=True).fetchone()
        return row[0] if row else None

    # --- tracing --- -------------------------------------------------------------------------------------------------

    def positions(self, connection: Connection) -> tuple[int, int]:
        """Return the lowest and highest position, or (0, 0) if empty. Two primary key probes per partition."""
        row = connection.execute(
            self._sql("SELECT coalesce(min(position), 0), coalesce(max(position), 0) FROM {outbox}")
        ).fetchone()
        assert row is not None
        return row[0], row[1]

    def position_at(self, connection: Connection, instant: datetime) -> int:
        """Return the first position assigned at or after `instant`, by the database clock.

        Positions and timestamps are assigned together and are almost in the same order, which allows a binary search
        (about 20 primary key probes).
        """
        query = self._sql("SELECT created_at >= %s FROM {outbox} WHERE position >= %s ORDER BY position LIMIT 1")
        first, last = self.positions(connection)

        def is_later(position: int) -> bool:
            row = connection.execute(query, (instant, position)).fetchone()
            return row is None or bool(row[0])

        return first + bisect_left(range(first, last + 1), True, key=is_later)

    def find(self, connection: Connection, event_id: uuid.UUID, after: int, last: int) -> OutboxRow | None:
        """Return the first row with this ID at positions (after, last]. Scans that primary key range."""
        with connection.cursor(binary=True) as cursor:
            row = cursor.execute(
                self._sql(
                    f"{_OUTBOX_ROW} WHERE position > %s AND position <= %s AND event_id = %s ORDER BY position LIMIT 1"
                ),
                (after, last, event_id),
            ).fetchone()
        return OutboxRow(*row) if row else None

    def newest_events(
        self, connection: Connection, topic: str | None, key: str | None, after: int, last: int, limit: int
    ) -> list[OutboxRow]:
        """Return events by topic, key or both at positions (after, last], newest first. Scans the primary key."""
        query = self._sql(f"""
            {_OUTBOX_ROW} WHERE position > %(after)s AND position <= %(last)s AND (%(topic)s::text IS NULL OR topic = %(topic)s)
                     AND (%(key)s::text IS NULL OR key = %(key)s)
            ORDER BY position DESC LIMIT %(limit)s
        """)
        values = {"after": after, "last": last, "topic": topic, "key": key, "limit": limit}
        with connection.cursor(binary=True) as cursor:
            return [OutboxRow(*row) for row in cursor.execute(query, values)]

    def payload(self, connection: Connection, position: int) -> bytes | None:
        """The payload of the event at a position. Uses the primary key."""
        query = self._sql("SELECT data FROM {outbox} WHERE position = %s")
        row = connection.execute(query, (position,), binary=True).fetchone()
        return row[0] if row else None

    def sealed_in(self, connection: Connection, row: OutboxRow) -> tuple[bool, SealedBatch | None]:
        """Return whether an event is sealed, and its batch unless retention has deleted it.

        A sealed row is visible in the snapshots of all later batches, which allows a binary search (about 20 probes of
        outbox_batch_pkey).
        """
        query = self._sql("""
            SELECT pg_visible_in_snapshot(%(xid)s::xid8, prev), pg_visible_in_snapshot(%(xid)s::xid8, snap)
                   AND last >= %(position)s, seq, events, sealed_at
            FROM {outbox_batch} WHERE seq = %(seq)s
        """)

        def look(seq: int) -> Row | None:
            parameters = {"xid": row.xid, "position": row.position, "seq": seq}
            return connection.execute(query, parameters, binary=True).fetchone()

        def has_it(seq: int) -> bool:
            found = look(seq)
            return found is not None and (found[0] or found[1])

        newest = self._newest_valid(connection)
        if newest is None or not has_it(newest.seq):
            return False, None
        numbers = range(self.oldest_seq(connection) or newest.seq, newest.seq + 1)
        found = look(numbers[bisect_left(numbers, True, key=has_it)])
        return True, None if found is None or found[0] else SealedBatch(*found[2:])

    def ledger_rows(
        self, connection: Connection, schema: str, event_id: uuid.UUID, consumers: Iterable[str]
    ) -> list[LedgerRow] | None:
        """Return an event's ledger rows in `schema`, or None if the tables are missing or unreadable.

        Probes the primary key once for each of `consumers` and each consumer registered in the schema.
        """
        if not (
            _readable(connection, schema, "processed_messages") and _readable(connection, schema, "consumer_retention")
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
            connection, schema, "dead_letters",
            "SELECT consumer, id, stream, reason, attempts, error_class, error, first_failed_at, created_at, NULL::timestamptz"
            " FROM {} WHERE event_id = %s ORDER BY id",
            (event_id,),
        )  # fmt: skip

    def waiting_of(self, connection: Connection, schema: str, event_id: uuid.UUID) -> list[FailureRecord] | None:
        """Return an event's retrying and parked rows, or None as for `ledger_rows`.

        Scans message_failures, which contains only currently waiting events.
        """
        return self._put_aside(
            connection, schema, "message_failures",
            "SELECT consumer, id, stream, reason, attempts, error_class, error, first_failed_at, last_failed_at, next_attempt_at"
            " FROM {} WHERE event_id = %s ORDER BY id",
            (event_id,),
        )  # fmt: skip

    @staticmethod
    def _put_aside(
        connection: Connection, schema: str, table: str, query: LiteralString, parameters: tuple[Any, ...]
    ) -> list[FailureRecord] | None:
        if not _readable(connection, schema, table):
            return None
        with connection.cursor(binary=True) as cursor:
            rows = cursor.execute(sql.SQL(query).format(sql.Identifier(schema, table)), parameters)
            return [FailureRecord(*row) for row in rows]

    # --- status ---

    def unsealed(self, connection: Connection, limit: int) -> dict[str, tuple[int, float]]:
        """Return the number of committed, unsealed events and the age of the oldest in seconds, by topic.

        Counts at most `limit` events in total. Scans outbox_xid from the newest batch's snapshot.
        """
        newest = self._newest_valid(connection)
        rest = newest.rest if newest else Window(BEGINNING, BEGINNING, 0, False)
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
        )
        return {topic: (count, age) for topic, count, age in rows}

    def put_aside(self, connection: Connection, schema: str, table: str) -> dict[tuple[str, str], int] | None:
        """Count the rows of ``dead_letters`` or ``message_failures`` by stream and group.

        Returns None if the table is missing from `schema` or unreadable. Scans the whole table.
        """
        if not _readable(connection, schema, table):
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
        if not _readable(connection, schema, "consumer_retention"):
            return None
        query = sql.SQL("SELECT consumer, topic, retention_seconds FROM {} ORDER BY consumer, topic").format(table)
        return connection.execute(query).fetchall()

    def group_ages(self, connection: Connection) -> dict[tuple[str, str], float]:
        """Return the seconds since `acked` last advanced, by stream and group."""
        rows = connection.execute(
            self._sql("""
            SELECT stream, name, extract(epoch FROM clock_timestamp() - acked_at)::float8 FROM {outbox_group}
            """)
        )
        return {(stream, name): age for stream, name, age in rows}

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

    @property
    def application(self) -> str:
        """The ``application_name`` of this schema's relays, within PostgreSQL's limit of 63 ASCII characters."""
        name = "outbox relay" if self.schema == "public" else f"outbox relay {self.schema}"
        return name.encode("ascii", "replace").decode()[:63]

    def relays(self, connection: Connection) -> int | None:
        """Count this schema's connected relays that are visible to the current role.

        Returns None behind a pooler, whose sessions keep the name of their last client.
        """
        if schemas.is_pooled(connection):
            return None
        row = connection.execute(
            """
            SELECT count(*) FROM pg_catalog.pg_stat_activity
            WHERE application_name = %s AND datname = pg_catalog.current_database()
            """,
            (self.application,),
        ).fetchone()
        assert row is not None
        return int(row[0])

    # --- retention ---

    def oldest(self, connection: Connection) -> int:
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

    def batch_up_to(self, connection: Connection, seq: int) -> Batch | None:
        """Return the newest batch up to `seq`. Scans outbox_batch_pkey backwards."""
        row = connection.execute(
            self._sql("SELECT {batch} FROM {outbox_batch} b WHERE b.seq <= %s AND {fence} ORDER BY b.seq DESC LIMIT 1"),
            (seq,),
        ).fetchone()
        return Batch(*row) if row else None

    def drop_partition(self, connection: Connection, settled: Window, keep_seconds: float) -> str | None:
        """Drop the oldest managed partition that is full, settled and expired, and return its name.

        Rows are settled if visible in `settled.snap` (up to position `after` if the window is open). A partition
        expires when its last row is older than `keep_seconds`. Costs two index probes per partition. See
        `outbox.postgres.partitions.Partitions.drop_oldest`.
        """
        newest = self._newest_position(connection)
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
            row = connection.execute(query.format(child=child, **self._names), parameters).fetchone()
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
            """).format(default=default, **self._names),
            {
                "snap": settled.snap, "open": settled.open, "after": settled.after, "keep": keep_seconds, "limit": limit
            },
        )  # fmt: skip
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
                ), young AS (
                    SELECT min(seq) AS seq FROM oldest
                    WHERE sealed_at >= clock_timestamp() - make_interval(secs => %(keep)s)
                ), deleted AS (
                    DELETE FROM {outbox_batch} b USING oldest, young
                    WHERE b.seq = oldest.seq AND (young.seq IS NULL OR b.seq < young.seq) RETURNING b.seq
                )
                SELECT count(*), max(seq) FROM deleted
                """),
                {"before": before, "keep": keep_seconds, "limit": limit},
            ).fetchone()
            assert row is not None
            if row[0]:
                connection.execute(self._sql("DELETE FROM {outbox_stream} WHERE seq <= %s"), (row[1],))
        return int(row[0])

    # --- partitions ---

    def make_partitions(self, connection: Connection, rows: int, ahead: int) -> int:
        """Create partitions of `rows` positions, up to `ahead` beyond the newest position, and return the count.

        See `outbox.postgres.partitions.Partitions.make`.
        """
        newest = self._newest_position(connection)
        present = self._partitions.present(connection)
        low = max((found.high for found in present if found.low <= newest), default=0)
        if newest - low > 2 * rows:  # after a long relay outage, the gap stays in the default partition
            low = newest - newest % rows
        return self._partitions.make(connection, low, newest + ahead * rows, rows, busy=newest + rows)

    def positions_ahead(self, connection: Connection) -> int:
        """Count the positions after the newest event that range partitions cover without a gap."""
        following = self._newest_position(connection) + 1
        return covered_until(self._partitions.present(connection), following) - following

    def partitions(self, connection: Connection) -> list[Partition]:
        """Every partition of the outbox."""
        return self._partitions.present(connection)

    def _newest_position(self, connection: Connection) -> int:
        row = connection.execute(self._sql("SELECT coalesce(max(position), 0) FROM {outbox}")).fetchone()
        assert row is not None
        return int(row[0])

    def rows_in_default(self, connection: Connection, limit: int) -> int | None:
        """Count the default partition's rows up to `limit`, or return None if it is missing or unreadable."""
        default = next((found for found in self._partitions.present(connection) if found.default), None)
        if default is None or not _readable(connection, default.schema, default.name):
            return None
        name = sql.Identifier(default.schema, default.name)
        row = connection.execute(
            sql.SQL("SELECT count(*) FROM (SELECT FROM {} LIMIT %s) held").format(name), (limit,)
        ).fetchone()
        assert row is not None
        return int(row[0])


def _readable(connection: Connection, schema: str, table: str) -> bool:
    """Return whether the table exists and is readable. Avoids to_regclass, which fails without schema USAGE."""
    row = connection.execute(
        "SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace "
        "WHERE n.nspname = %s AND c.relname = %s "
        "AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')",
        (schema, table),
    ).fetchone()
    return row is not None


@lru_cache(maxsize=256)
def insert(schema: str, events: int) -> LiteralString:
    """Return the writer's psycopg INSERT for `events` rows of `COLUMNS`.

    Cached, because composing it takes as long as a round trip.
    """
    row = sql.SQL("({})").format(sql.SQL(", ").join([sql.Placeholder()] * len(COLUMNS)))
    statement = sql.SQL("INSERT INTO {} ({}) VALUES {}").format(
        sql.Identifier(schema, "outbox"),
        sql.SQL(", ").join(map(sql.Identifier, COLUMNS)),
        sql.SQL(", ").join([row] * events),
    )
    return statement.as_string(None)


# --- doctor queries: system views only, no locks ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class DatabaseFacts:
    """Properties of a PostgreSQL server and the current session.

    Attributes:
        version: ``server_version_num``: 180001 is 18.1.
        pooled: The connection goes through a pooler such as PgBouncer.
        transactions: False if a pooler in statement mode refused a transaction, which also closes the connection.
        keeps_session: The pooler is in session mode. None if there is no pooler or its mode was not determined (see
            `keeps_session`).
        ahead_seconds: Server clock minus local clock.
        sees_sessions: The current role can see the activity of other roles.
        idle_limit_seconds: ``idle_in_transaction_session_timeout``; 0 if disabled.
    """

    version: int
    pooled: bool
    transactions: bool
    ahead_seconds: float
    sees_sessions: bool
    in_recovery: bool
    read_only: bool
    fsync: bool
    synchronous_commit: str
    idle_limit_seconds: float
    keeps_session: bool | None = None


@dataclass(frozen=True, slots=True)
class OpenTransaction:
    """Another session's transaction in the current database.

    Attributes:
        seconds: Transaction age.
        idle_seconds: Time since its last statement finished, or None while one is running.
        holds: It has a snapshot or a transaction ID, which prevents VACUUM from removing newer dead rows.
    """

    pid: int
    application: str
    role: str
    seconds: float
    idle_seconds: float | None
    holds: bool


@contextmanager
def reading(connection: Connection, limit_seconds: float = 10) -> Iterator[None]:
    """Open a read-only transaction with a statement timeout."""
    with connection.transaction():
        connection.execute("SET TRANSACTION READ ONLY")
        connection.execute(sql.SQL("SET LOCAL statement_timeout = {}").format(round(limit_seconds * 1000)))
        yield


def database_facts(connection: Connection) -> DatabaseFacts:
    """Query the properties of the server and session."""
    before = time.time()
    row = connection.execute("SELECT extract(epoch FROM clock_timestamp())::float8").fetchone()
    assert row is not None
    ahead = row[0] - (before + time.time()) / 2
    row = connection.execute(
        """
        SELECT current_setting('server_version_num')::integer, pg_backend_pid() <> %s, true, %s::float8,
               pg_has_role(current_user, 'pg_read_all_stats', 'USAGE'), pg_is_in_recovery(),
               current_setting('default_transaction_read_only')::boolean, current_setting('fsync')::boolean,
               current_setting('synchronous_commit'),
               (SELECT setting::float8 / 1000 FROM pg_catalog.pg_settings
                WHERE name = 'idle_in_transaction_session_timeout')
        """,
        (connection.info.backend_pid, ahead),
    ).fetchone()
    assert row is not None
    facts = DatabaseFacts(*row)
    try:
        with connection.transaction():
            return facts
    except psycopg.OperationalError as error:
        if not schemas.is_statement_pooling(error):
            raise
        return replace(facts, transactions=False)


def keeps_session(connection: Connection, other: Connection) -> bool:
    """Return whether a pooler is in session mode.

    Transaction mode is detected when `connection` changes backend or `other` receives its backend.

    Args:
        other: A second connection through the same pooler. It may block until a backend is free.
    """

    def session(of: Connection) -> Any:
        return of.execute("SELECT pg_backend_pid()").fetchone()

    ours = session(connection)
    for _ in range(30):
        time.sleep(random.random() / 1000)  # jitter: a third client may be using the backend in lockstep
        if session(connection) != ours:
            return False
        with other.transaction():
            if session(other) == ours:
                return False
    return True


def open_transactions(connection: Connection) -> list[OpenTransaction]:
    """Return other sessions' transactions in this database that the current role can see, oldest first."""
    rows = connection.execute(
        """
        SELECT pid, application_name, usename::text, extract(epoch FROM clock_timestamp() - xact_start)::float8,
               CASE WHEN starts_with(state, 'idle') THEN
                   extract(epoch FROM clock_timestamp() - state_change)::float8 END,
               backend_xmin IS NOT NULL OR backend_xid IS NOT NULL
        FROM pg_catalog.pg_stat_activity
        WHERE datname = current_database() AND xact_start IS NOT NULL AND pid <> pg_backend_pid()
          AND backend_type = 'client backend'
        ORDER BY xact_start
        """
    )
    return [OpenTransaction(*row) for row in rows]


def prepared_transactions(connection: Connection) -> list[tuple[str, str, float]]:
    """Return the identifier, owner and age in seconds of this database's prepared transactions."""
    return connection.execute(
        """
        SELECT gid, owner::text, extract(epoch FROM clock_timestamp() - prepared)::float8
        FROM pg_catalog.pg_prepared_xacts WHERE database = current_database() ORDER BY prepared
        """
    ).fetchall()


def unused_slots(connection: Connection) -> list[str]:
    """Return inactive replication slots. They retain WAL, and dead rows too if they hold a snapshot."""
    rows = connection.execute(
        "SELECT slot_name::text FROM pg_catalog.pg_replication_slots WHERE NOT active AND restart_lsn IS NOT NULL "
        "ORDER BY slot_name"
    )
    return [name for (name,) in rows]


def lacking(connection: Connection, schema: str, wanted: Mapping[str, str]) -> list[str]:
    """Return the privileges that the current role lacks, such as ``INSERT on outbox``.

    Args:
        wanted: Comma-separated privileges by table. Missing tables are skipped.
    """
    pairs = [(table, privilege) for table, some in wanted.items() for privilege in some.split(", ")]
    rows = connection.execute(
        """
        SELECT 'USAGE on schema ' || nspname FROM pg_catalog.pg_namespace
        WHERE nspname = %(schema)s AND NOT has_schema_privilege(oid, 'USAGE')
        UNION ALL
        SELECT wanted.privilege || ' on ' || wanted.name
        FROM unnest(%(tables)s::text[], %(privileges)s::text[]) AS wanted (name, privilege)
        JOIN pg_catalog.pg_class c ON c.relname = wanted.name
        JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace AND n.nspname = %(schema)s
        WHERE NOT has_table_privilege(c.oid, wanted.privilege)
        """,
        {"schema": schema, "tables": [table for table, _ in pairs], "privileges": [right for _, right in pairs]},
    )
    return [right for (right,) in rows]


def may_partition(connection: Connection, schema: str, table: str) -> bool:
    """Return whether the current role can create and drop partitions of a table.

    This requires ownership, CREATE on the schema and EXECUTE on the trigger functions.
    """
    row = connection.execute(
        """
        SELECT bool_and(pg_has_role(c.relowner, 'USAGE') AND has_schema_privilege(n.oid, 'CREATE') AND NOT EXISTS (
            SELECT FROM pg_catalog.pg_trigger t
            WHERE t.tgrelid = c.oid AND NOT t.tgisinternal AND NOT has_function_privilege(t.tgfoid, 'EXECUTE')))
        FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname = %s AND c.relname IN (%s, %s)
        """,
        (schema, table, f"{table}_default"),
    ).fetchone()
    return bool(row and row[0])
