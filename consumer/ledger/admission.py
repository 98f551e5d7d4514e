"""SQL for ``consumer_unique_calls``, and the admission of jobs that are unique or expire.

A unique call has a ``waiting`` row, which its producer inserts together with the job. The call is *waiting* until it
starts or the ledger has a final outcome for it. Starting adds a ``started`` row and keeps the first, through which the
key's next call finds it in the partial index.

Invariants:

* A call is superseded only by a waiting call, in a statement that sees both. The call that runs therefore starts after
  every call that it replaces has committed. No clocks are compared.
* Once a call has started, no call of its key that started earlier is admitted again, unless it is a requeued dead
  letter. Such a call may still be running, so only its own next admission makes it stale in the ledger.
* A superseded or expired job has a ``stale`` ledger row, so it stays a duplicate if Redis loses data. A
  superseded call keeps its own row until it is due, which may be after its ledger row has expired.
* Producers only insert, and their rows never conflict, so they wait for nobody. Workers take turns per key.
"""

from __future__ import annotations

import logging
from datetime import datetime
from typing import Final

from consumer.ledger.key_backlog import lock_id
from consumer.ledger.statements import Connection, ConsumerQueries, qualify
from outbox.envelope import Envelope, is_queue
from outbox.envelope.validation import to_utc
from outbox.errors import InvalidEvent
from outbox.telemetry.repeats import SECONDS, Throttle

_log = logging.getLogger("consumer.worker")

#: Job headers: the key of a unique call, and the expiry time in RFC 3339.
UNIQUE: Final = "taskunique"
EXPIRES: Final = "taskexpires"


def needs_admission(event: Envelope) -> bool:
    """Return whether `Admission.refuse` must precede every call of this job's handler."""
    return (UNIQUE in event.headers or EXPIRES in event.headers) and is_queue(event.topic)


def insert_call(schema: str) -> str:
    """Return the statement that a producer adds to a unique job's. It takes only text, and waits for no row."""
    statement = """
        INSERT INTO {consumer_unique_calls} (consumer, type, key, job_id, run_at, expires_at)
        VALUES (%s, %s, %s, (%s)::text::uuid, (%s)::text::timestamptz, (%s)::text::timestamptz)
    """
    return qualify(schema, statement)


class Admission(ConsumerQueries):
    """The calls of one consumer's tasks. Every method is idempotent, and needs a connection in autocommit mode."""

    # The lock has its own statement, so that the snapshot of the next includes the previous holder's decision.
    # Statistics lag behind a burst of calls, so the plan must not depend on them: lookups by ID are scalar subqueries
    # that cannot use the partial index, and scans of a key are ordered so that they do use it.
    # Rows are changed by ctid, because PostgreSQL 14 can plan `job_id = ANY` as a filter on all of a consumer's rows.
    _ADMIT = """
        SET LOCAL jit = off;
        SET LOCAL enable_sort = off;
        SELECT pg_advisory_xact_lock(%(lock)s::bigint);
        WITH calls AS NOT MATERIALIZED (
            SELECT job_id, position, expires_at,
                (SELECT bool_or(state <> 'waiting') FROM {consumer_unique_calls} same
                    WHERE same.consumer = c.consumer AND same.job_id = c.job_id) AS has_started,
                (SELECT outcome <> 'waiting' FROM {processed_messages} p
                    WHERE p.consumer = c.consumer AND event_id = c.job_id) IS TRUE AS is_finished
            FROM {consumer_unique_calls} c
            WHERE consumer = %(consumer)s AND type = %(type)s AND key = %(key)s AND state = 'waiting'
                AND job_id <> %(id)s
                AND position = (  -- a job ID that was enqueued again is not another call
                    SELECT min(position) FROM {consumer_unique_calls} same
                    WHERE same.consumer = c.consumer AND same.job_id = c.job_id)
            ORDER BY position
        ), own AS MATERIALIZED (
            SELECT min(position) AS position, max(run_at) AS run_at,
                bool_and(type = %(type)s AND key = %(key)s) AS has_key,
                bool_or(state = 'started') AS has_started, bool_or(state = 'superseded') AS is_superseded
            FROM {consumer_unique_calls} WHERE consumer = %(consumer)s AND job_id = %(id)s
        ), decided AS MATERIALIZED (
            SELECT CASE
                WHEN outcome <> 'waiting' THEN 'finished'
                WHEN %(expires)s::timestamptz <= clock_timestamp() THEN 'expired'
                WHEN own.is_superseded THEN 'superseded'
                WHEN own.has_key IS NOT TRUE THEN 'runs alone'
                WHEN (%(debounces)s OR own.has_started) AND (
                    SELECT true FROM calls
                    WHERE position > own.position AND NOT has_started AND NOT is_finished
                        AND coalesce(expires_at > (SELECT clock_timestamp()), true)
                    ORDER BY position LIMIT 1) THEN 'superseded'
                WHEN own.has_started THEN 'runs alone'
                ELSE 'starts'
            END AS decision, outcome
            FROM own LEFT JOIN {processed_messages} p ON p.consumer = %(consumer)s AND event_id = %(id)s
        ), others AS MATERIALIZED (
            SELECT * FROM calls WHERE (SELECT decision = 'starts' FROM decided)
        ), dropped AS MATERIALIZED (
            SELECT %(id)s::uuid AS job_id, false AS may_be_running FROM decided
            WHERE decision IN ('expired', 'superseded')
            UNION ALL
            SELECT job_id, has_started FROM others WHERE NOT is_finished
        ), recorded AS (
            INSERT INTO {processed_messages} AS p (consumer, event_id, outcome)
            SELECT %(consumer)s, job_id, 'stale' FROM dropped WHERE NOT may_be_running ORDER BY job_id
            ON CONFLICT (consumer, event_id) DO UPDATE SET outcome = 'stale', processed_at = now()
            WHERE p.outcome = 'waiting'
        ), superseded AS (
            UPDATE {consumer_unique_calls} SET state = 'superseded' WHERE ctid = ANY (ARRAY(
                SELECT unnest(ARRAY(SELECT ctid FROM {consumer_unique_calls} same
                    WHERE same.consumer = %(consumer)s AND same.job_id = dropped.job_id))
                FROM dropped))
        ), forgotten AS (  -- or each start would read all that have finished since the last purge
            DELETE FROM {consumer_unique_calls} WHERE ctid = ANY (ARRAY(
                SELECT unnest(ARRAY(SELECT ctid FROM {consumer_unique_calls} same
                    WHERE same.consumer = %(consumer)s AND same.job_id = others.job_id))
                FROM others WHERE is_finished))
        ), started AS (
            INSERT INTO {consumer_unique_calls} (consumer, type, key, job_id, run_at, state)
            SELECT %(consumer)s, %(type)s, %(key)s, %(id)s, run_at, 'started' FROM own, decided
            WHERE decision = 'starts'
        )
        -- A requeued dead letter has a ledger row, and its call's rows may have been purged.
        SELECT decision, outcome, outcome IS NOT NULL OR own.position IS NOT NULL FROM own, decided
    """

    def __init__(self, consumer: str, schema: str = "public") -> None:
        super().__init__(consumer, schema)
        self._warnings = Throttle(SECONDS)

    def refuse(self, connection: Connection, event: Envelope) -> str | None:
        """Return None if the job's handler is to be called now, and otherwise the job's final outcome in the ledger.

        An expired or superseded job becomes stale. So does a call that has ``run_at`` or has started before, if a later
        call of its key is waiting. Any other waiting call starts, and supersedes the rest of its key's.

        Takes the key's advisory lock, and locks the ledger rows of stale jobs in ID order. Uses the primary keys and
        consumer_unique_calls_waiting.
        """
        key = event.headers.get(UNIQUE)
        # Keys of `Order.KEY` belong to topics, so they do not share these locks: a consumer has topics or queues.
        lock = lock_id(self.schema, self.consumer, (event.type, key or event.id.hex))
        [(decision, outcome, is_known)] = self._transact(
            connection,
            self._ADMIT,
            lock=str(lock),
            id=event.id,
            type=event.type,
            key=key,
            expires=_expiry(event),
            debounces=event.run_at is not None,
        )
        if decision == "expired":
            _log.warning(
                "job %s (%s) expired at %s and will not run", event.id, event.type, event.headers[EXPIRES],
                extra={"action": "job_expired", "event_id": str(event.id), "type": event.type},
            )  # fmt: skip
        elif decision == "runs alone" and key and not is_known and self._warnings.allows(event.type):
            _log.warning(
                "job %s (%s) runs without regard to `unique`, because schema %r has no record of its call. "
                "Enqueue it in the consumer's database, with the worker's CONSUMER_SCHEMA",
                event.id, event.type, self.schema,
                extra={"action": "unique_call_missing", "event_id": str(event.id), "type": event.type},
            )  # fmt: skip
        if decision in ("starts", "runs alone"):
            return None
        return str(outcome) if decision == "finished" else "stale"

    def purge(self, connection: Connection, limit: int) -> int:
        """Delete up to `limit` rows of jobs that are due and finished. Scans the consumer's, and skips locked ones."""
        statement = """
            DELETE FROM {consumer_unique_calls} WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {consumer_unique_calls} c
                WHERE consumer = %s AND coalesce(run_at < now() - interval '1 hour', true) AND EXISTS (
                    SELECT FROM {processed_messages} p
                    WHERE p.consumer = c.consumer AND event_id = c.job_id AND outcome <> 'waiting')
                LIMIT %s FOR UPDATE SKIP LOCKED))
        """
        return self._run(connection, statement, (self.consumer, limit)).rowcount


def _expiry(event: Envelope) -> datetime | None:
    """Return the job's expiry time. A malformed one is ignored, so that it cannot lose the job."""
    try:
        return to_utc(EXPIRES, datetime.fromisoformat(event.headers[EXPIRES]))
    except (KeyError, ValueError, InvalidEvent):
        return None
