"""Seal and look up batches.

Invariants:

* ``outbox_batch.seq`` is unique and has no gaps. If two relays seal the same number, one fails.
* A batch and its per-stream counts are inserted by one statement and never updated. For a small window, that can be
  `outbox.store.windows.WindowQueries.poll`.
* A restored database may reuse a batch number. The token distinguishes the two batches.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import msgspec
import psycopg

from outbox.errors import AlreadySealed
from outbox.store import moves
from outbox.store.statements import Connection, Queries
from outbox.store.windows import Batch


@dataclass(frozen=True, slots=True)
class StreamPart:
    """A stream's share of a batch, which was sealed `age_seconds` before it was looked up."""

    stream: str
    lanes: int
    events: int
    age_seconds: float = field(default=0.0, compare=False)


@dataclass(frozen=True, slots=True)
class StreamHead:
    """A stream's newest batch, and the topic's lane count when it was sealed."""

    stream: str
    seq: int
    token: str
    lanes: int


class StreamBatch(NamedTuple):
    """A batch and one stream's share of it."""

    batch: Batch
    share: StreamPart


class BatchQueries(Queries):
    """Queries on ``outbox_batch`` and ``outbox_stream``."""

    def seal(self, connection: Connection, batch: Batch, parts: Sequence[StreamPart]) -> Batch:
        """Durably seal a batch with its per-stream counts, and return it with its generated token.

        Raises:
            AlreadySealed: Another relay sealed this number, even if retention has since deleted that batch.
        """
        statement = self._sql("""
            WITH sealed AS (
                INSERT INTO {outbox_batch} (seq, epoch, prev, snap, after, last, done, events, sealed_by)
                SELECT %(seq)s, %(epoch)s, %(prev)s::pg_snapshot, %(snap)s::pg_snapshot, %(after)s, %(last)s, %(done)s,
                       %(events)s, pg_current_xact_id()
                WHERE {fence} AND (SELECT coalesce(max(seq), 0) FROM {outbox_batch}) + 1 = %(seq)s
                RETURNING seq, token
            ), parts AS (
                INSERT INTO {outbox_stream} (stream, seq, lanes, events)
                SELECT part.stream, sealed.seq, part.lanes, part.events
                FROM sealed, json_to_recordset(%(parts)s::json) AS part (stream text, lanes integer, events integer)
            )
            SELECT token::text FROM sealed
        """)
        parameters = {
            "seq": batch.seq,
            "epoch": batch.epoch,
            "prev": batch.prev,
            "snap": batch.snap,
            "after": batch.after,
            "last": batch.last,
            "done": batch.done,
            "events": batch.events,
            "parts": msgspec.json.encode(parts).decode(),  # psycopg adapts one string much faster than three arrays
        }
        try:
            row = connection.execute(statement, parameters).fetchone()
        except psycopg.errors.UniqueViolation as error:
            raise AlreadySealed(f"batch {batch.seq} was already sealed by another relay") from error
        if row is None:
            raise AlreadySealed(f"batch {batch.seq} does not follow the newest batch")
        return replace(batch, token=row[0])

    def up_to(self, connection: Connection, seq: int) -> Batch | None:
        """Return the newest batch up to `seq`. Scans outbox_batch_pkey backwards."""
        row = connection.execute(
            self._sql("SELECT {batch} FROM {outbox_batch} b WHERE b.seq <= %s AND {fence} ORDER BY b.seq DESC LIMIT 1"),
            (seq,),
        ).fetchone()
        return Batch(*row) if row else None

    def newest(self, connection: Connection) -> Batch | None:
        """The newest sealed batch."""
        return self.up_to(connection, 2**63 - 1)

    def newest_valid(self, connection: Connection) -> Batch | None:
        """The newest batch, or None in a moved outbox, whose snapshots are invalid until it is adopted."""
        if moves.locate(connection, self._sql.schema).moved:
            return None
        return self.newest(connection)

    def end_of_first_epoch(self, connection: Connection, seq: int) -> Batch | None:
        """Return the last batch of the oldest retained epoch, if that epoch ended at or before batch `seq`.

        No failover since then has lost an earlier batch. Scans outbox_batch_pkey backwards from `seq`.
        """
        query = self._sql("""
            WITH oldest AS (SELECT seq, epoch FROM {outbox_batch} ORDER BY seq LIMIT 1)
            SELECT {batch} FROM oldest, (
                SELECT * FROM {outbox_batch} WHERE seq <= %s AND epoch = (SELECT epoch FROM oldest)
                ORDER BY seq DESC LIMIT 1) AS b
            WHERE EXISTS (SELECT FROM {outbox_epoch} WHERE epoch > b.epoch)
              AND NOT EXISTS (SELECT FROM {outbox_batch} WHERE seq = b.seq + 1 AND epoch = b.epoch)
              -- Before outbox_0011, an adoption numbered the batches from 1 again.
              AND NOT EXISTS (SELECT FROM {outbox_epoch} WHERE epoch = b.epoch AND adopted AND oldest.seq = 1)
        """)
        row = connection.execute(query, (seq,)).fetchone()
        return Batch(*row) if row else None

    def is_known(self, connection: Connection, seq: int, token: str) -> bool:
        """Return whether a batch exists in this database or predates the retained batches."""
        if self.token(connection, seq) == token:
            return True
        oldest = self.oldest_seq(connection)
        return oldest is not None and seq < oldest

    def oldest_seq(self, connection: Connection) -> int | None:
        """Return the oldest retained batch number. Uses outbox_batch_pkey."""
        [(seq,)] = connection.execute(self._sql("SELECT min(seq) FROM {outbox_batch}"))
        return None if seq is None else int(seq)

    def token(self, connection: Connection, seq: int) -> str | None:
        """Return a batch's token, or None if the batch does not exist. Uses outbox_batch_pkey.

        The token is random. It distinguishes two batches with the same number, which a restore can produce.
        """
        query = self._sql("SELECT token::text FROM {outbox_batch} WHERE seq = %s AND {fence}")
        row = connection.execute(query, (seq,)).fetchone()
        return row[0] if row else None

    def known_labels(self, connection: Connection, labels: Iterable[str]) -> set[str]:
        """Return the labels (`Marker.label`) that match a batch of this outbox or predate its retained batches.

        Uses outbox_batch_pkey.
        """
        seqs = []
        tokens = []
        for label in labels:
            seq, _, token = label.partition(":")
            if int(seq) < 2**63:  # the range of bigint
                seqs.append(int(seq))
                tokens.append(token)
        if not seqs:
            return set()
        rows = connection.execute(
            self._sql("""
            SELECT label.seq, label.token FROM unnest(%s::bigint[], %s::text[]) AS label (seq, token)
            WHERE EXISTS (SELECT FROM {outbox_batch} b WHERE b.seq = label.seq AND left(b.token::text, 8) = label.token)
                OR label.seq < (SELECT min(seq) FROM {outbox_batch})
            """),
            (seqs, tokens),
        )
        return {f"{seq}:{token}" for seq, token in rows}

    def of_stream(self, connection: Connection, stream: str, seq: int, limit: int) -> list[StreamBatch]:
        """Return a stream's batches after `seq`, oldest first. Uses outbox_stream_pkey and outbox_batch_pkey."""
        rows = connection.execute(
            self._sql("""
            SELECT {batch}, s.stream, s.lanes, s.events, extract(epoch FROM clock_timestamp() - b.sealed_at)::float8
            FROM {outbox_stream} s JOIN {outbox_batch} b USING (seq)
            WHERE s.stream = %(stream)s AND s.seq > %(seq)s AND {fence}
              AND b.seq > %(seq)s  -- or a merge join would start at the oldest batch
            ORDER BY s.seq LIMIT %(limit)s
            """),
            {"stream": stream, "seq": seq, "limit": limit},
        ).fetchall()
        return [StreamBatch(Batch(*row[:9]), StreamPart(*row[9:])) for row in rows]

    def last_sealed_before(self, connection: Connection, after: int, unix_seconds: float) -> int:
        """Return the last of the consecutive batches after `after` that were sealed before a time, or else `after`.

        Scans those batches in outbox_batch_pkey.
        """
        query = self._sql("""
            SELECT coalesce(max(seq), %(after)s) FROM {outbox_batch}
            WHERE seq > %(after)s AND seq < coalesce(
                (SELECT min(seq) FROM {outbox_batch} WHERE seq > %(after)s AND sealed_at >= to_timestamp(%(time)s)),
                9223372036854775807)
        """)
        [(seq,)] = connection.execute(query, {"after": after, "time": unix_seconds})
        return int(seq)

    def last_of_stream(self, connection: Connection, stream: str, seq: int) -> int:
        """Return the number of a stream's newest batch up to `seq`, or 0 if it has none. Uses outbox_stream_pkey."""
        query = self._sql("SELECT coalesce(max(seq), 0) FROM {outbox_stream} WHERE stream = %s AND seq <= %s")
        [(last,)] = connection.execute(query, (stream, seq)).fetchall()
        return int(last)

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

    def events_between(self, connection: Connection, stream: str, after: int, last: int) -> int:
        """Count the stream's events in batches (after, last]. Scans that range of outbox_stream_pkey."""
        [(events,)] = connection.execute(
            self._sql(
                "SELECT coalesce(sum(events), 0) FROM {outbox_stream} WHERE stream = %s AND seq > %s AND seq <= %s"
            ),
            (stream, after, last),
        )
        return int(events)

    def range_totals(
        self, connection: Connection, parts: Collection[tuple[str, int, int]]
    ) -> dict[tuple[str, int, int], tuple[int, float | None]]:
        """Return the event count and age for each stream and batch range (after, last].

        The age is the seconds since the first batch was sealed, or None if there is none. Scans those ranges of
        outbox_stream_pkey and probes outbox_batch_pkey.
        """
        streams = [stream for stream, _, _ in parts]
        afters = [after for _, after, _ in parts]
        lasts = [last for _, _, last in parts]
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
            (streams, afters, lasts),
        )
        return {(stream, after, last): (events, seconds) for stream, after, last, events, seconds in rows}
