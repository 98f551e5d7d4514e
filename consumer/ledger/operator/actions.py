"""SQL that requeues and discards dead letters and cancels jobs.

Invariants, which prevent deadlocks with workers:

* No method waits for a worker while holding a lock that workers need, except on new ledger rows, which both insert in
  ID order, and during `begin_cancellation`'s transaction, whose waits are bounded.
* Dead letters are locked first, with SKIP LOCKED. They are deleted last, because a worker that dead-letters the same
  delivery waits for the deletion.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import re
import uuid
from collections.abc import Container, Iterable, Sequence
from typing import LiteralString, NamedTuple

from consumer.ledger.admission import REPLACED_CALLS
from consumer.ledger.key_backlog import OrderingKey
from consumer.ledger.processed import cancellation_lock
from consumer.ledger.statements import IS_RUNNING, Connection, ConsumerQueries, milliseconds, uuid_array
from outbox.extension import ReplacedCall
from outbox.transport.reports import LOST

#: A dead letter's topic. In rows that predate the column, it is derived from the stream name.
TOPIC: LiteralString = "coalesce(topic, split_part(stream, ':', 1))"
#: A dead letter's priority: the SQL form of `consumer.ledger.entries.priority`.
_PRIORITY: LiteralString = """coalesce((
    SELECT encode(fields[n + 1], 'escape') FROM generate_series(1, cardinality(fields), 2) AS n
    WHERE starts_with(stream, 'queue/') AND fields[n] = 'priority' AND fields[n + 1] IN ('high', 'low') LIMIT 1
), 'normal')"""
#: The last version that the key of the row ``own`` has applied under `Order.NEXT`, or 0.
APPLIED_VERSION: LiteralString = """coalesce((
    SELECT version FROM {entity_versions} v
    WHERE v.consumer = own.consumer AND v.topic = own.topic AND v.type = '' AND v.key = own.key), 0)"""
#: The dead letters whose versions the row ``own`` would skip. Requeueing one would then find it stale.
#: Uses dead_letters_key.
_PASSED_DEAD_LETTERS: LiteralString = f"""
    SELECT earlier.id, earlier.topic, earlier.key, earlier.version FROM {{dead_letters}} earlier
    WHERE hashtextextended(earlier.key, 0) = hashtextextended(own.key, 0)
        AND earlier.consumer = own.consumer AND earlier.topic = own.topic AND earlier.key = own.key
        AND earlier.reason NOT IN ('lost', 'lost_applied', 'version_reused')
        AND earlier.version < own.version AND earlier.version > {APPLIED_VERSION}
"""
PASSES_DEAD_LETTER: LiteralString = f"EXISTS ({_PASSED_DEAD_LETTERS})"
#: Whether the row ``own`` would skip a version whose event is waiting. No index has all rows of a key, so this uses
#: message_failures_gap, which decides for all but the key's lowest parked event, then message_failures_key, and then
#: consumer_key_backlog. IS NOT DISTINCT FROM keeps the planner from the indexes that have all the consumer's rows.
PASSES_WAITING_EVENT: LiteralString = """(coalesce(own.version > (
    SELECT min(version) FROM {message_failures} earlier
    WHERE earlier.reason = 'gap' AND (earlier.consumer, earlier.topic, earlier.key) = (own.consumer, own.topic, own.key)
), false) OR EXISTS (
    SELECT FROM {message_failures} earlier
    WHERE hashtextextended(earlier.key, 0) = hashtextextended(own.key, 0) AND earlier.reason <> 'key_blocked'
        AND (earlier.consumer, earlier.topic, earlier.key) IS NOT DISTINCT FROM (own.consumer, own.topic, own.key)
        AND earlier.version < own.version
) OR EXISTS (
    SELECT FROM {consumer_key_backlog} backlog
    WHERE (backlog.consumer, backlog.topic, backlog.key) = (own.consumer, own.topic, own.key)
        AND own.version > (
            SELECT version FROM {message_failures} earlier
            WHERE earlier.consumer = backlog.consumer AND earlier.event_id = backlog.event_id)
))"""
_UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
_SKIP_LOCKED = " FOR UPDATE SKIP LOCKED"
#: The longest that a cancellation waits for another, and that it may be idle while workers wait for it.
_CANCELLATION_SECONDS = 10.0
#: Copies the dead letters in ``removed``. A discard erases the error message, which may quote the payload.
_RECORD_HISTORY: LiteralString = f"""
    INSERT INTO {{failure_history}} (
        consumer, event_id, topic, key, reason, attempts, error_class, error, failed_at, action)
    SELECT consumer, event_id, {TOPIC}, key, reason, attempts, error_class,
           CASE WHEN %(action)s::text = 'requeued' THEN error END, created_at, %(action)s::text
    FROM removed
"""


class DeadLetterRow(NamedTuple):
    """The columns that decide whether a dead letter can be requeued."""

    number: int
    event_id: uuid.UUID | None
    is_truncated: bool
    is_lost_and_versioned: bool
    is_hook_notice: bool


class BlockingDeadLetter(NamedTuple):
    """A dead letter that keeps a later version of its key from skipping the missing ones."""

    number: int
    topic: str
    key: str
    version: int


def _valid_ids(ids: Iterable[str]) -> str:
    """Return the well-formed IDs as an array literal."""
    return "{" + ",".join(filter(_UUID.fullmatch, ids)) + "}"


def placeholder_consumer(topic: str) -> str:
    """Return the name under which the ledger records the cancellations in a queue that has no consumer."""
    return f"@{topic}"  # never a valid consumer name


class OperatorActions(ConsumerQueries):
    """The steps of an operator's action on one consumer. The caller runs them in one transaction."""

    def set_lock_timeout(self, connection: Connection, seconds: float) -> None:
        """Set lock_timeout for the current transaction."""
        connection.execute("SELECT set_config('lock_timeout', %s, true)", (milliseconds(seconds),))

    def find_dead_letters(self, connection: Connection, numbers: Sequence[int], lock: bool) -> list[DeadLetterRow]:
        """Return the dead letters that exist, by number.

        With `lock`, lock the rows and skip those already locked.
        """
        statement = """
            SELECT id, event_id, cut, reason = %s AND version IS NOT NULL, reason = 'hook_failed' FROM {dead_letters}
            WHERE consumer = %s AND id = ANY (%s) ORDER BY id
        """
        if lock:
            statement += _SKIP_LOCKED
        return [DeadLetterRow(*row) for row in self._run(connection, statement, (LOST, self.consumer, list(numbers)))]

    def restore_ledger_rows(self, connection: Connection, ids: Iterable[uuid.UUID]) -> set[uuid.UUID]:
        """Recreate purged ledger rows as ``waiting``, in ID order, and return the IDs. Waits for concurrent inserts."""
        statement = """
            INSERT INTO {processed_messages} (consumer, event_id, outcome)
            SELECT %s, event_id, 'waiting' FROM unnest(%s::uuid[]) WITH ORDINALITY AS batch (event_id, n) ORDER BY n
            ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id
        """
        return {event_id for (event_id,) in self._run(connection, statement, (self.consumer, uuid_array(ids)))}

    def outcomes(self, connection: Connection, ids: Iterable[uuid.UUID], lock: bool) -> dict[uuid.UUID, str]:
        """Return ledger outcomes by primary key. With `lock`, lock the rows and skip those already locked."""
        statement = """
            SELECT event_id, outcome FROM {processed_messages}
            WHERE consumer = %s AND event_id = ANY (%s::uuid[]) ORDER BY event_id
        """
        if lock:
            statement += _SKIP_LOCKED
        return dict(self._run(connection, statement, (self.consumer, uuid_array(ids))).fetchall())

    def outcomes_by_text(self, connection: Connection, ids: Iterable[str]) -> dict[str, str]:
        """Like `outcomes` without locks, for a whole queue, whose IDs are costly to parse. Skips malformed IDs."""
        statement = """
            SELECT event_id::text, outcome FROM {processed_messages} WHERE consumer = %s AND event_id = ANY (%s::uuid[])
        """
        return dict(self._run(connection, statement, (self.consumer, _valid_ids(ids))).fetchall())

    def replaced_calls(self, connection: Connection, ids: Iterable[str]) -> dict[str, ReplacedCall]:
        """Return the replaced calls that have no outcome yet. Uses consumer_unique_calls_waiting."""
        rows = self._run(connection, REPLACED_CALLS, {"consumers": [self.consumer], "ids": _valid_ids(ids)})
        return {str(job_id): ReplacedCall(*row) for job_id, *row in rows}

    def is_retry_running(self, connection: Connection, event_id: uuid.UUID) -> bool:
        """Return whether a worker has taken an event from message_failures. Uses message_failures_event."""
        statement = f"SELECT 1 FROM {{message_failures}} f WHERE consumer = %s AND event_id = %s AND {IS_RUNNING}"
        return bool(self._run(connection, statement, (self.consumer, event_id)).fetchone())

    def keys_behind_dead_letters(self, connection: Connection, numbers: Sequence[int]) -> set[OrderingKey]:
        """Return the keys of those dead letters that would skip another dead letter's version."""
        statement = (
            f"SELECT topic, key FROM {{dead_letters}} own WHERE id = ANY (%s::bigint[]) AND {PASSES_DEAD_LETTER}"
        )
        return set(self._run(connection, statement, (list(numbers),)))

    def blocking_dead_letters(
        self, connection: Connection, numbers: Sequence[int], limit: int, *, waiting: bool
    ) -> list[BlockingDeadLetter]:
        """Return up to `limit` other dead letters whose versions these rows would skip, by key and version.

        Reads each key's dead letters once.

        Args:
            waiting: Whether `numbers` are those of waiting events instead of dead letters.
        """
        table = "{message_failures}" if waiting else "{dead_letters}"
        statement = f"""
            SELECT passed.* FROM (
                SELECT consumer, topic, key, max(version) AS version FROM {table}
                WHERE id = ANY (%(numbers)s::bigint[]) GROUP BY consumer, topic, key
            ) AS own, LATERAL ({_PASSED_DEAD_LETTERS}) AS passed
            WHERE %(waiting)s OR passed.id <> ALL (%(numbers)s::bigint[])
            ORDER BY passed.topic, passed.key, passed.version, passed.id LIMIT %(limit)s
        """
        parameters = {"numbers": list(numbers), "waiting": waiting, "limit": limit}
        return [BlockingDeadLetter(*row) for row in self._run(connection, statement, parameters)]

    def of_keys(self, connection: Connection, numbers: Sequence[int], keys: Container[OrderingKey]) -> list[int]:
        """Return those of the dead letters that have a version and one of the keys. Uses the primary key."""
        statement = "SELECT id, topic, key FROM {dead_letters} WHERE id = ANY (%s::bigint[]) AND version IS NOT NULL"
        rows = self._run(connection, statement, (list(numbers),))
        return [number for number, topic, key in rows if (topic, key) in keys]

    def requeue(
        self, connection: Connection, numbers: Sequence[int], past_gap: Sequence[int], forced: Sequence[int] = ()
    ) -> set[int]:
        """Move dead letters to message_failures, due now. The caller must have locked them and their ledger rows.

        Args:
            past_gap: Numbers that may skip a version gap, unless an earlier version is itself waiting.
            forced: Numbers that `Order.LATEST` applies although their versions were reused.

        Returns:
            The numbers moved. Events that are already waiting are skipped.
        """
        statement = f"""
            WITH moved AS (
                INSERT INTO {{message_failures}} (
                    consumer, stream, stream_id, topic, event_id, type, key, version, fields, reason, past_gap,
                    error_class, error, causes, traceback, first_failed_at, last_failed_at, priority)
                SELECT consumer, stream, stream_id, {TOPIC}, event_id, type, key, version, fields, 'failed',
                       CASE WHEN reason = 'version_reused' THEN id = ANY (%(forced)s::bigint[])
                       ELSE id = ANY (%(past_gap)s::bigint[]) AND NOT {PASSES_WAITING_EVENT} END,
                       error_class, error, causes, traceback, first_failed_at, created_at, {_PRIORITY}
                FROM {{dead_letters}} own WHERE id = ANY (%(numbers)s::bigint[])
                ORDER BY array_position(%(numbers)s::bigint[], id)
                ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id
            ), marked AS (
                UPDATE {{processed_messages}} p SET outcome = 'waiting', processed_at = now()
                FROM moved WHERE p.consumer = %(consumer)s AND p.event_id = moved.event_id
            ), removed AS (
                DELETE FROM {{dead_letters}} WHERE id = ANY (%(numbers)s::bigint[])
                AND (event_id IS NULL OR event_id IN (SELECT event_id FROM moved)) RETURNING *
            ), recorded AS ({_RECORD_HISTORY})
            SELECT id FROM removed
        """
        parameters = {"consumer": self.consumer, "numbers": list(numbers), "past_gap": list(past_gap)}
        parameters |= {"forced": list(forced), "action": "requeued"}
        return {number for (number,) in self._run(connection, statement, parameters)}

    def discard(self, connection: Connection, numbers: Sequence[int]) -> None:
        """Move dead letters that the caller has locked to failure_history."""
        statement = f"""
            WITH removed AS (DELETE FROM {{dead_letters}} WHERE id = ANY (%(numbers)s) RETURNING *)
            {_RECORD_HISTORY}
        """
        self._run(connection, statement, {"numbers": list(numbers), "action": "discarded"})

    def delete_ledger_rows(self, connection: Connection, ids: Iterable[uuid.UUID], outcome: str = "dead") -> None:
        """Delete the events' ledger rows that have an outcome. The caller must have locked them."""
        statement = (
            "DELETE FROM {processed_messages} WHERE consumer = %s AND event_id = ANY (%s::uuid[]) AND outcome = %s"
        )
        self._run(connection, statement, (self.consumer, uuid_array(ids), outcome))

    def begin_cancellation(self, connection: Connection) -> None:
        """Take the consumer's `cancellation_lock` until the transaction ends.

        Workers wait for that lock, so the server ends the session of a frozen caller.
        """
        statement = """
            SELECT pg_advisory_xact_lock(%(lock)s::bigint)
            FROM set_config('lock_timeout', %(timeout)s, true) AS lock_timeout,
                 set_config('idle_in_transaction_session_timeout', %(timeout)s, true) AS idle_timeout
        """
        lock = cancellation_lock(self.schema, self.consumer)
        self._run(connection, statement, {"lock": lock, "timeout": milliseconds(_CANCELLATION_SECONDS)})

    def cancel(
        self, connection: Connection, ids: Sequence[uuid.UUID], *, leased: bool = True
    ) -> dict[uuid.UUID, tuple[str | None, bool]]:
        """Mark jobs as cancelled in the ledger, and remove their scheduled retries.

        Finished jobs and running retries are not cancelled. Waits for a running first attempt. Uses the primary key and
        message_failures_event.

        Args:
            leased: Also cancel a retry that a worker has leased and not locked.

        Returns:
            For each job, the previous outcome (None if there was no row), and whether this call cancelled it.
        """
        insert = """
            INSERT INTO {processed_messages} (consumer, event_id, outcome)
            SELECT %(consumer)s, event_id, 'cancelled' FROM unnest(%(ids)s::uuid[]) AS event_id ORDER BY event_id
            ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id
        """
        cancel_retries = """
            WITH removed AS (
                DELETE FROM {message_failures} WHERE id IN (
                    SELECT id FROM {message_failures} f
                    WHERE consumer = %(consumer)s AND event_id = ANY (%(ids)s::uuid[])
                        AND (%(leased)s OR lease IS NULL OR next_attempt_at <= clock_timestamp())
                        AND (SELECT outcome FROM {processed_messages}  -- a replaced call's failure outlasts it
                             WHERE consumer = f.consumer AND event_id = f.event_id) IS DISTINCT FROM 'stale'
                    FOR UPDATE SKIP LOCKED)
                RETURNING event_id
            )
            UPDATE {processed_messages} p SET outcome = 'cancelled', processed_at = now() FROM removed
            WHERE p.consumer = %(consumer)s AND p.event_id = removed.event_id AND p.outcome = 'waiting'
            RETURNING p.event_id
        """
        results: dict[uuid.UUID, tuple[str | None, bool]] = {}
        for statement, previous_outcome in ((insert, None), (cancel_retries, "waiting")):
            parameters = {"consumer": self.consumer, "ids": uuid_array(ids), "leased": leased}
            for (event_id,) in self._run(connection, statement, parameters):
                results[event_id] = (previous_outcome, True)
            ids = [event_id for event_id in ids if event_id not in results]
            if not ids:
                return results
        outcomes = self.outcomes(connection, ids, lock=False)
        return results | {event_id: (outcomes.get(event_id), False) for event_id in ids}

    def inherit_cancellations(self, connection: Connection, topics: Iterable[str]) -> None:
        """Copy the cancellations that were made while these queues had no consumer. Uses the primary key."""
        statement = """
            INSERT INTO {processed_messages} (consumer, event_id, outcome)
            SELECT %s, event_id, outcome FROM {processed_messages} WHERE consumer = ANY (%s) ORDER BY event_id
            ON CONFLICT (consumer, event_id) DO NOTHING
        """
        self._run(connection, statement, (self.consumer, list(map(placeholder_consumer, topics))))
