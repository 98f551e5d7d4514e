"""SQL on ``consumer_gaps``: ranges of a stream that the consumer group will not deliver, and this database may lack.

Invariants:

* A stream has at most one gap per consumer and state: ``pending`` is being backfilled, ``skipped`` predates the
  consumer's first start, and ``expired`` is beyond the outbox's retention.
* A skipped gap has the cause ``unverified`` while it guards the consumer's start, and otherwise ``late``. Workers of
  0.9.0 recognize the guard only by that value.
* Every change of a gap's range replaces `request` and is conditional on its old value. A reply from the relay therefore
  takes effect at most once, and never on a gap that was reopened since.
* A stream's position (``consumer_positions``) is not past its pending gap. If a failover undoes a page of the backfill
  and the gap is closed regardless, the gap that the failover opens therefore covers that page.
* A dismissal moves the position past the gap, so no later gap includes the dismissed events. It also moves the start,
  which is the lower bound of the outcomes that workers report.
* Each write is one transaction and one round trip, so a frozen worker holds no lock on this table. Connections use
  autocommit. A write that times out on another session's lock raises ``LockNotAvailable``.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import uuid
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal

from consumer.ledger.statements import Connection, ConsumerQueries, execute, qualify, uuid_array
from outbox.transport.naming import batch_source

Cause = Literal["restored", "unverified", "late"]
State = Literal["pending", "skipped", "expired"]

#: Matches a gap unless its range has changed since it was read.
_UNCHANGED = "consumer = %(consumer)s AND stream = %(stream)s AND request = %(request)s"
#: The guard of an unconditional `Gaps.open`.
_ALWAYS = "SELECT 1"


@dataclass(frozen=True, slots=True)
class Gap:
    """A row of ``consumer_gaps``; see ``migrations/consumer/schema.sql``.

    Attributes:
        idle_seconds: Time since the backfill advanced. None if no relay is known to publish to the stream.
    """

    consumer: str
    stream: str
    state: State
    cause: Cause
    after: str | None
    through: int | None
    remainder: int
    request: uuid.UUID
    events: int | None
    sample: list[uuid.UUID]
    retained_since: datetime | None
    opened_at: datetime
    idle_seconds: float | None

    @property
    def guards_start(self) -> bool:
        """Whether the consumer stated no ``start``, and has yet to begin with the stream."""
        return self.state == "skipped" and self.cause == "unverified"

    @property
    def needs_start(self) -> bool:
        """Whether the consumer does not read the topic, because it would skip events that the outbox retains."""
        return self.guards_start and bool(self.events)


@dataclass(frozen=True, slots=True)
class ExpiredRange:
    """The part of a gap that is beyond the outbox's retention.

    Attributes:
        after: The batch that precedes it; see `Gaps.open`.
        retained_since: When the retained events begin, in Unix seconds.
    """

    after: str | None
    retained_since: int | None


def list_gaps(connection: Connection, schema: str, consumer: str | None = None) -> list[Gap]:
    """Return the gaps of one consumer, or of all. Scans the table, which is usually empty."""
    statement = """
        SELECT consumer, stream, state, cause, after, through, remainder, request, events, sample, retained_since,
               opened_at, extract(epoch FROM clock_timestamp() - progress_at)::float8
        FROM {consumer_gaps} WHERE consumer = coalesce(%s, consumer) ORDER BY consumer, stream, state
    """
    return [Gap(*row) for row in execute(connection, qualify(schema, statement), (consumer,), binary=True)]


def pending_streams(gaps: Iterable[Gap]) -> list[str]:
    """Return the streams whose events the outbox must retain for a backfill, or for the choice of ``start``."""
    return list(dict.fromkeys(gap.stream for gap in gaps if gap.state == "pending" or gap.needs_start))


class Gaps(ConsumerQueries):
    """The gaps of one consumer. Every statement uses a primary key."""

    def all(self, connection: Connection) -> list[Gap]:
        return list_gaps(connection, self.schema, self.consumer)

    def open(self, connection: Connection, stream: str, after: str | None, cause: Cause) -> None:
        """Open a pending gap, or merge with the existing one and restart its backfill.

        The earlier start wins, and so does the cause that comes first in: restored, late, unverified.

        Args:
            after: ``acked/basis`` (see `GroupState`) of the batch through which this database is complete, or None.
        """
        self._open(connection, _ALWAYS, stream=stream, after=after, cause=cause)

    def reopen_skipped(self, connection: Connection, gap: Gap) -> None:
        """Replace a skipped gap with a pending one from the earliest event, unless its request is outdated."""
        delete = f"DELETE FROM {{consumer_gaps}} WHERE {_UNCHANGED} RETURNING 1"
        self._open(connection, delete, stream=gap.stream, request=gap.request, after=None, cause="late")

    def _open(self, connection: Connection, guard: str, stream: str, **values: Any) -> None:
        """Open a gap if the statement `guard` returns a row."""
        statement = f"""
            WITH guard AS ({guard}), reset AS (
                UPDATE {{consumer_positions}} SET position = NULL FROM guard
                WHERE consumer = %(consumer)s AND stream = %(stream)s AND %(after)s::text IS NULL
            )
            INSERT INTO {{consumer_gaps}} AS g (consumer, stream, state, cause, after, progress_at, newest_batch)
            SELECT %(consumer)s, %(stream)s, 'pending', %(cause)s, %(after)s,
                   CASE WHEN %(cause)s = 'restored' AND %(after)s::text IS NOT NULL THEN now() END,
                   (SELECT max((newest_batches -> %(source)s)::bigint) FROM {{consumer_checkpoints}}
                    WHERE consumer = %(consumer)s)
            FROM guard
            ON CONFLICT (consumer, stream, state) DO UPDATE
            SET after = CASE WHEN g.after IS NULL OR excluded.after IS NULL THEN NULL
                             WHEN split_part(excluded.after, '/', 1)::numeric < split_part(g.after, '/', 1)::numeric
                             THEN excluded.after ELSE g.after END,
                cause = CASE WHEN g.cause = 'restored' OR excluded.cause = 'unverified' THEN g.cause
                             ELSE excluded.cause END,
                request = excluded.request, through = NULL, events = NULL, sample = DEFAULT,
                progress_at = coalesce(excluded.progress_at, g.progress_at)
        """
        self._transact(connection, statement, stream=stream, source=batch_source(stream), **values)

    def bounds(self, connection: Connection, gap: Gap) -> tuple[str | None, int | None, float]:
        """Return the `start`, `newest_batch` and `absent_seconds` of a gap's `BackfillRequest`."""
        # Without a position, this database is not known to be complete through any batch, and the stream may never
        # have had an event.
        statement = """
            SELECT CASE WHEN position IS NOT NULL THEN nullif(start, '') END, newest_batch,
                   CASE WHEN position IS NOT NULL OR cause = 'restored'
                        THEN extract(epoch FROM opened_at - updated_at)::float8 END
            FROM {consumer_gaps} LEFT JOIN {consumer_positions} USING (consumer, stream)
            WHERE consumer = %s AND stream = %s AND state = %s
        """
        row = self._run(connection, statement, (self.consumer, gap.stream, gap.state)).fetchone()
        start, newest_batch, absent_seconds = row or (None, None, None)
        return start, newest_batch, absent_seconds or 0.0

    def new_topics(self, connection: Connection, topics: Sequence[str]) -> list[str]:
        """Return the topics for which `Retention.register` has not run."""
        statement = """
            SELECT unnest(%s::text[]) EXCEPT SELECT topic FROM {consumer_retention} WHERE consumer = %s ORDER BY 1
        """
        return [topic for (topic,) in self._run(connection, statement, (list(topics), self.consumer))]

    def skip(
        self, connection: Connection, stream: str, through: int | None, remainder: int, *, guard: bool = False
    ) -> None:
        """Record where a new consumer begins to read, unless another worker already has.

        Args:
            guard: See `Gap.guards_start`. It does not apply to a returning consumer, which has a position.
        """
        statement = """
            INSERT INTO {consumer_gaps} (consumer, stream, state, cause, through, remainder)
            SELECT %(consumer)s, %(stream)s, 'skipped', CASE WHEN %(guard)s AND NOT EXISTS (
                SELECT FROM {consumer_positions} WHERE consumer = %(consumer)s AND stream = %(stream)s
            ) THEN 'unverified' ELSE 'late' END, %(through)s, %(remainder)s
            ON CONFLICT DO NOTHING
        """
        self._transact(connection, statement, stream=stream, through=through, remainder=remainder, guard=guard)

    def end_guard(self, connection: Connection, stream: str) -> None:
        """Let the consumer read a stream, and have its skipped events counted again."""
        statement = """
            UPDATE {consumer_gaps} SET cause = 'late', events = NULL, sample = DEFAULT, request = DEFAULT
            WHERE consumer = %(consumer)s AND stream = %(stream)s AND state = 'skipped' AND cause = 'unverified'
        """
        self._transact(connection, statement, stream=stream)

    def backdate_start(self, connection: Connection, topic: str, streams: Sequence[str], now_ms: int) -> None:
        """Store as a topic's start time when the first skipped gap of its streams was opened, unless it has one.

        Args:
            now_ms: A recent time by the clock of Redis.
        """
        statement = """
            UPDATE {consumer_retention} SET start_time = to_timestamp(%(now)s / 1000.0) - (
                SELECT clock_timestamp() - min(opened_at) FROM {consumer_gaps}
                WHERE consumer = %(consumer)s AND stream = ANY (%(streams)s::text[]) AND state = 'skipped'
            )
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND start_time IS NULL
        """
        self._transact(connection, statement, topic=topic, streams=list(streams), now=now_ms)

    def update(self, connection: Connection, gap: Gap, *, progress: bool, expired: ExpiredRange | None = None) -> bool:
        """Store a gap's cause, range, count and sample under a new request. Return False if its request is outdated."""
        statement = """
            UPDATE {consumer_gaps}
            SET cause = %(cause)s, after = %(after)s, through = %(through)s, remainder = %(remainder)s,
                events = %(events)s, sample = %(sample)s::uuid[], request = DEFAULT,
                progress_at = CASE WHEN %(progress)s THEN clock_timestamp() ELSE progress_at END
        """
        values = {"cause": gap.cause, "after": gap.after, "through": gap.through, "remainder": gap.remainder}
        sample = uuid_array(gap.sample)
        return self._change(
            connection, statement, gap, expired, events=gap.events, sample=sample, progress=progress, **values
        )

    def close(self, connection: Connection, gap: Gap, expired: ExpiredRange | None = None) -> bool:
        """Delete a gap. Return False if its request is outdated."""
        return self._change(connection, "DELETE FROM {consumer_gaps}", gap, expired)

    def _change(
        self, connection: Connection, change: str, gap: Gap, expired: ExpiredRange | None, **values: Any
    ) -> bool:
        """Apply an UPDATE or DELETE to a gap and record `expired`. Return False, doing neither, if it is outdated."""
        statement = f"WITH changed AS ({change} WHERE {_UNCHANGED} RETURNING 1)"
        if expired:
            statement += """, expired AS (
                INSERT INTO {consumer_gaps} (consumer, stream, state, cause, after, retained_since)
                SELECT %(consumer)s, %(stream)s, 'expired', 'restored', %(expired_after)s, to_timestamp(%(since)s)
                FROM changed
                ON CONFLICT (consumer, stream, state) DO UPDATE SET retained_since = excluded.retained_since
            )"""
            values |= {"expired_after": expired.after, "since": expired.retained_since}
        statement += " SELECT 1 FROM changed"
        return bool(self._transact(connection, statement, stream=gap.stream, request=gap.request, **values))

    def refill_copy(self, connection: Connection, topic: str) -> None:
        """Make a worker fill a topic's kept copy again, after any resync that is in progress."""
        statement = """
            UPDATE {consumer_copies} SET complete = ARRAY[]::text[] WHERE consumer = %(consumer)s AND topic = %(topic)s
        """
        self._transact(connection, statement, topic=topic)

    def save_acknowledged(self, connection: Connection, stream: str, position: str) -> None:
        """Store the position that a dismissal moves to, as reported by the relay. Redis may have lost it."""
        statement = """
            UPDATE {consumer_positions} SET acknowledged = %(position)s
            WHERE consumer = %(consumer)s AND stream = %(stream)s
        """
        self._transact(connection, statement, stream=stream, position=position)

    def start_clock(self, connection: Connection, gap: Gap) -> None:
        """Begin to measure `Gap.idle_seconds`, unless that has begun."""
        if gap.idle_seconds is not None:
            return
        statement = f"""
            UPDATE {{consumer_gaps}} SET progress_at = clock_timestamp() WHERE {_UNCHANGED} AND progress_at IS NULL
        """
        self._transact(connection, statement, stream=gap.stream, request=gap.request)

    def dismiss(self, connection: Connection, gap: Gap) -> bool:
        """Delete a gap even if it has advanced. Return whether it still existed.

        Unless a pending gap remains, the group's position becomes the consumer's position and start. That position may
        predate a pending gap's end, so the dismissal of one leaves the start empty until the next position is stored.
        """
        statement = """
            WITH dismissed AS (
                DELETE FROM {consumer_gaps}
                WHERE consumer = %(consumer)s AND stream = %(stream)s AND state = %(state)s RETURNING 1
            ), advanced AS (
                UPDATE {consumer_positions} p SET position = acknowledged, start = acknowledged FROM dismissed
                WHERE consumer = %(consumer)s AND stream = %(stream)s AND acknowledged IS NOT NULL AND NOT EXISTS (
                    SELECT FROM {consumer_gaps} g
                    WHERE (g.consumer, g.stream, g.state) = (p.consumer, p.stream, 'pending')
                )
            ), abandoned AS (
                INSERT INTO {consumer_positions} AS p (consumer, stream, start)
                SELECT %(consumer)s, %(stream)s, '' FROM dismissed WHERE %(state)s = 'pending'
                ON CONFLICT (consumer, stream) DO UPDATE SET position = coalesce(p.acknowledged, p.position), start = ''
            )
            SELECT 1 FROM dismissed
        """
        return bool(self._transact(connection, statement, stream=gap.stream, state=gap.state))

    def unprocessed(self, connection: Connection, ids: Iterable[uuid.UUID]) -> list[uuid.UUID]:
        """Return the events among `ids` that have no ledger row."""
        statement = """
            SELECT id FROM unnest(%s::uuid[]) AS listed (id) LEFT JOIN LATERAL (
                SELECT true AS found FROM {processed_messages} WHERE consumer = %s AND event_id = id LIMIT 1
            ) AS ledger ON true WHERE found IS NULL
        """
        return [event_id for (event_id,) in self._run(connection, statement, (uuid_array(ids), self.consumer))]
