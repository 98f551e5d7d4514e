"""Read-only queries on given or sought events, across all consumers in a schema, for `outbox.extension`.

A result of None means that the tables are missing from the schema or unreadable.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, LiteralString, TypeVar

from consumer.ledger.admission import REPLACED_CALLS
from consumer.ledger.operator.inspection import consumer_names, records_reuse
from consumer.ledger.operator.stored_context import CONTEXT_FIELDS, MATCHES_CONTEXT, context_parameters, read_context
from consumer.ledger.session import read_only_snapshot
from consumer.ledger.statements import Connection, execute, qualify
from consumer.ledger.versions import SEQUENCE, SHARED
from outbox.envelope.event_filter import EventFilter
from outbox.extension import EventRecords, FailureRecord, KeyVersion, LedgerRow, PastFailure, ReplacedCall
from outbox.postgres.schema import is_readable

T = TypeVar("T")

#: The tables that `event_records` requires. The others are optional, so that it works before `consumer migrate`.
_TABLES = ("processed_messages", "dead_letters", "message_failures", "consumer_key_backlog", "entity_versions")

_LEDGER: LiteralString = """
    SELECT event_id, consumer, outcome, processed_at FROM {processed_messages}
    WHERE consumer = ANY (%(consumers)s) AND event_id = ANY (%(ids)s) ORDER BY consumer
"""
_DEAD = f"""
    SELECT event_id, consumer, id, stream, reason, attempts, error_class, error, first_failed_at, created_at,
           NULL::timestamptz, NULL::uuid, NULL::bigint, topic, type, key, version, {CONTEXT_FIELDS}
    FROM {{dead_letters}} WHERE event_id = ANY (%(ids)s) ORDER BY id
"""
_WAITING = f"""
    SELECT event_id, consumer, id, stream, reason, attempts, error_class, error, first_failed_at, last_failed_at,
           next_attempt_at,
           (SELECT nullif(b.event_id, f.event_id) FROM {{consumer_key_backlog}} b
            WHERE f.reason = 'key_blocked' AND (b.consumer, b.topic, b.key) = (f.consumer, f.topic, f.key)
            ORDER BY position LIMIT 1),
           (SELECT v.version + 1 FROM {{entity_versions}} v
            WHERE f.reason = 'gap' AND (v.consumer, v.topic, v.type, v.key) = (f.consumer, f.topic, '', f.key)
                AND v.version < f.version - 1),
           topic, type, key, version, {CONTEXT_FIELDS}
    FROM {{message_failures}} f WHERE consumer = ANY (%(consumers)s) AND event_id = ANY (%(ids)s) ORDER BY id
"""
_HISTORY: LiteralString = """
    SELECT event_id, consumer, reason, attempts, error_class, error, failed_at, action, acted_at
    FROM {failure_history} WHERE event_id = ANY (%(ids)s) ORDER BY acted_at, id
"""
_VERSIONS: LiteralString = """
    WITH RECURSIVE scopes AS (
        (SELECT consumer, topic, type FROM {entity_versions} ORDER BY 1, 2, 3 LIMIT 1)
        UNION ALL
        SELECT following.* FROM scopes s, LATERAL (
            SELECT consumer, topic, type FROM {entity_versions}
            WHERE (consumer, topic, type) > (s.consumer, s.topic, s.type) ORDER BY 1, 2, 3 LIMIT 1
        ) AS following
    )
    SELECT s.consumer, s.topic, CASE WHEN s.type <> ALL (%(spanning)s) THEN s.type END, version,
           CASE WHEN event_version = version THEN event_id END,
           CASE WHEN event_version = version THEN recorded_at ELSE updated_at END, reused_at IS NOT NULL, skipped
    FROM scopes s, LATERAL (
        SELECT * FROM {entity_versions}
        WHERE (consumer, topic, type, key) = (s.consumer, s.topic, s.type, %(key)s) LIMIT 1
    ) AS stored
    WHERE version IS NOT NULL ORDER BY s.consumer, s.topic, s.type
"""


def event_records(
    connection: Connection, schema: str, ids: Sequence[uuid.UUID], consumers: Iterable[str], key: str | None = None
) -> EventRecords | None:
    """Return the events' rows for `consumers` and the schema's own consumers, from one snapshot. Uses indexes.

    Args:
        connection: In autocommit mode.
        key: The key whose versions to include.
    """
    if not is_readable(connection, schema, *_TABLES):
        return None
    names = consumer_names(connection, schema)
    parameters = {"ids": list(ids), "consumers": sorted(names.union(consumers))}

    def by_event(statement: str, record: Callable[..., T]) -> dict[uuid.UUID, list[T]]:
        records: dict[uuid.UUID, list[T]] = {}
        for event_id, *row in execute(connection, qualify(schema, statement), parameters, binary=True):
            records.setdefault(event_id, []).append(record(*row))
        return records

    # An event that moves between the tables must appear in exactly one state.
    with read_only_snapshot(connection):
        ledger = by_event(_LEDGER, LedgerRow)
        dead = by_event(_DEAD, _failure_record)
        waiting = by_event(_WAITING, _failure_record)
        history = {}
        if is_readable(connection, schema, "failure_history"):
            history = by_event(_HISTORY, PastFailure)
        replaced = {}
        if is_readable(connection, schema, "consumer_unique_calls"):
            replaced = by_event(REPLACED_CALLS, ReplacedCall)
        versions = []
        if key and records_reuse(connection, schema):
            versions = _key_versions(connection, schema, key)
    return EventRecords(
        consumers=sorted(names),
        ledger=ledger,
        dead=dead,
        waiting=waiting,
        history=history,
        replaced=replaced,
        versions=versions,
    )


def _failure_record(*row: Any) -> FailureRecord:
    *columns, context_fields = row
    return replace(FailureRecord(*columns), context=read_context(context_fields))


def _key_versions(connection: Connection, schema: str, key: str) -> list[KeyVersion]:
    """Return a key's applied versions. Probes the primary key twice per consumer, topic and event type."""
    parameters = {"key": key, "spanning": [SEQUENCE, SHARED]}
    versions = []
    for *row, skipped in execute(connection, qualify(schema, _VERSIONS), parameters, binary=True):
        row.append([(span.lower, span.upper - 1) for span in skipped or ()])
        versions.append(KeyVersion(*row))
    return versions


def failed_events(connection: Connection, schema: str, wanted: EventFilter, limit: int) -> list[uuid.UUID] | None:
    """Return up to `limit` wanted events that are waiting or were dead-lettered.

    A search with a key uses the indexes on its hash, which leave out the events parked behind another event of the key.
    Any other search scans the tables. The history stores no context, so a search by context leaves it out.

    Unresolved events take precedence over the history, and then the highest IDs, which for UUIDv7 are the newest.
    """
    if not is_readable(connection, schema, *_TABLES, "failure_history"):
        return None
    named = "(%(topic)s::text IS NULL OR topic = %(topic)s)"
    indexed = "true"
    if wanted.key is not None:
        named += " AND hashtextextended(key, 0) = hashtextextended(%(key)s, 0) AND key = %(key)s"
        indexed = "reason <> 'key_blocked'"
    current = past = named
    if wanted.context:
        current += f" AND {MATCHES_CONTEXT}"
        past = "false"
    statement = f"""
        SELECT event_id FROM (
            SELECT event_id, false FROM {{dead_letters}} WHERE {current}
            UNION ALL SELECT event_id, false FROM {{message_failures}} WHERE {current} AND {indexed}
            UNION ALL SELECT event_id, true FROM {{failure_history}} WHERE {past}
        ) AS failures (event_id, is_past)
        WHERE event_id IS NOT NULL GROUP BY event_id ORDER BY bool_and(is_past), event_id DESC LIMIT %(limit)s
    """
    parameters = {"topic": wanted.topic, "key": wanted.key, "limit": limit, **context_parameters(wanted.context)}
    return [event_id for (event_id,) in execute(connection, qualify(schema, statement), parameters)]
