"""SQL that describes the schedules for an operator."""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

from datetime import UTC, datetime

from consumer.ledger.retries import POSTPONED
from consumer.ledger.schedule_runs import IS_RUN, RUN_ORDER
from consumer.ledger.statements import IS_RUNNING, Connection, execute, qualify
from consumer.schedules import Progress, leaves_out_ticks, parse_definition
from outbox.envelope import QUEUE_PREFIX
from outbox.errors import SettingsError
from outbox.transport.reports import BlockingRun, ScheduleSummary

#: How long a tick may be due before its schedule is overdue, or blocked by a run that has not failed. It is no shorter
#: than the interval at which workers mark removed schedules, so that those do not become overdue.
_GRACE_SECONDS = 60
#: The runs of the schedule ``s``.
_OF_SCHEDULE = f'consumer COLLATE "C" = s.consumer AND type = s.type AND {IS_RUN}'
#: The run of the schedule ``s`` whose turn it is. A stored run may have started without a ``started_at``, and a
#: table that is not migrated yet lacks the column.
_CURRENT_RUN = f"""
    SELECT id, event_id, next_attempt_at,
           coalesce((to_jsonb(f) ->> 'started_at')::timestamptz, first_failed_at) AS started_at,
           CASE WHEN {IS_RUNNING} THEN 'running'
                WHEN reason = 'no_handler' THEN 'parked'
                WHEN error_class = %(postponed)s THEN 'postponed'
                WHEN tries > 0 THEN 'retrying' ELSE 'waiting' END AS state
    FROM {{message_failures}} f WHERE {_OF_SCHEDULE} ORDER BY {RUN_ORDER} LIMIT 1
"""


def list_schedules(connection: Connection, schema: str) -> dict[str, list[ScheduleSummary]]:
    """Return the schedules that are not marked as removed, by consumer and in the order of their types.

    Scans the table, and looks up each last job in the ledger, message_failures_event and dead_letters_event. Reads
    each schedule's part of message_failures_runs.
    """
    statement = f"""
        SELECT s.consumer, now(), checked_until, s.type, definition, last_tick, next_tick,
               CASE WHEN next_tick > now() THEN 'scheduled'
                    WHEN f.reason = 'failed' THEN 'blocked'
                    -- A schedule that is catching up has old ticks, but a recent job.
                    WHEN greatest(next_tick, p.processed_at) > now() - make_interval(secs => %(grace)s) THEN 'due'
                    WHEN f.id IS NULL AND run.state IS DISTINCT FROM 'running' THEN 'overdue' ELSE 'blocked' END,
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
                   WHEN run.state = 'running' THEN NULL
                   WHEN f.id IS NULL THEN least(greatest(next_tick, p.processed_at), run.next_attempt_at)
                   ELSE run.next_attempt_at END))::float8,
               run.event_id::text, run.state,
               extract(epoch FROM now() - greatest(run.started_at, least(next_tick, behind.due_at)))::float8
        FROM {{consumer_schedules}} s
        LEFT JOIN {{message_failures}} f ON f.consumer = s.consumer AND f.event_id = last_job_id
        LEFT JOIN LATERAL (  -- the limit prevents a hash join, which would scan the ledger
            -- A time that the clock has been set back from would hide stopped workers.
            SELECT outcome, CASE WHEN processed_at <= clock_timestamp() THEN processed_at END AS processed_at
            FROM {{processed_messages}} WHERE consumer = s.consumer AND event_id = last_job_id LIMIT 1
        ) AS p ON true
        LEFT JOIN LATERAL ({_CURRENT_RUN}) AS run ON true
        CROSS JOIN LATERAL (
            SELECT min(next_attempt_at) AS due_at FROM {{message_failures}} WHERE {_OF_SCHEDULE} AND id <> run.id
        ) AS behind
        WHERE definition <> '' ORDER BY s.consumer, s.type
    """
    parameters = {"grace": _GRACE_SECONDS, "prefix": QUEUE_PREFIX, "postponed": POSTPONED}
    by_consumer: dict[str, list[ScheduleSummary]] = {}
    rows = execute(connection, qualify(schema, statement), parameters, binary=True)
    for consumer, now, checked_until, type, definition, last_tick, next_tick, *columns in rows:
        *details, job_id, run_state, blocked_seconds = columns
        blocked_by = None
        if job_id and blocked_seconds > 0:
            blocked_by = BlockingRun(job_id, run_state, blocked_seconds)
        is_ahead = _is_ahead(definition, Progress(checked_until, next_tick), now.astimezone(UTC))
        summary = ScheduleSummary.of(type, definition, last_tick, next_tick, *details, blocked_by, is_ahead)
        by_consumer.setdefault(consumer, []).append(summary)
    return by_consumer


def _is_ahead(definition: str, progress: Progress, now: datetime) -> bool:
    if progress.checked_until <= now:  # the usual case needs no parsing
        return False
    try:
        return leaves_out_ticks(parse_definition(definition), progress, now)
    except SettingsError:  # only the workers know its time zone, and they log the wait
        return False
