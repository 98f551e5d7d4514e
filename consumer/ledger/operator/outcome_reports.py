"""Read a consumer's `Outcomes`, for its report."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from typing import LiteralString

import psycopg
from psycopg.rows import tuple_row

from consumer.ledger.statements import Connection, execute, qualify, uuid_array
from outbox.transport.naming import topic_of
from outbox.transport.outcomes import LISTED_FAILURES, CompleteBatches, FailureState, ListedFailure, Outcomes
from outbox.transport.reports import SUMMARY_ROWS

#: One statement, so that an event that moves between the tables is seen in one of them. A failure without an ID is an
#: undecodable entry, or stands for the rows beyond a limit. Each scan uses an index and returns at most
#: `SUMMARY_ROWS`. The notices of failed hooks are not listed, because their events were applied.
_OUTCOMES: LiteralString = """
    WITH waiting AS (
        SELECT event_id, first_failed_at, CASE WHEN reason = 'failed' THEN error_class END AS error_class, reason
        FROM {message_failures} WHERE consumer = %(consumer)s ORDER BY next_attempt_at LIMIT %(rows)s
    ), history AS (
        SELECT event_id, failed_at, error_class, reason, action
        FROM {failure_history} WHERE consumer = %(consumer)s ORDER BY failed_at DESC LIMIT %(rows)s
    ), dead AS (
        SELECT event_id, created_at, error_class, reason
        FROM {dead_letters} WHERE consumer = %(consumer)s AND reason <> 'hook_failed'
        ORDER BY created_at DESC LIMIT %(failures)s
    ), unresolved (event_id, state, cause, failed_at) AS (
        SELECT event_id, 'waiting', coalesce(error_class, reason), first_failed_at FROM waiting
        UNION ALL SELECT event_id, 'dead', coalesce(error_class, reason), created_at FROM dead
        UNION ALL SELECT NULL, 'waiting', '', now() FROM waiting HAVING count(*) = %(rows)s
        ORDER BY 4 DESC LIMIT %(failures)s
    ), discarded AS (
        SELECT event_id, 'discarded', coalesce(error_class, reason), failed_at FROM history WHERE action = 'discarded'
        UNION ALL SELECT NULL, 'discarded', '', min(failed_at) FROM history HAVING count(*) = %(rows)s
        ORDER BY 4 DESC LIMIT %(failures)s
    )
    SELECT EXISTS (SELECT FROM waiting)
            OR (SELECT max(created_at) FROM {dead_letters} WHERE consumer = %(consumer)s) IS NOT NULL,
        EXISTS (SELECT FROM {consumer_gaps} WHERE consumer = %(consumer)s),
        ARRAY(
            SELECT json_build_array(event_id, state, left(cause, 200), extract(epoch FROM now() - failed_at))
            FROM (TABLE unresolved UNION ALL TABLE discarded) AS failures ORDER BY failed_at DESC
        ),
        ARRAY(
            SELECT json_build_array(p.stream, p.position, p.start, skipped.through)
            FROM {consumer_positions} p LEFT JOIN {consumer_gaps} skipped
                ON (skipped.consumer, skipped.stream, skipped.state) = (p.consumer, p.stream, 'skipped')
            WHERE p.consumer = %(consumer)s AND p.position IS NOT NULL AND p.start IS DISTINCT FROM ''
                AND (skipped.stream IS NULL OR skipped.through IS NOT NULL)
        ),
        ARRAY(
            SELECT json_build_array(topic, extract(epoch FROM start_time))
            FROM {consumer_retention} WHERE consumer = %(consumer)s AND start_time IS NOT NULL
        )
"""

_Failure = tuple[str | None, FailureState, str, float]  # event ID, state, cause and age in seconds


@dataclass(frozen=True, slots=True)
class OutcomeSnapshot:
    """A consumer's outcomes, and whether the report needs its other queries.

    Attributes:
        outcomes: None if the role may not read ``failure_history``, which a worker needs only for retention.
    """

    outcomes: Outcomes | None
    may_have_failures: bool = True
    may_have_gaps: bool = True


def read_outcomes(connection: Connection, schema: str, consumer: str, topics: Sequence[str]) -> OutcomeSnapshot:
    """Return a consumer's outcomes in the given topics. The connection must use autocommit."""
    parameters = {"consumer": consumer, "rows": SUMMARY_ROWS, "failures": LISTED_FAILURES + 1}
    try:
        with psycopg.Cursor(connection, row_factory=tuple_row) as cursor:  # see `inspection.summarize_failures`
            [row] = cursor.execute(qualify(schema, _OUTCOMES), parameters, prepare=False)
    except psycopg.errors.InsufficientPrivilege:
        return OutcomeSnapshot(None)
    has_failures, has_gaps, failures, positions, start_times = row
    batches = {}
    for stream, position, start, last_skipped in positions:
        if topic_of(stream) in topics:
            batches[stream] = _complete_batches(position, start, last_skipped)
    unresolved = [each for each in failures if each[1] != "discarded"]
    discarded = [each for each in failures if each[1] == "discarded"]
    outcomes = Outcomes(
        batches=batches,
        failures=_listed(unresolved) + _still_unapplied(connection, schema, consumer, _listed(discarded)),
        listed_seconds=min(_unlisted_ages(unresolved) + _unlisted_ages(discarded), default=None),
        start_times={topic: float(seconds) for topic, seconds in start_times},
    )
    return OutcomeSnapshot(outcomes, has_failures, has_gaps)


def _complete_batches(position: str, start: str | None, last_skipped: int | None) -> CompleteBatches:
    """Exclude the batches that a new consumer skipped, and those before a dismissed gap."""
    through, _, label = position.partition("/")
    last_dismissed = int(start.partition("/")[0]) if start else 0
    return CompleteBatches(max(last_dismissed, last_skipped or 0), int(through), label)


def _still_unapplied(
    connection: Connection, schema: str, consumer: str, discarded: list[ListedFailure]
) -> list[ListedFailure]:
    """Omit the events that have finished since, as after ``--forget`` and a replay. Uses the primary key."""
    if not discarded:
        return []
    statement = """
        SELECT event_id FROM {processed_messages}
        WHERE consumer = %s AND event_id = ANY (%s::uuid[]) AND outcome IN ('applied', 'stale')
    """
    rows = execute(connection, qualify(schema, statement), (consumer, uuid_array(each.id for each in discarded)))
    finished = {event_id for (event_id,) in rows}
    return [each for each in discarded if each.id not in finished]


def _listed(failures: Sequence[_Failure]) -> list[ListedFailure]:
    newest = failures[:LISTED_FAILURES]
    return [ListedFailure(uuid.UUID(event_id), state, cause) for event_id, state, cause, _ in newest if event_id]


def _unlisted_ages(failures: Sequence[_Failure]) -> list[float]:
    """Return the ages of the failures that `_listed` omits."""
    return [
        float(seconds)
        for index, (event_id, _, _, seconds) in enumerate(failures)
        if event_id is None or index >= LISTED_FAILURES
    ]
