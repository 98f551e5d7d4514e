"""Delayed events and copies of long-delayed jobs, in ``outbox_delayed``. The topic tells them apart.

Invariant: a delayed event, or the copy of an unfinished job, is deleted only by the statement that records it in the
outbox.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, LiteralString

from psycopg.types.json import Jsonb

from outbox.envelope.event_filter import EventFilter
from outbox.envelope.validation import LATEST_TIME
from outbox.postgres.schema import is_readable
from outbox.store.filters import CONTEXT_PAIRS, filter_condition, read_context
from outbox.store.statements import Connection, Queries

#: The payload bytes after which a page of due rows ends, so that its statement ends within a ``statement_timeout``.
_RELEASE_BYTES = 32 * 2**20

#: The due events that `DelayedQueries.ready_page` reads at most.
_READY_EVENTS = 1000
#: A Unix time as a lower bound. The margin covers its rounding to a float.
_SINCE = "to_timestamp(%(since)s::float8) - interval '1 millisecond'"

#: A snapshot's xmax follows the newest finished transaction, and its age is the number of IDs assigned since.
_READY_PAGE = f"""
    WITH events AS NOT MATERIALIZED (
        SELECT topic, due_at, greatest(due_at, created_at) AS ready_at FROM {{outbox_delayed}}
        WHERE NOT starts_with(topic, 'queue/')
    ), page AS (
        (SELECT * FROM events WHERE ready_at BETWEEN {_SINCE} AND statement_timestamp()
         ORDER BY ready_at LIMIT %(limit)s)
        UNION ALL
        (SELECT * FROM events WHERE ready_at > statement_timestamp() ORDER BY ready_at LIMIT 1)
    )
    SELECT date_part('epoch', statement_timestamp()), pg_snapshot_xmin(snapshot)::text::bigint,
           pg_snapshot_xmax(snapshot)::text::bigint + age(pg_snapshot_xmax(snapshot)::xid), topics.*
    FROM pg_current_snapshot() AS snapshot LEFT JOIN (
        SELECT topic, date_part('epoch', min(due_at)), date_part('epoch', min(ready_at)), count(*)
        FROM page GROUP BY topic
    ) AS topics ON true
"""  # noqa: S608 - only a constant is interpolated

_RELEASE = """
    WITH released AS (DELETE FROM {outbox_delayed} WHERE {fence} AND SELECTION RETURNING *)
    INSERT INTO {outbox} ({columns}) SELECT {columns} FROM released ORDER BY due_at, event_id
"""
#: Deleting by ctid saves an index probe per row. A row that is replaced meanwhile is left to the next call.
_DUE = f"""ctid = ANY (ARRAY(
    SELECT ctid FROM (
        SELECT ctid, sum(bytes) OVER (ORDER BY due_at ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before FROM (
            SELECT ctid, due_at, octet_length(data) AS bytes FROM {{outbox_delayed}}
            WHERE topic = %(topic)s AND due_at BETWEEN {_SINCE} AND to_timestamp(%(until)s::float8)
            ORDER BY due_at LIMIT %(limit)s FOR UPDATE SKIP LOCKED) AS due
    ) AS page WHERE bytes_before < %(bytes)s))"""  # noqa: S608 - only a constant is interpolated
_BY_ID = """topic = %(topic)s AND event_id = ANY (ARRAY(
    SELECT event_id FROM {outbox_delayed} WHERE topic = %(topic)s AND event_id = ANY (%(ids)s::uuid[])
    ORDER BY event_id FOR UPDATE))"""
_RELEASE_DUE = _RELEASE.replace("SELECTION", _DUE)
_RELEASE_BY_ID = _RELEASE.replace("SELECTION", _BY_ID)


@dataclass(frozen=True, slots=True)
class DelayedCopy:
    """A row of ``outbox_delayed`` without its payload.

    Attributes:
        late_seconds: How long it had been both recorded and due when it was read. Negative before that.
    """

    topic: str
    recorded_at: datetime
    due_at: datetime
    type: str
    key: str | None
    version: int | None
    payload_bytes: int
    late_seconds: float
    context: dict[str, str] = field(default_factory=dict, hash=False)


@dataclass(frozen=True, slots=True)
class DueTimes:
    """The database's current time, and the earliest due time by topic, as Unix times."""

    now: float
    first: dict[str, float]


@dataclass(frozen=True, slots=True)
class ReadyPage:
    """The first delayed events from a ready time, which is the later of an event's due time and its insertion.

    Attributes:
        first_ready: The earliest ready time as a Unix time, or infinity without events.
        is_full: More events may be due, also in other topics.
        oldest_open_xid: Every transaction with a lower ID had ended before the page was read.
        next_xid: Every transaction that had written by ``times.now`` has a lower ID.
    """

    times: DueTimes
    first_ready: float
    is_full: bool
    oldest_open_xid: int
    next_xid: int


class DelayedQueries(Queries):
    """Queries on ``outbox_delayed``. Statements that wait for row locks take them in ID order."""

    def due_times(self, connection: Connection) -> DueTimes:
        """Return when the first row of each topic is due. Skip-scans outbox_delayed_due."""
        rows = connection.execute(
            self._sql("""
            WITH RECURSIVE firsts AS (
                (SELECT topic, due_at FROM {outbox_delayed} ORDER BY topic, due_at LIMIT 1)
                UNION ALL
                SELECT following.* FROM firsts, LATERAL (
                    SELECT topic, due_at FROM {outbox_delayed} d WHERE d.topic > firsts.topic
                    ORDER BY topic, due_at LIMIT 1) following
            )
            SELECT date_part('epoch', statement_timestamp()), topic, date_part('epoch', due_at)
            FROM (SELECT) AS always LEFT JOIN firsts ON true
            """)
        ).fetchall()
        return DueTimes(now=rows[0][0], first={topic: due for _, topic, due in rows if topic})

    def ready_page(self, connection: Connection, since: float) -> ReadyPage:
        """Summarize the events that became ready since a Unix time, and the next one. Uses outbox_delayed_ready."""
        rows = connection.execute(self._sql(_READY_PAGE), {"since": since, "limit": _READY_EVENTS}).fetchall()
        now, oldest_open_xid, next_xid = rows[0][:3]
        topics = [row[3:] for row in rows if row[3]]
        return ReadyPage(
            times=DueTimes(now, first={topic: due for topic, due, _, _ in topics}),
            first_ready=min((ready for _, _, ready, _ in topics), default=math.inf),
            is_full=sum(events for _, _, _, events in topics) >= _READY_EVENTS,
            oldest_open_xid=oldest_open_xid,
            next_xid=next_xid,
        )

    def queues(self, connection: Connection) -> set[str]:
        """Return the queues that have copies. Skip-scans their range of an index, without the rows of events.

        The range is wider than the prefix ``queue/``, because a collation may ignore punctuation.
        """
        rows = connection.execute(
            self._sql("""
            WITH RECURSIVE topics AS (
                (SELECT topic FROM {outbox_delayed} WHERE topic > 'queue' AND topic < 'queuf' ORDER BY topic LIMIT 1)
                UNION ALL
                SELECT following.* FROM topics, LATERAL (
                    SELECT topic FROM {outbox_delayed} d WHERE d.topic > topics.topic AND d.topic < 'queuf'
                    ORDER BY topic LIMIT 1) following
            )
            SELECT topic FROM topics WHERE starts_with(topic, 'queue/')
            """)
        )
        return {topic for (topic,) in rows}

    def copy(self, connection: Connection, topic: str, batches: Sequence[int], due_ms: Mapping[str, int]) -> None:
        """Copy jobs from sealed batches. Scans the batches' ranges of the outbox's primary key.

        Like the queue, this keeps the first of several jobs with one ID. A different due time shows that the queue has
        replaced that job, so the copy is replaced too.

        Args:
            due_ms: The due time of each job to copy, by ID, in Unix milliseconds.
        """
        connection.execute(
            self._sql("""
            INSERT INTO {outbox_delayed} AS d ({columns}, created_at, due_at)
            SELECT DISTINCT ON (event_id) {columns}, created_at,
                   to_timestamp((%(due)s ->> event_id::text)::float8 / 1000)
            FROM {outbox_batch} b, LATERAL (
                SELECT * FROM {outbox}
                WHERE position > b.after AND position <= b.last AND topic = %(topic)s
                  AND NOT pg_visible_in_snapshot(xid, b.prev) AND pg_visible_in_snapshot(xid, b.snap)
                OFFSET 0  -- keeps the range scan per batch
            ) job
            WHERE b.seq = ANY (%(batches)s::bigint[]) AND %(due)s ? event_id::text AND {fence}
            ORDER BY event_id, position
            ON CONFLICT (topic, event_id) DO UPDATE
            SET ({columns}, created_at, due_at) = ROW(excluded.*) WHERE d.due_at <> excluded.due_at
            """),
            {"topic": topic, "batches": list(batches), "due": Jsonb(due_ms)},
        )

    def release_due(
        self, connection: Connection, topic: str, until: float, limit: int, since: float = -math.inf
    ) -> int:
        """Move up to `limit` rows due between the Unix times `since` and `until` to the outbox.

        Uses outbox_delayed_due. If the rows are large, it moves fewer, although more are due.
        """
        parameters = {"topic": topic, "since": since, "until": until, "limit": limit, "bytes": _RELEASE_BYTES}
        return connection.execute(self._sql(_RELEASE_DUE), parameters).rowcount

    def release(self, connection: Connection, topic: str, ids: Collection[uuid.UUID]) -> int:
        """Move jobs to the outbox and return their number. Uses outbox_delayed_pkey."""
        return connection.execute(self._sql(_RELEASE_BY_ID), {"topic": topic, "ids": list(ids)}).rowcount

    def delete(self, connection: Connection, topic: str, ids: Collection[uuid.UUID]) -> None:
        """Delete the copies of finished jobs. Uses outbox_delayed_pkey."""
        connection.execute(
            self._sql("""
            DELETE FROM {outbox_delayed} WHERE topic = %(topic)s AND {fence} AND event_id = ANY (ARRAY(
                SELECT event_id FROM {outbox_delayed} WHERE topic = %(topic)s AND event_id = ANY (%(ids)s::uuid[])
                ORDER BY event_id FOR UPDATE))
            """),
            {"topic": topic, "ids": list(ids)},
        )

    def ids(self, connection: Connection, topic: str, first: uuid.UUID, limit: int) -> list[uuid.UUID]:
        """Return a topic's job IDs from `first`, in order. Uses outbox_delayed_pkey."""
        query = "SELECT event_id FROM {outbox_delayed} WHERE topic = %s AND event_id >= %s ORDER BY event_id LIMIT %s"
        return [job_id for (job_id,) in connection.execute(self._sql(query), (topic, first, limit))]

    def pending(self, connection: Connection, topic: str, ids: Collection[str], sealed: str) -> set[str]:
        """Return the jobs among `ids` that have a copy, or an outbox row that is not visible in the snapshot `sealed`.

        One statement, so that it finds a job that is being released. Uses outbox_delayed_pkey and outbox_xid.
        """
        rows = connection.execute(
            self._sql("""
            SELECT event_id::text FROM {outbox_delayed} WHERE topic = %(topic)s AND event_id = ANY (%(ids)s::uuid[])
            UNION ALL
            SELECT event_id::text FROM {outbox}
            WHERE xid >= pg_snapshot_xmin(%(sealed)s::pg_snapshot) AND {fence}
              AND NOT pg_visible_in_snapshot(xid, %(sealed)s::pg_snapshot)
              AND topic = %(topic)s AND event_id = ANY (%(ids)s::uuid[])
            """),
            {"topic": topic, "ids": list(ids), "sealed": sealed},
        )
        return {job_id for (job_id,) in rows}

    def is_readable(self, connection: Connection) -> bool:
        """Return whether the table exists and this role may read it."""
        return is_readable(connection, self._sql.schema, "outbox_delayed")

    def find(self, connection: Connection, ids: Sequence[uuid.UUID]) -> dict[uuid.UUID, DelayedCopy]:
        """Return the rows with these IDs, or none if the table is unreadable. One index probe per ID and topic."""
        if not self.is_readable(connection):
            return {}
        parameters = {"topics": list(self.due_times(connection).first), "ids": list(ids)}
        return self._copies(connection, "topic = ANY (%(topics)s) AND event_id = ANY (%(ids)s)", parameters)

    def first_due(self, connection: Connection, wanted: EventFilter, limit: int) -> dict[uuid.UUID, DelayedCopy]:
        """Return the wanted rows that are due first. Scans the table, or a topic's range of outbox_delayed_due."""
        condition, parameters = filter_condition(wanted)
        return self._copies(connection, f"{condition} ORDER BY due_at LIMIT %(limit)s", parameters | {"limit": limit})

    def payload(self, connection: Connection, topic: str, event_id: uuid.UUID) -> bytes | None:
        """Return a row's payload. Uses outbox_delayed_pkey."""
        query = self._sql("SELECT data FROM {outbox_delayed} WHERE topic = %s AND event_id = %s")
        row = connection.execute(query, (topic, event_id), binary=True).fetchone()
        return row[0] if row else None

    def _copies(
        self, connection: Connection, selection: LiteralString, parameters: dict[str, Any]
    ) -> dict[uuid.UUID, DelayedCopy]:
        # A due time can be in the year 10000, because it was rounded up, or only in the session's time zone.
        query = self._sql(f"""
            SELECT event_id, topic, created_at, least(due_at, %(latest)s) AT TIME ZONE 'UTC', type, key, version,
                   octet_length(data),
                   date_part('epoch', statement_timestamp() - greatest(least(due_at, %(latest)s), created_at)),
                   {CONTEXT_PAIRS}
            FROM {{outbox_delayed}} WHERE {selection}
        """)  # noqa: S608 - only constants are interpolated
        rows = connection.execute(query, parameters | {"latest": LATEST_TIME}, binary=True)
        copies = {}
        for event_id, topic, recorded_at, due_at, *columns, context_pairs in rows:
            copy = DelayedCopy(topic, recorded_at, due_at.replace(tzinfo=UTC), *columns)
            copies[event_id] = replace(copy, context=read_context(context_pairs))
        return copies
