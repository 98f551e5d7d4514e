"""Read-only queries across all consumers in a schema, for `outbox.extension`.

A result of None means that the table is missing from the schema or unreadable.
"""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from typing import Any

from psycopg import Connection, Cursor, sql
from psycopg.rows import tuple_row

from consumer.ledger.gaps import list_gaps
from consumer.ledger.operator.gap_reports import summarize_gap
from consumer.ledger.operator.schedule_reports import list_schedules
from consumer.ledger.pauses import list_pauses
from consumer.ledger.retries import POSTPONED, UNREADABLE
from consumer.ledger.statements import execute, qualify
from outbox.envelope import QUEUE_PREFIX
from outbox.postgres.partitioned_table import relation_sizes
from outbox.postgres.schema import is_readable
from outbox.text.counts import LowerBound
from outbox.transport.reports import (
    LOST_APPLIED,
    RECENT_SECONDS,
    SUMMARY_KEYS,
    SUMMARY_ROWS,
    FailureSummary,
    GapSummary,
    Pause,
    ReuseSummary,
    ScheduleSummary,
    with_lower_bounds,
)


def count_dead_letters(connection: Connection[Any], schema: str) -> dict[tuple[str, str], int] | None:
    """Count dead letters by stream and consumer. Scans the table."""
    if not is_readable(connection, schema, "dead_letters"):
        return None
    query = sql.SQL("SELECT stream, consumer, count(*) FROM {} GROUP BY stream, consumer")
    rows = connection.execute(query.format(sql.Identifier(schema, "dead_letters")))
    return {(stream, consumer): count for stream, consumer, count in rows}


def count_waiting_events(connection: Connection[Any], schema: str, limit: int) -> dict[tuple[str, str], int] | None:
    """Count retrying and parked events by stream and consumer, up to `limit` each. Scans message_failures_due."""
    if not is_readable(connection, schema, "message_failures"):
        return None
    query = sql.SQL("""
        SELECT stream, name, count(*), sum(count(*)) OVER (PARTITION BY name) FROM unnest(%s::text[]) AS name, LATERAL (
            SELECT stream FROM {} WHERE consumer = name AND reason <> 'scheduled' ORDER BY next_attempt_at LIMIT %s
        ) AS waiting GROUP BY stream, name
    """).format(sql.Identifier(schema, "message_failures"))
    rows = connection.execute(query, (_consumers(connection, schema, "message_failures"), limit))
    return {(stream, name): LowerBound(count) if total >= limit else count for stream, name, count, total in rows}


def failure_summaries(connection: Connection[Any], schema: str) -> dict[str, list[FailureSummary]] | None:
    """Return `summarize_failures` for every consumer that has waiting events or dead letters."""
    tables = ("message_failures", "dead_letters")
    if not is_readable(connection, schema, *tables):
        return None
    names = {name for table in tables for name in _consumers(connection, schema, table)}
    return {name: summarize_failures(connection, schema, name) for name in sorted(names)}


def gap_summaries(connection: Connection[Any], schema: str) -> dict[str, list[GapSummary]] | None:
    """Return the gaps that an operator should know about, by consumer."""
    if not is_readable(connection, schema, "consumer_gaps"):
        return None
    by_consumer: dict[str, list[GapSummary]] = {}
    for gap in list_gaps(connection, schema):
        summary = summarize_gap(gap)
        if summary:
            by_consumer.setdefault(gap.consumer, []).append(summary)
    return by_consumer


def pauses(connection: Connection[Any], schema: str) -> dict[str, Pause] | None:
    """Return the operators' pauses by consumer."""
    if not is_readable(connection, schema, "consumer_pauses"):
        return None
    return list_pauses(connection, schema)


def schedules(connection: Connection[Any], schema: str) -> dict[str, list[ScheduleSummary]] | None:
    """Return the periodic jobs by consumer."""
    tables = ("consumer_schedules", "processed_messages", "message_failures", "dead_letters")
    if not is_readable(connection, schema, *tables):
        return None
    return list_schedules(connection, schema)


def summarize_failures(connection: Connection[Any], schema: str, consumer: str) -> list[FailureSummary]:
    """Summarize a consumer's waiting events and dead letters, largest group first.

    Reads at most `SUMMARY_ROWS` rows from each table: the events due first (message_failures_due) and the newest dead
    letters (dead_letters_time).
    """
    query = sql.SQL("""
        SELECT stream, state, left(cause, 200), count(*), greatest(0, extract(epoch FROM now() - min(since)))::float8,
               count(*) FILTER (WHERE state = 'dead' AND since > now() - make_interval(secs => %(recent)s)),
               coalesce((array_agg(DISTINCT key) FILTER (WHERE key IS NOT NULL))[:%(keys)s], '{{}}'),
               coalesce((array_agg(DISTINCT left(type, 200))
                         FILTER (WHERE type IS NOT NULL AND starts_with(stream, %(queues)s)))[:%(keys)s], '{{}}'),
               extract(epoch FROM now() - min(due) FILTER (WHERE isfinite(due)))::float8
        FROM ((
            SELECT stream, first_failed_at AS since,
                   CASE WHEN reason <> 'failed' THEN 'parked' WHEN error_class = %(postponed)s THEN 'postponed'
                        WHEN tries > 0 OR attempts > 0 THEN 'retrying' ELSE 'requeued' END AS state,
                   CASE WHEN reason = 'failed' THEN coalesce(error_class, reason)
                        WHEN reason = 'no_handler' AND error_class = %(unreadable)s THEN 'payload'
                        ELSE reason END AS cause,
                   NULL AS key, type, next_attempt_at AS due
            FROM {waiting} WHERE consumer = %(consumer)s AND reason <> 'scheduled'
            ORDER BY next_attempt_at LIMIT %(rows)s
        ) UNION ALL (
            SELECT stream, created_at, 'dead', coalesce(error_class, reason),
                   CASE WHEN reason = %(lost_applied)s THEN left(key, 200) END, type, NULL
            FROM {dead} WHERE consumer = %(consumer)s ORDER BY created_at DESC LIMIT %(rows)s
        )) AS failures
        GROUP BY stream, state, cause ORDER BY 4 DESC, 1, 2, 3
    """).format(waiting=sql.Identifier(schema, "message_failures"), dead=sql.Identifier(schema, "dead_letters"))
    parameters = {"consumer": consumer, "rows": SUMMARY_ROWS, "recent": RECENT_SECONDS, "postponed": POSTPONED}
    parameters |= {"lost_applied": LOST_APPLIED, "keys": SUMMARY_KEYS, "queues": QUEUE_PREFIX, "unreadable": UNREADABLE}
    # A handler may have set a row factory. Not prepared: a plan cached while the tables were empty would scan them.
    with Cursor(connection, row_factory=tuple_row) as cursor:
        return with_lower_bounds([FailureSummary(*row) for row in cursor.execute(query, parameters, prepare=False)])


def reuse_summaries(connection: Connection[Any], schema: str) -> dict[str, list[ReuseSummary]] | None:
    """Return `summarize_reuse` for every consumer that has versions."""
    if not is_readable(connection, schema, "entity_versions") or not records_reuse(connection, schema):
        return None
    names = _consumers(connection, schema, "entity_versions")
    return {name: summarize_reuse(connection, schema, name) for name in names}


def records_reuse(connection: Connection[Any], schema: str) -> bool:
    """Return whether entity_versions has been migrated to record reused versions."""
    index = sql.Identifier(schema, "entity_versions_reused").as_string(connection)
    [(is_migrated,)] = execute(connection, "SELECT to_regclass(%s) IS NOT NULL", (index,))
    return bool(is_migrated)


def summarize_reuse(connection: Connection[Any], schema: str, consumer: str) -> list[ReuseSummary]:
    """Summarize a consumer's keys with reused versions. Reads at most `SUMMARY_ROWS` of entity_versions_reused."""
    # The status also reads a schema that has not been migrated yet, and so lacks reused_version.
    query = sql.SQL("""
        WITH reused AS (
            SELECT * FROM {} WHERE consumer = %(consumer)s AND reused_at IS NOT NULL
            ORDER BY reused_at DESC LIMIT %(rows)s
        ), keys AS (
            SELECT topic, key, bool_or((to_jsonb(reused) ->> 'reused_version')::bigint < version) IS TRUE AS is_outdated
            FROM reused GROUP BY topic, key
        )
        SELECT topic, count(*), (array_agg(key ORDER BY key))[:%(keys)s], is_outdated
        FROM keys GROUP BY topic, is_outdated ORDER BY topic, is_outdated DESC
    """).format(sql.Identifier(schema, "entity_versions"))
    parameters = {"consumer": consumer, "rows": SUMMARY_ROWS, "keys": SUMMARY_KEYS}
    with Cursor(connection, row_factory=tuple_row) as cursor:  # see `summarize_failures`
        return [ReuseSummary(*row) for row in cursor.execute(query, parameters, prepare=False)]


def subscriptions(connection: Connection[Any], schema: str) -> list[tuple[str, str, int]] | None:
    """Return (consumer, topic, ledger retention in seconds) for every subscription."""
    if not is_readable(connection, schema, "consumer_retention"):
        return None
    statement = "SELECT consumer, topic, retention_seconds FROM {consumer_retention} ORDER BY consumer, topic"
    return connection.execute(qualify(schema, statement)).fetchall()


def received_sources(connection: Connection[Any], schema: str) -> dict[str, list[str]] | None:
    """See `outbox.extension.ConsumerExtension`. Scans both tables, which have a few rows per worker or topic."""
    if not is_readable(connection, schema, "consumer_checkpoints", "consumer_outboxes"):
        return None
    statement = """
        SELECT consumer, array_agg(DISTINCT source)
        FROM {consumer_checkpoints} c, jsonb_object_keys(newest_batches) AS source
        WHERE NOT EXISTS (
            SELECT FROM {consumer_outboxes} o
            WHERE o.consumer = c.consumer AND retired AND source = concat_ws(':outbox=', topic, nullif(outbox, ''))
        )
        GROUP BY consumer
    """
    return dict(connection.execute(qualify(schema, statement)).fetchall())


def consumer_names(connection: Connection[Any], schema: str) -> set[str]:
    """Return the consumers that are registered or paused, or have waiting events or dead letters."""
    tables = ("consumer_retention", "consumer_pauses", "message_failures", "dead_letters")
    readable = [table for table in tables if is_readable(connection, schema, table)]
    return {name for table in readable for name in _consumers(connection, schema, table)}


def consumers_with_writers(
    connection: Connection[Any], schema: str, writers: Sequence[tuple[str, uuid.UUID]]
) -> set[str] | None:
    """Return the consumers of those (consumer, writer) pairs that have a checkpoint here. Uses the primary key."""
    if not is_readable(connection, schema, "consumer_checkpoints"):
        return None
    query = sql.SQL("""
        SELECT consumer FROM unnest(%s::text[], %s::uuid[]) AS given (consumer, writer) JOIN {} USING (consumer, writer)
    """).format(sql.Identifier(schema, "consumer_checkpoints"))
    rows = connection.execute(query, ([name for name, _ in writers], [writer for _, writer in writers]))
    return {name for (name,) in rows}


def table_sizes(connection: Connection[Any], schema: str) -> dict[str, int]:
    """Return the size in bytes of each existing consumer table, including indexes and partitions."""
    tables = ["processed_messages", "entity_versions", "message_failures", "dead_letters"]
    return relation_sizes(connection, schema, tables)


def _consumers(connection: Connection[Any], schema: str, table: str) -> list[str]:
    """Return the consumers that have rows in a table, with one index probe each."""
    query = sql.SQL("""
        WITH RECURSIVE found AS (
            SELECT min(consumer) AS name FROM {0}
            UNION ALL
            SELECT (SELECT min(consumer) FROM {0} WHERE consumer > name) FROM found WHERE name IS NOT NULL
        )
        SELECT name FROM found WHERE name IS NOT NULL
    """).format(sql.Identifier(schema, table))
    return [name for (name,) in connection.execute(query)]
