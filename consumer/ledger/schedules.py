"""SQL for ``consumer_schedules``: how far each schedule has been turned into jobs.

Invariants:

* A tick becomes a job only if it is after ``checked_until`` or in a ``skipped`` period, and the statement that inserts
  the job also marks the tick as passed. ``checked_until`` never moves back. A tick therefore becomes a job at most
  once, whatever the clock does, and even after its ledger row has expired.
* A statement inserts at most one job, and only after the previous one has finished, so runs do not overlap.
* Each worker applies its own definition to the time since ``checked_until``. While two definitions are deployed, the
  ticks that they share all run, and the others may.
* A worker that lacks a schedule only empties its ``definition``, which hides it from the list. A worker that has the
  schedule restores it, and continues from ``checked_until``.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import hashlib
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

import msgspec

from consumer.ledger.schedule_runs import IS_RUN
from consumer.ledger.statements import Connection, ConsumerQueries
from consumer.schedules import Period, Progress, Schedule
from outbox.envelope import RUN_AT, rfc3339

#: The ``reason`` in message_failures of a tick's job that has not failed.
SCHEDULED = "scheduled"
#: Whether a row of message_failures is a run whose due time was set at a time that is now in the future. A due
#: time well before ``due_set_at`` was stored later without updating that column, and needs no correction.
_IS_RUN_AHEAD = f"{IS_RUN} AND due_set_at > clock_timestamp() AND next_attempt_at > due_set_at - interval '1 second'"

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
        has_run_ahead: The due time of one of its runs was set before the clock was set back.
    """

    progress: Progress
    has_run_ahead: bool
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


class Schedules(ConsumerQueries):
    """The schedules of one consumer. Every method is idempotent, and needs a connection in autocommit mode."""

    def load(self, connection: Connection) -> tuple[datetime, dict[str, StoredSchedule]]:
        """Return the database's time and the rows by job type.

        Uses the primary key, message_failures_runs and message_failures_event.
        """
        statement = f"""
            SELECT now(), type, checked_until, next_tick, skipped::text,
                   EXISTS (SELECT FROM {{message_failures}}
                           WHERE consumer COLLATE "C" = s.consumer AND type = s.type AND {_IS_RUN_AHEAD}),
                   definition <> '' AND topic IS NOT NULL,
                   EXISTS (SELECT FROM {{message_failures}} f WHERE f.consumer = s.consumer AND event_id = last_job_id)
            FROM (SELECT) AS clock LEFT JOIN {{consumer_schedules}} s ON consumer = %s
        """
        rows = self._run(connection, statement, (self.consumer,), binary=True).fetchall()
        stored = {}
        for _, type, checked_until, next_tick, skipped, *flags in rows:
            if type:
                periods = msgspec.json.decode(skipped, type=tuple[Period, ...])
                # Python would compare times in the session's zone by their wall clock, which repeats an hour.
                progress = Progress(checked_until.astimezone(UTC), next_tick.astimezone(UTC), periods)
                stored[type] = StoredSchedule(progress, *flags)
        return rows[0][0].astimezone(UTC), stored

    def names(self, connection: Connection, topics: Sequence[str]) -> tuple[set[str], dict[str, set[str]]]:
        """Return the types of all schedules that the consumer has had, and of the live ones in `topics` by definition.

        A schedule's row alone would not do: it is deleted a day after its removal, and the workers of other queues
        mark it as removed. Uses the primary keys.
        """
        statement = """
            SELECT type, definition, topic FROM {consumer_schedules} WHERE consumer = %(consumer)s
            UNION ALL
            SELECT key, CASE WHEN seen_at > now() - interval '1 day' THEN value END, topic
            FROM {consumer_retention}, jsonb_each_text(schedules) WHERE consumer = %(consumer)s
        """
        known = set()
        live: dict[str, set[str]] = {}
        for type, definition, topic in self._run(connection, statement, {"consumer": self.consumer}):
            known.add(type)
            if definition and topic in topics:
                live.setdefault(definition, set()).add(type)
        return known, live

    def advance(
        self, connection: Connection, schedule: Schedule, old: Progress, new: Progress, tick: datetime | None
    ) -> bool:
        """Replace the progress `old` with `new`, or create the row, and insert a due job for `tick`, if set.

        Returns:
            False, having changed nothing, if another worker has changed the progress first.
        """
        statement = f"""
            WITH advanced AS (
                INSERT INTO {{consumer_schedules}} AS s (
                    consumer, type, topic, definition, checked_until, next_tick, skipped, last_tick, last_job_id)
                VALUES (
                    %(consumer)s, %(type)s, %(topic)s, %(definition)s, %(until)s, %(next)s, %(skipped)s::jsonb,
                    %(last)s, %(last_id)s)
                ON CONFLICT (consumer, type) DO UPDATE SET
                    topic = excluded.topic, definition = excluded.definition, checked_until = excluded.checked_until,
                    next_tick = excluded.next_tick, skipped = excluded.skipped,
                    last_tick = coalesce(excluded.last_tick, s.last_tick),
                    last_job_id = coalesce(excluded.last_job_id, s.last_job_id)
                WHERE s.checked_until = %(since)s AND s.skipped = %(old_skipped)s::jsonb RETURNING topic
            ), {_INSERT_JOBS}
            SELECT 1 FROM advanced
        """
        advanced = self._transact(
            connection,
            statement,
            topic=schedule.topic,
            definition=str(schedule.rule),
            since=old.checked_until,
            old_skipped=msgspec.json.encode(old.skipped).decode(),
            until=new.checked_until,
            next=new.next_tick,
            skipped=msgspec.json.encode(new.skipped).decode(),
            **_job_values(self.consumer, schedule.type, tick),
        )
        return bool(advanced)

    def correct_due_times(self, connection: Connection, type: str) -> None:
        """Restart each run's wait that began in what is now the future. Skips locked rows.

        No retry delay or lease ends sooner than it would have under a steady clock. Uses message_failures_runs.
        """
        statement = f"""
            UPDATE {{message_failures}}
            SET next_attempt_at = now() + (next_attempt_at - due_set_at), due_set_at = now(),
                started_at = CASE WHEN started_at > now() THEN now() ELSE started_at END
            WHERE id = ANY (ARRAY(
                SELECT id FROM {{message_failures}}
                WHERE consumer COLLATE "C" = %(consumer)s AND type = %(type)s AND {_IS_RUN_AHEAD}
                FOR UPDATE SKIP LOCKED))
        """
        self._transact(connection, statement, type=type)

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
                    AND checked_until + interval '1 us' <> next_tick AND last_job_id IS NOT DISTINCT FROM %(previous)s
                    AND NOT EXISTS (
                        SELECT FROM {{message_failures}} f WHERE f.consumer = s.consumer AND event_id = last_job_id)
                RETURNING topic
            ), {_INSERT_JOBS}
            SELECT 1 FROM advanced
        """
        return bool(self._transact(connection, statement, previous=previous, **_job_values(self.consumer, type, now)))
