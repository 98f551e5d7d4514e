"""SQL that retries and gives up waiting events, or releases them past a missing version.

Invariants:

* A row is changed only while it is locked and has no valid lease. The lease matters because a job's handler may run
  without a transaction, and so without a lock.
* A leased row is not locked, because `Retries.release` would skip it, and the event would wait for the lease to expire.
* A changed row loses its expired lease, so the worker that held it can no longer resolve it.
* Locks are taken in a worker's order: the ``message_failures`` row, then the ledger row.
* An event keeps its place in ``consumer_key_backlog``, as it does when a worker dead-letters it.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import uuid
from collections.abc import Sequence
from datetime import datetime
from typing import LiteralString, NamedTuple

from consumer.ledger.dead_letters import GIVEN_UP
from consumer.ledger.operator.actions import APPLIED_VERSION, PASSES_DEAD_LETTER, PASSES_WAITING_EVENT
from consumer.ledger.operator.selection import IS_BLOCKED
from consumer.ledger.statements import Connection, ConsumerQueries

_IS_LEASED: LiteralString = "(lease IS NOT NULL AND coalesce(next_attempt_at > clock_timestamp(), false))"
_ERROR: LiteralString = "coalesce(error, 'an operator gave up this event while it was waiting: ' || reason)"
_CAN_SKIP_GAP: LiteralString = f"reason = 'gap' AND NOT {PASSES_DEAD_LETTER} AND NOT {PASSES_WAITING_EVENT}"


class WaitingRow(NamedTuple):
    """The state of a waiting event.

    Attributes:
        is_given_up: It is dead, and only awaits the `on_dead` callback.
        is_done: The ledger has a final outcome for its event.
        is_released: It may be applied without its missing versions.
    """

    number: int
    is_leased: bool
    is_blocked: bool
    is_given_up: bool
    is_done: bool
    is_due: bool
    is_released: bool
    last_failed_at: datetime


class WaitingActions(ConsumerQueries):
    """The steps of an operator's action on one consumer's waiting events. The caller runs them in one transaction."""

    def find(self, connection: Connection, numbers: Sequence[int], lock: bool) -> list[WaitingRow]:
        """Return the rows that exist. With `lock`, lock them and skip those that are leased or already locked."""
        statement = f"""
            SELECT id, {_IS_LEASED}, {IS_BLOCKED}, dead_letter IS NOT NULL, coalesce((
                SELECT outcome <> 'waiting' FROM {{processed_messages}} p
                WHERE p.consumer = f.consumer AND p.event_id = f.event_id), false),
                coalesce(next_attempt_at <= clock_timestamp(), false), past_gap, last_failed_at
            FROM {{message_failures}} f WHERE consumer = %s AND id = ANY (%s::bigint[])
        """
        if lock:
            statement += f"AND NOT {_IS_LEASED} ORDER BY id FOR UPDATE OF f SKIP LOCKED"
        else:
            statement += "ORDER BY id"
        return [WaitingRow(*row) for row in self._run(connection, statement, (self.consumer, list(numbers)))]

    def make_due(self, connection: Connection, numbers: Sequence[int]) -> None:
        """Make locked rows due now. Their counters stay."""
        statement = """
            UPDATE {message_failures} SET lease = NULL, next_attempt_at = least(next_attempt_at, clock_timestamp()),
                due_set_at = clock_timestamp()
            WHERE id = ANY (%s::bigint[])
        """
        self._run(connection, statement, (list(numbers),))

    def skip_gap(self, connection: Connection, numbers: Sequence[int]) -> set[int]:
        """Let locked rows run without their missing versions, unless a lower one is waiting or a dead letter.

        Returns:
            The numbers of the rows changed.
        """
        statement = f"""
            UPDATE {{message_failures}} own SET past_gap = true, lease = NULL, next_attempt_at = clock_timestamp()
            WHERE id = ANY (%s::bigint[]) AND {_CAN_SKIP_GAP}
            RETURNING id
        """
        return {number for (number,) in self._run(connection, statement, (list(numbers),))}

    def can_skip_gap(self, connection: Connection, numbers: Sequence[int]) -> set[int]:
        """Return the numbers of the rows that `skip_gap` would change. Takes no locks."""
        statement = f"SELECT id FROM {{message_failures}} own WHERE id = ANY (%s::bigint[]) AND {_CAN_SKIP_GAP}"
        return {number for (number,) in self._run(connection, statement, (list(numbers),))}

    def skipped_versions(self, connection: Connection, number: int) -> range:
        """Return the versions that `skip_gap` would skip for a row. Uses the primary keys."""
        statement = f"SELECT {APPLIED_VERSION}, version FROM {{message_failures}} own WHERE id = %s AND reason = 'gap'"
        row = self._run(connection, statement, (number,)).fetchone()
        if row is None:
            return range(0)
        applied, version = row
        return range(applied + 1, version)

    def may_have_callback(self, connection: Connection) -> bool:
        """Whether the consumer has an `on_dead` callback, or its row does not say."""
        statement = """
            SELECT has_on_dead IS NOT false FROM {consumer_retention} WHERE consumer = %s ORDER BY seen_at DESC LIMIT 1
        """
        return self._run(connection, statement, (self.consumer,)).fetchone() == (True,)

    def hand_to_callback(self, connection: Connection, numbers: Sequence[int]) -> None:
        """Store a dead letter in each locked row, as `pending_retry` does. No worker then calls the handler."""
        statement = f"""
            UPDATE {{message_failures}} SET
                reason = 'failed', lease = NULL, starts = 0, next_attempt_at = clock_timestamp(), give_up_at = NULL,
                due_set_at = clock_timestamp(),
                dead_letter = json_build_object(
                    'reason', %s::text, 'error', {_ERROR}, 'attempts', attempts, 'error_class', error_class,
                    'causes', causes, 'traceback', traceback, 'payload_dropped', false)::text
            WHERE id = ANY (%s::bigint[])
        """
        self._run(connection, statement, (GIVEN_UP, list(numbers)))

    def dead_letter(self, connection: Connection, numbers: Sequence[int]) -> list[tuple[str, uuid.UUID | None, str]]:
        """Move locked rows to dead_letters, in order. Return the stream, event ID and error of each."""
        statement = f"""
            WITH moved AS (
                DELETE FROM {{message_failures}} WHERE id = ANY (%s::bigint[]) RETURNING *
            ), marked AS (
                INSERT INTO {{processed_messages}} AS p (consumer, event_id, outcome)
                SELECT consumer, event_id, 'dead' FROM moved WHERE event_id IS NOT NULL ORDER BY event_id
                ON CONFLICT (consumer, event_id) DO UPDATE SET outcome = 'dead', processed_at = now()
                WHERE p.outcome = 'waiting' RETURNING event_id
            )
            INSERT INTO {{dead_letters}} (consumer, stream, stream_id, event_id, topic, type, key, version, reason,
                                          error_class, error, fields, attempts, first_failed_at, causes, traceback)
            SELECT consumer, stream, stream_id, event_id, topic, type, key, version, %s,
                   error_class, {_ERROR}, fields, attempts, first_failed_at, causes, traceback
            FROM moved WHERE event_id IS NULL OR event_id IN (SELECT event_id FROM marked) ORDER BY id
            ON CONFLICT (consumer, stream, stream_id) WHERE event_id IS NULL DO NOTHING
            RETURNING stream, event_id, error
        """
        return self._run(connection, statement, (list(numbers), GIVEN_UP)).fetchall()
