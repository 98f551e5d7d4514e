"""SQL for ``consumer_schedules``: how far each schedule has been turned into jobs.

Invariants:

* ``checked_until`` only advances, in the statement that inserts the job for a tick that it passes. A tick
  therefore becomes a job at most once, even after its ledger row has expired.
* A statement inserts at most one job, and only after the previous one has finished, so runs do not overlap.
* Each worker applies its own definition to the time since ``checked_until``. While two definitions are deployed, the
  ticks that they share all run, and the others may.
* A worker that lacks a schedule only empties its ``definition``, which hides it from the list. A worker of any version
  that has the schedule restores it, and continues from ``checked_until``.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import hashlib
import uuid
from dataclasses import dataclass
from datetime import datetime

import msgspec

from consumer.ledger.statements import IS_RUNNING, Connection, ConsumerQueries, execute, qualify
from consumer.schedules import Schedule
from outbox.envelope import QUEUE_PREFIX, RUN_AT, rfc3339
from outbox.transport.reports import ScheduleSummary

#: The ``reason`` in message_failures of a tick's job that has not failed.
SCHEDULED = "scheduled"
#: How long a tick may be due before its schedule is overdue, or blocked by a run that has not failed. It is no shorter
#: than the interval at which workers mark removed schedules, so that those do not become overdue.
_GRACE_SECONDS = 60

#: Inserts the jobs from `_job_values` if the preceding query, ``advanced``, returns a row.
_INSERT_JOBS = """
    jobs AS (
        SELECT id, topic, fields FROM advanced, json_to_recordset(%(jobs)s::json) AS jobs (id uuid, fields bytea[])
    ), recorded AS (
        INSERT INTO {processed_messages} (consumer, event_id, outcome)
        SELECT %(consumer)s, id, 'waiting' FROM jobs
        ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id AS id
    ), waiting AS (
        INSERT INTO {message_failures} (consumer, stream, stream_id, topic, event_id, type, fields, reason)
        SELECT %(consumer)s, topic, id::text, topic, id, %(type)s, fields, %(reason)s FROM jobs JOIN recorded USING (id)
    )
"""


@dataclass(frozen=True, slots=True)
class StoredSchedule:
    """A schedule's row.

    Attributes:
        is_described: It has a topic, and is not marked as removed.
        is_busy: Its last job is waiting or running.
    """

    checked_until: datetime
    next_tick: datetime
    is_described: bool
    is_busy: bool


def tick_id(consumer: str, type: str, tick: datetime) -> uuid.UUID:
    """Return the ID of a tick's job: a UUIDv7 of that time, so that its ledger row expires with its partition."""
    digest = hashlib.sha256(f"{consumer} {type} {rfc3339(tick)}".encode()).digest()
    value = bytearray(int(tick.timestamp() * 1000).to_bytes(6) + digest[:10])
    value[6] = 0x70 | value[6] & 0x0F  # the version
    value[8] = 0x80 | value[8] & 0x3F  # the variant
    return uuid.UUID(bytes=bytes(value))


def _job_values(consumer: str, type: str, tick: datetime | None) -> dict[str, object]:
    """Return the parameters of `_INSERT_JOBS` for the job of `tick`, if set, and for the row that refers to it."""
    job_id = None
    jobs = []
    if tick:
        job_id = tick_id(consumer, type, tick)
        fields = "data", "{}", "id", str(job_id), "type", type, RUN_AT, rfc3339(tick)
        jobs.append({"id": job_id, "fields": [rf"\x{part.encode().hex()}" for part in fields]})
    encoded = msgspec.json.encode(jobs).decode()
    return {"type": type, "last": tick, "last_id": job_id, "jobs": encoded, "reason": SCHEDULED}


def list_schedules(connection: Connection, schema: str) -> dict[str, list[ScheduleSummary]]:
    """Return the schedules that are not marked as removed, by consumer.

    Scans the table, and looks up each last job in the ledger, message_failures_event and dead_letters_event.
    """
    statement = f"""
        SELECT s.consumer, s.type, definition, last_tick, next_tick,
               CASE WHEN next_tick > now() THEN 'scheduled'
                    WHEN f.reason = 'failed' THEN 'blocked'
                    -- A schedule that is catching up has old ticks, but a recent job.
                    WHEN greatest(next_tick, p.processed_at) > now() - make_interval(secs => %(grace)s) THEN 'due'
                    WHEN f.id IS NULL THEN 'overdue' ELSE 'blocked' END,
               CASE WHEN {IS_RUNNING} THEN 'running'
                    WHEN f.reason = 'failed' AND f.tries > 0 THEN 'retrying'
                    WHEN f.id IS NOT NULL THEN 'waiting'
                    WHEN p.outcome = 'applied' THEN 'completed'
                    WHEN p.outcome IN ('cancelled', 'stale') THEN 'cancelled'
                    WHEN p.outcome = 'dead' OR EXISTS (
                        SELECT FROM {{dead_letters}} d WHERE d.consumer = s.consumer AND d.event_id = last_job_id
                    ) THEN 'failed' END,
               -- `outbox status` also reads tables that are not migrated yet, and lack the topic.
               last_job_id::text, substr(to_jsonb(s) ->> 'topic', length(%(prefix)s) + 1),
               greatest(0, extract(epoch FROM now() - CASE
                   WHEN f.id IS NULL THEN greatest(next_tick, p.processed_at)
                   WHEN NOT {IS_RUNNING} THEN f.next_attempt_at END))::float8
        FROM {{consumer_schedules}} s
        LEFT JOIN {{message_failures}} f ON f.consumer = s.consumer AND f.event_id = last_job_id
        LEFT JOIN LATERAL (  -- the limit prevents a hash join, which would scan the ledger
            SELECT * FROM {{processed_messages}} WHERE consumer = s.consumer AND event_id = last_job_id LIMIT 1
        ) AS p ON true
        WHERE definition <> '' ORDER BY 1, 2
    """
    parameters = {"grace": _GRACE_SECONDS, "prefix": QUEUE_PREFIX}
    by_consumer: dict[str, list[ScheduleSummary]] = {}
    for consumer, *values in execute(connection, qualify(schema, statement), parameters, binary=True):
        by_consumer.setdefault(consumer, []).append(ScheduleSummary.of(*values))
    return by_consumer


class Schedules(ConsumerQueries):
    """The schedules of one consumer. Every method is idempotent, and needs a connection in autocommit mode."""

    def load(self, connection: Connection) -> tuple[datetime, dict[str, StoredSchedule]]:
        """Return the database's time and the rows by job type. Uses the primary key and message_failures_event."""
        statement = """
            SELECT now(), type, checked_until, next_tick, definition <> '' AND topic IS NOT NULL,
                   EXISTS (SELECT FROM {message_failures} f WHERE f.consumer = s.consumer AND event_id = last_job_id)
            FROM (SELECT) AS clock LEFT JOIN {consumer_schedules} s ON consumer = %s
        """
        rows = self._run(connection, statement, (self.consumer,), binary=True).fetchall()
        now = rows[0][0]
        return now, {type: StoredSchedule(*values) for _, type, *values in rows if type}

    def advance(
        self, connection: Connection, schedule: Schedule, since: datetime, until: datetime, tick: datetime | None
    ) -> bool:
        """Move ``checked_until`` from `since` to `until`, or create the row, and insert a due job for `tick`, if set.

        Returns:
            False, having changed nothing, if another worker has moved it first.
        """
        statement = f"""
            WITH advanced AS (
                INSERT INTO {{consumer_schedules}} AS s (
                    consumer, type, topic, definition, checked_until, next_tick, last_tick, last_job_id)
                VALUES (%(consumer)s, %(type)s, %(topic)s, %(definition)s, %(until)s, %(next)s, %(last)s, %(last_id)s)
                ON CONFLICT (consumer, type) DO UPDATE SET
                    topic = excluded.topic, definition = excluded.definition, checked_until = excluded.checked_until,
                    next_tick = excluded.next_tick, last_tick = coalesce(excluded.last_tick, s.last_tick),
                    last_job_id = coalesce(excluded.last_job_id, s.last_job_id)
                WHERE s.checked_until = %(since)s RETURNING topic
            ), {_INSERT_JOBS}
            SELECT 1 FROM advanced
        """
        advanced = self._transact(
            connection,
            statement,
            topic=schedule.topic,
            definition=str(schedule.rule),
            since=since,
            until=until,
            next=schedule.rule.after(until),
            **_job_values(self.consumer, schedule.type, tick),
        )
        return bool(advanced)

    def run_now(self, connection: Connection, type: str, now: datetime, previous: uuid.UUID | None) -> bool:
        """Insert a job that is due at `now`, in addition to the ticks. Locks the schedule's row.

        Moves ``checked_until`` by a microsecond, so that `advance` fails in a worker that has not seen this job.

        Returns:
            False, having changed nothing, if the last job is not `previous` or has not finished, or if the schedule was
            removed.
        """
        # An ID holds milliseconds, and `consumer reconcile` recognizes a schedule's job by recomputing its ID.
        now = now.replace(microsecond=now.microsecond // 1000 * 1000)
        statement = f"""
            WITH advanced AS (
                UPDATE {{consumer_schedules}} s
                SET checked_until = checked_until + interval '1 us', last_tick = %(last)s, last_job_id = %(last_id)s
                WHERE consumer = %(consumer)s AND type = %(type)s AND definition <> '' AND topic IS NOT NULL
                    AND checked_until + interval '1 us' < next_tick AND last_job_id IS NOT DISTINCT FROM %(previous)s
                    AND NOT EXISTS (
                        SELECT FROM {{message_failures}} f WHERE f.consumer = s.consumer AND event_id = last_job_id)
                RETURNING topic
            ), {_INSERT_JOBS}
            SELECT 1 FROM advanced
        """
        return bool(self._transact(connection, statement, previous=previous, **_job_values(self.consumer, type, now)))
