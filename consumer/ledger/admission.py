"""SQL for ``consumer_unique_calls``, and the admission of jobs that are unique or expire.

A unique call has a ``waiting`` row, which its producer inserts together with the job. The call is *waiting* until it
starts or the ledger has a final outcome for it. Starting adds a ``started`` row and keeps the first, through which the
key's next call finds it in the partial index.

Invariants:

* A call that has ``run_at`` or has started is replaced once a later call of its key, its *successor*, has committed.
  How the successor ends does not matter: its row stays in the index until its predecessors are superseded or finished,
  or another row takes its place.
* A call supersedes others only until it starts, in a statement that sees both. The call that runs therefore starts
  after every call that it replaces has committed. No clocks are compared.
* Once a call has started, no call of its key that started earlier is admitted again, unless it is a requeued dead
  letter. Such a call may still be running, so only its own next admission makes it stale in the ledger.
* A superseded or expired job has a ``stale`` ledger row, so it stays a duplicate if Redis loses data. A
  superseded call keeps its own row until it is due, which may be after its ledger row has expired.
* A key's oldest failure keeps its ``message_failures`` row after its job has become stale, so that monitoring sees the
  failure's age. The row is leased like a retry, and deleted once a call of the key has succeeded or none is left.
* A row's key includes its call's scope, and the job's header does not. A job whose row has another key runs alone. That
  is the case for a call with a scope whose row was stored without it.
* Producers only insert, and their rows never conflict, so they wait for nobody. Workers take turns per key.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Final, Literal

from consumer.ledger.key_backlog import lock_id
from consumer.ledger.retries import POSTPONED
from consumer.ledger.statements import Connection, ConsumerQueries, qualify
from outbox.envelope import Envelope, is_queue
from outbox.envelope.scope import scope_of
from outbox.envelope.validation import to_utc
from outbox.errors import InvalidEvent
from outbox.loggers import Logger
from outbox.telemetry.repeats import SECONDS, Throttle

_log = Logger("consumer.worker")

#: A finished job's status, by its outcome in the ledger. Any other outcome means ``completed``.
JOB_STATUS: Final[Mapping[str | None, Literal["completed", "failed", "cancelled"]]] = {
    "dead": "failed",
    "cancelled": "cancelled",
    "stale": "cancelled",  # it expired, or another call with its ``unique`` key replaced it
}
#: Job headers: the key of a unique call, and the expiry time in RFC 3339.
UNIQUE: Final = "taskunique"
EXPIRES: Final = "taskexpires"
#: Interval at which a replaced call's failure is checked. Its alarm ends at most this long after a success.
_RECHECK = timedelta(seconds=10)


def needs_admission(event: Envelope) -> bool:
    """Return whether `Admission.refuse` must precede every call of this job's handler."""
    return (UNIQUE in event.headers or EXPIRES in event.headers) and is_queue(event.topic)


def unique_key(headers: Mapping[str, str]) -> str | None:
    """Return the key that a job has in ``consumer_unique_calls``, or None if the job is not unique.

    The scope is added as a digest, because it can exceed the size of an index entry. The separator is a control
    character, which no application's key contains.
    """
    key = headers.get(UNIQUE)
    scope = scope_of(headers)
    if key is None or not scope:
        return key
    digest = hashlib.sha256(json.dumps(scope).encode()).hexdigest()
    return f"{key}\t{digest}"


def insert_call(schema: str) -> str:
    """Return the statement that a producer adds to a unique job's. It takes only text, and waits for no row."""
    statement = """
        INSERT INTO {consumer_unique_calls} (consumer, type, key, job_id, run_at, expires_at)
        VALUES (%s, %s, %s, (%s)::text::uuid, (%s)::text::timestamptz, (%s)::text::timestamptz)
    """
    return qualify(schema, statement)


def _calls_of_key(key: str, own_id: str) -> str:
    """Return a query for a key's other calls in the partial index. `key` is SQL for a consumer, a type and a key."""
    return f"""
        SELECT job_id, position, run_at,
            (SELECT bool_or(state <> 'waiting') FROM {{consumer_unique_calls}} same
                WHERE same.consumer = c.consumer AND same.job_id = c.job_id) AS has_started,
            coalesce((SELECT outcome FROM {{processed_messages}} p
                WHERE p.consumer = c.consumer AND event_id = c.job_id), 'waiting') AS outcome
        FROM {{consumer_unique_calls}} c
        WHERE (consumer, type, key) = ({key}) AND state = 'waiting' AND job_id <> {own_id}
            AND position = (  -- a job ID that was enqueued again is not another call
                SELECT min(position) FROM {{consumer_unique_calls}} same
                WHERE same.consumer = c.consumer AND same.job_id = c.job_id)
        ORDER BY position
    """


#: True if the call ``own`` has a successor among ``calls``, and otherwise NULL.
_HAS_SUCCESSOR = """
    SELECT true FROM calls
    WHERE position > own.position AND NOT has_started
        AND calls.outcome NOT IN ('applied', 'stale')  -- these repeat the ID of a purged call
    ORDER BY position LIMIT 1
"""
#: The replaced calls among ``ids`` that have no ledger row yet: the ID, and the fields of a `ReplacedCall`.
REPLACED_CALLS: Final = f"""
    SELECT job_id, consumer, strpos(key, chr(9)) > 0 FROM (
        SELECT consumer, job_id, min(type) AS type, min(key) AS key, min(position) AS position,
            bool_and(run_at IS NOT NULL AND state = 'waiting') AS debounces,
            bool_or(state = 'superseded') AS is_superseded
        FROM {{consumer_unique_calls}} WHERE consumer = ANY (%(consumers)s) AND job_id = ANY (%(ids)s::uuid[])
        GROUP BY consumer, job_id HAVING count(DISTINCT (type, key)) = 1
    ) AS own
    WHERE (SELECT outcome FROM {{processed_messages}} WHERE consumer = own.consumer AND event_id = own.job_id) IS NULL
        AND (is_superseded OR debounces AND (
            WITH calls AS NOT MATERIALIZED ({_calls_of_key("own.consumer, own.type, own.key", "own.job_id")})
            {_HAS_SUCCESSOR}))
"""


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
            CALLS_OF_KEY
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
                WHEN (%(debounces)s OR own.has_started) AND (HAS_SUCCESSOR) THEN 'superseded'
                WHEN own.has_started THEN 'runs alone'
                ELSE 'starts'
            END AS decision, outcome
            FROM own LEFT JOIN {processed_messages} p ON p.consumer = %(consumer)s AND event_id = %(id)s
        ), replaced AS (
            SELECT * FROM calls WHERE (SELECT decision = 'starts' FROM decided)
            UNION ALL  -- an expired call leaves the index, where its predecessors would have found it
            SELECT * FROM calls
            WHERE (SELECT decision = 'expired' AND has_key AND NOT (has_started OR is_superseded) FROM own, decided)
                AND position < (SELECT position FROM own) AND (run_at IS NOT NULL OR has_started)
        ), others AS MATERIALIZED (
            SELECT *, (SELECT id FROM {message_failures}
                WHERE has_started AND consumer = {opaque_consumer} AND event_id = replaced.job_id) AS retry_id
            FROM replaced
        ), dropped AS MATERIALIZED (  -- a call that has started stays in the index, until a success follows its failure
            SELECT %(id)s::uuid AS job_id, false AS may_be_running, has_started OR is_superseded AS stays_indexed
            FROM own, decided WHERE decision IN ('expired', 'superseded')
            UNION ALL
            SELECT job_id, has_started,
                has_started AND (retry_id IS NULL OR NOT EXISTS (SELECT FROM others WHERE outcome = 'applied'))
            FROM others WHERE outcome = 'waiting' OR retry_id IS NOT NULL
        ), recorded AS (
            INSERT INTO {processed_messages} AS p (consumer, event_id, outcome)
            SELECT %(consumer)s, job_id, 'stale' FROM dropped WHERE NOT may_be_running ORDER BY job_id
            ON CONFLICT (consumer, event_id) DO UPDATE SET outcome = 'stale', processed_at = now()
            WHERE p.outcome = 'waiting'
        ), superseded AS (
            UPDATE {consumer_unique_calls} SET state = 'superseded' WHERE ctid = ANY (ARRAY(
                SELECT unnest(ARRAY(SELECT ctid FROM {consumer_unique_calls} same
                    WHERE same.consumer = %(consumer)s AND same.job_id = dropped.job_id
                        AND (state = 'started' OR NOT stays_indexed)))
                FROM dropped))
        ), hastened AS (  -- or a long backoff would keep the alarm on after this call has succeeded
            UPDATE {message_failures} SET next_attempt_at = least(next_attempt_at, now() + %(recheck)s)
            WHERE id = ANY (ARRAY(
                SELECT (SELECT id FROM {message_failures} WHERE id = retry_id AND lease IS NULL FOR UPDATE SKIP LOCKED)
                FROM others WHERE retry_id IS NOT NULL))
        ), forgotten AS (  -- or each start would read all that have finished since the last purge
            DELETE FROM {consumer_unique_calls} WHERE ctid = ANY (ARRAY(
                SELECT unnest(ARRAY(SELECT ctid FROM {consumer_unique_calls} same
                    WHERE same.consumer = %(consumer)s AND same.job_id = others.job_id))
                FROM others WHERE outcome <> 'waiting' AND retry_id IS NULL))
        ), started AS (
            INSERT INTO {consumer_unique_calls} (consumer, type, key, job_id, run_at, state)
            SELECT %(consumer)s, %(type)s, %(key)s, %(id)s, run_at, 'started' FROM own, decided
            WHERE decision = 'starts'
        )
        -- A requeued dead letter has a ledger row, and its call's rows may have been purged.
        SELECT decision, outcome, outcome IS NOT NULL OR own.position IS NOT NULL,
            EXISTS (SELECT FROM {message_failures} WHERE consumer = {opaque_consumer} AND event_id = %(id)s)
        FROM own, decided
    """
    _ADMIT = _ADMIT.replace("CALLS_OF_KEY", _calls_of_key("%(consumer)s, %(type)s, %(key)s", "%(id)s"))
    _ADMIT = _ADMIT.replace("HAS_SUCCESSOR", _HAS_SUCCESSOR)

    def __init__(self, consumer: str, schema: str = "public") -> None:
        super().__init__(consumer, schema)
        self._warnings = Throttle(SECONDS)

    def refuse(self, connection: Connection, event: Envelope) -> str | None:
        """Return None if the job's handler is to be called now, and otherwise the job's final outcome in the ledger.

        An expired or superseded job becomes stale. So does a call that has ``run_at`` or has started before, if it has
        a successor. Any other waiting call starts, and supersedes the rest of its key's.

        Takes the key's advisory lock, and locks the ledger rows of stale jobs in ID order. Uses the primary keys,
        consumer_unique_calls_waiting and message_failures_event. Skips the locked retries of replaced calls.
        """
        key = unique_key(event.headers)
        # Keys of `Order.KEY` belong to topics, so they do not share these locks: a consumer has topics or queues.
        lock = lock_id(self.schema, self.consumer, (event.type, key or event.id.hex))
        [(decision, outcome, is_known, has_retry)] = self._transact(
            connection,
            self._ADMIT,
            lock=str(lock),
            id=event.id,
            type=event.type,
            key=key,
            expires=_expiry(event),
            debounces=event.run_at is not None,
            recheck=_RECHECK,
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
        if decision != "finished":
            outcome = "stale"
        if key and has_retry and outcome == "stale":
            self._keep_failure(connection, event, key)
        return str(outcome)

    def _keep_failure(self, connection: Connection, event: Envelope, key: str) -> None:
        """Postpone a stale job's retry if it is the oldest failure of a key that is still failing.

        This ends the lease, so the worker does not delete the row. Locks only that row. Reads the key's calls in
        consumer_unique_calls_waiting, and uses message_failures_event and the ledger's primary key.
        """
        statement = """
            SET LOCAL jit = off;
            SET LOCAL enable_sort = off;
            WITH calls AS MATERIALIZED (
                SELECT job_id,
                    coalesce((SELECT outcome FROM {processed_messages} p
                        WHERE p.consumer = c.consumer AND event_id = c.job_id), 'waiting') AS outcome,
                    (SELECT first_failed_at FROM {message_failures} f
                        WHERE f.consumer = c.consumer AND event_id = c.job_id
                            AND tries > 0 AND error_class <> %(postponed)s) AS failed_at
                FROM {consumer_unique_calls} c
                WHERE consumer = %(consumer)s AND type = %(type)s AND key = %(key)s AND state = 'waiting'
                ORDER BY position
            )
            UPDATE {message_failures} SET lease = NULL, starts = 0, next_attempt_at = now() + %(recheck)s
            WHERE consumer = {opaque_consumer} AND event_id = %(id)s
                AND event_id IN (SELECT job_id FROM calls WHERE failed_at = (SELECT min(failed_at) FROM calls))
                AND EXISTS (SELECT FROM calls WHERE outcome = 'waiting')
                AND NOT EXISTS (SELECT FROM calls WHERE outcome = 'applied')
        """
        self._transact(
            connection, statement, id=event.id, type=event.type, key=key, postponed=POSTPONED, recheck=_RECHECK
        )

    def purge(self, connection: Connection, limit: int) -> int:
        """Delete up to `limit` rows of jobs that are due and finished. Scans the consumer's, and skips locked ones.

        Keeps a call that has a retry, which may outlive its ledger row, and the successes that `_keep_failure` needs.
        Also keeps a cancelled or dead call while its key has earlier rows, unless the previous call ended in that way
        before it started, and so replaces the same calls. Uses consumer_unique_calls_waiting.
        """
        statement = """
            WITH failed AS MATERIALIZED (
                SELECT c.type, c.key FROM {message_failures} f
                JOIN {consumer_unique_calls} c ON c.consumer = f.consumer AND job_id = event_id
                WHERE f.consumer = %(consumer)s AND tries > 0
            )
            DELETE FROM {consumer_unique_calls} WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {consumer_unique_calls} c
                WHERE consumer = %(consumer)s AND coalesce(run_at < now() - interval '1 hour', true)
                    AND NOT EXISTS (SELECT FROM {message_failures} WHERE consumer = c.consumer AND event_id = c.job_id)
                    AND EXISTS (
                        SELECT FROM {processed_messages} p
                        WHERE p.consumer = c.consumer AND event_id = c.job_id AND outcome <> 'waiting'
                            AND (outcome <> 'applied' OR (c.type, c.key) NOT IN (SELECT type, key FROM failed))
                            AND (outcome IN ('applied', 'stale') OR coalesce((
                                SELECT (SELECT count(*) = 1 FROM {consumer_unique_calls}  -- not started or repeated
                                        WHERE consumer = c.consumer AND job_id = previous.job_id)
                                    AND (SELECT outcome IN ('cancelled', 'dead') FROM {processed_messages}
                                        WHERE consumer = c.consumer AND event_id = previous.job_id) IS TRUE
                                FROM {consumer_unique_calls} previous
                                WHERE (consumer, type, key) = (c.consumer, c.type, c.key) AND state = 'waiting'
                                    AND position < c.position
                                ORDER BY position DESC LIMIT 1), true)))
                LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
        """
        return self._run(connection, statement, {"consumer": self.consumer, "limit": limit}).rowcount


def _expiry(event: Envelope) -> datetime | None:
    """Return the job's expiry time. A malformed one is ignored, so that it cannot lose the job."""
    try:
        return to_utc(EXPIRES, datetime.fromisoformat(event.headers[EXPIRES]))
    except (KeyError, ValueError, InvalidEvent):
        return None
