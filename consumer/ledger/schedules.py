"""SQL for ``consumer_schedules``: how far each schedule has been turned into jobs.

Invariants:

* ``checked_until`` only advances, in the statement that inserts the job for a tick that it passes. A tick
  therefore becomes a job at most once, even after its ledger row has expired.
* A statement inserts at most one job, and only after the previous one has finished, so runs do not overlap.
* Each worker applies its own definition to the time since ``checked_until``. While two definitions are deployed, the
  ticks that they share all run, and the others may.
"""

from __future__ import annotations

import hashlib
import uuid
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING

import msgspec

from consumer.ledger.statements import Connection, ConsumerQueries, execute, qualify
from outbox.envelope import RUN_AT, rfc3339
from outbox.transport.reports import ScheduleSummary

if TYPE_CHECKING:  # the outbox commands load this module, and start without SQLAlchemy
    from consumer.handlers.schedules import Schedule

#: The ``reason`` in message_failures of a tick's job that has not failed.
SCHEDULED = "scheduled"


@dataclass(frozen=True, slots=True)
class StoredSchedule:
    """A schedule's row. `is_busy` is set while the job of its last tick is waiting or running."""

    checked_until: datetime
    next_tick: datetime
    is_busy: bool


def tick_id(consumer: str, type: str, tick: datetime) -> uuid.UUID:
    """Return the ID of a tick's job: a UUIDv7 of that time, so that its ledger row expires with its partition."""
    digest = hashlib.sha256(f"{consumer} {type} {rfc3339(tick)}".encode()).digest()
    value = bytearray(int(tick.timestamp() * 1000).to_bytes(6) + digest[:10])
    value[6] = 0x70 | value[6] & 0x0F  # the version
    value[8] = 0x80 | value[8] & 0x3F  # the variant
    return uuid.UUID(bytes=bytes(value))


def list_schedules(connection: Connection, schema: str) -> dict[str, list[ScheduleSummary]]:
    """Return the schedules by consumer. Scans the table."""
    statement = "SELECT consumer, type, definition, last_tick, next_tick FROM {consumer_schedules} ORDER BY 1, 2"
    found: dict[str, list[ScheduleSummary]] = {}
    for consumer, *values in execute(connection, qualify(schema, statement), binary=True):
        found.setdefault(consumer, []).append(ScheduleSummary.of(*values))
    return found


class Schedules(ConsumerQueries):
    """The schedules of one consumer. Every method is idempotent, and needs a connection in autocommit mode."""

    def load(self, connection: Connection) -> tuple[datetime, dict[str, StoredSchedule]]:
        """Return the database's time and the rows by job type. Uses the primary key and message_failures_event."""
        statement = """
            SELECT now(), type, checked_until, next_tick,
                   EXISTS (SELECT FROM {message_failures} f WHERE f.consumer = s.consumer AND event_id = last_job_id)
            FROM (SELECT) AS clock LEFT JOIN {consumer_schedules} s ON consumer = %s
        """
        rows = self._run(connection, statement, (self.consumer,), binary=True).fetchall()
        return rows[0][0], {type: StoredSchedule(*values) for _, type, *values in rows if type}

    def advance(
        self, connection: Connection, schedule: Schedule, since: datetime, until: datetime, tick: datetime | None
    ) -> bool:
        """Move ``checked_until`` from `since` to `until`, or create the row, and insert a due job for `tick`, if set.

        Returns:
            False, having changed nothing, if another worker has moved it first.
        """
        statement = """
            WITH advanced AS (
                INSERT INTO {consumer_schedules} AS s (
                    consumer, type, definition, checked_until, next_tick, last_tick, last_job_id)
                VALUES (%(consumer)s, %(type)s, %(definition)s, %(until)s, %(next)s, %(last)s, %(last_id)s)
                ON CONFLICT (consumer, type) DO UPDATE SET
                    definition = excluded.definition, checked_until = excluded.checked_until,
                    next_tick = excluded.next_tick, last_tick = coalesce(excluded.last_tick, s.last_tick),
                    last_job_id = coalesce(excluded.last_job_id, s.last_job_id)
                WHERE s.checked_until = %(since)s RETURNING 1
            ), jobs AS (
                SELECT id, fields FROM advanced, json_to_recordset(%(jobs)s::json) AS jobs (id uuid, fields bytea[])
            ), recorded AS (
                INSERT INTO {processed_messages} (consumer, event_id, outcome)
                SELECT %(consumer)s, id, 'waiting' FROM jobs
                ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id AS id
            ), waiting AS (
                INSERT INTO {message_failures} (consumer, stream, stream_id, topic, event_id, type, fields, reason)
                SELECT %(consumer)s, %(topic)s, id::text, %(topic)s, id, %(type)s, fields, %(reason)s
                FROM jobs JOIN recorded USING (id)
            )
            SELECT 1 FROM advanced
        """
        job_id, jobs = None, []
        if tick:
            job_id = tick_id(self.consumer, schedule.type, tick)
            fields = "data", "{}", "id", str(job_id), "type", schedule.type, RUN_AT, rfc3339(tick)
            jobs.append({"id": job_id, "fields": [rf"\x{part.encode().hex()}" for part in fields]})
        advanced = self._transact(
            connection,
            statement,
            type=schedule.type,
            topic=schedule.topic,
            definition=str(schedule.rule),
            since=since,
            until=until,
            next=schedule.rule.after(until),
            last=tick,
            last_id=job_id,
            jobs=msgspec.json.encode(jobs).decode(),
            reason=SCHEDULED,
        )
        return bool(advanced)
