"""Trace one event through the outbox, batch, stream or queue, groups and consumer tables. Read-only.

The outbox has no index on IDs, because it would slow writers. A UUIDv7 contains its creation time and positions follow
time, so only about a minute of the outbox is scanned. For other IDs, or if that scan fails, the outbox is searched
backwards from the newest event for a limited time.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Final

import psycopg

from outbox.envelope import is_queue
from outbox.errors import TransportError
from outbox.extension import consumer_extension
from outbox.operations import opened
from outbox.operations.trace_report import GroupTrace, Trace
from outbox.postgres import connections
from outbox.settings import RelaySettings
from outbox.store import Connection, OutboxRow, Store, read_only_transaction
from outbox.transport import JobState, Marker, Router, queue_of, stream_of, topic_of
from outbox.transport.naming import Namespace
from outbox.transport.reports import GapSummary

__all__ = ["Newest", "Trace", "newest_events", "trace"]

#: Search range around the timestamp of a UUIDv7, which comes from the producer's clock.
_BEFORE, _AFTER = timedelta(seconds=10), timedelta(seconds=60)
#: Positions scanned between deadline checks.
_PAGE = 100_000
#: Maximum events listed for a topic or key.
MAX_LISTED: Final = 20
#: Response timeouts.
_REDIS_SECONDS, _DATABASE_SECONDS = 1.0, 10.0


def trace(
    settings: RelaySettings,
    event_id: uuid.UUID,
    consumer_schema: str = "public",
    *,
    payload: bool = False,
    search_seconds: float = 10.0,
) -> Trace:
    """Trace one event. Read-only.

    Args:
        consumer_schema: Schema of the consumer tables, if they are in the same database.
        payload: Include `Trace.payload`.
        search_seconds: Time limit for scanning the outbox when the ID's timestamp does not locate the event.

    Raises:
        SchemaError: The tables are missing or at an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable. Redis errors are returned in `Trace.redis_error`.
    """
    with opened(settings, _REDIS_SECONDS, _DATABASE_SECONDS) as (store, connection, transport):
        event, searched = _find(store, connection, event_id, search_seconds)
        with connections.response_timeout(connection, _DATABASE_SECONDS):
            streams = [] if event else [head.stream for head in store.batches.heads(connection)]
            expired = store.retention.expired_position(connection, streams)
            found = Trace(
                event_id,
                store.events.now(connection),
                store.schema,
                event,
                delayed=store.delayed.find(connection, event_id),
                searched=searched,
                payload=store.events.payload(connection, event.position) if event and payload else None,
                kept_since=store.events.retained_since(connection, expired),
                dead=consumer_extension().dead_letters(connection, consumer_schema, event_id),
                waiting=consumer_extension().waiting_events(connection, consumer_schema, event_id),
                outbox=transport.namespace.outbox,
            )
            if event:
                sealed, batch = store.events.sealed_in(connection, event)
                relays = None if sealed else store.status.relay_count(connection)
                found = replace(
                    found, sealed=sealed, batch=batch, relays=relays, stream=_stream(store, connection, settings, event)
                )
            elif found.delayed:
                found = replace(found, stream=found.delayed.topic)
            elif failure := next(iter([*(found.dead or ()), *(found.waiting or ())]), None):
                stream = transport.namespace.localize(failure.stream)
                found = replace(found, stream=stream, foreign_stream=None if stream else failure.stream)
            declared = {
                group.name: group.acked for group in store.groups.all(connection) if group.stream == found.stream
            }
            pause = store.pauses.all(connection).get(found.stream or "")
            found = replace(
                found,
                ledger=consumer_extension().ledger_rows(connection, consumer_schema, event_id, declared),
                paused=pause.reason if pause else None,
            )
            gaps = consumer_extension().gap_summaries(connection, consumer_schema) or {}
            local = {name for name, *_ in consumer_extension().subscriptions(connection, consumer_schema) or ()}
        try:
            found = _add_redis_state(transport, found, declared)
            reports = transport.reports.read() if transport.reports else {}
            gaps |= {name: report.gaps for name, report in reports.items() if name not in local}
        except TransportError as error:
            found = replace(found, groups=_groups_from_progress(found, declared), redis_error=str(error))
        return _mark_skipped(found, gaps, transport.namespace)


def _mark_skipped(found: Trace, gaps: dict[str, list[GapSummary]], namespace: Namespace) -> Trace:
    """Correct the state of consumers that first started after the event was trimmed. Their progress includes it."""
    if not found.sealed or found.entry:
        return found
    stream = namespace.qualify(found.stream or "")
    groups, applied = {group.name: group for group in found.groups}, {row.consumer for row in found.ledger or ()}
    for name in gaps.keys() - applied:
        for gap in gaps[name]:
            if gap.stream == stream and gap.through and (not found.batch or found.batch.seq <= gap.through):
                groups[name] = GroupTrace(name, "skipped", gap=gap)
    return replace(found, groups=[groups[name] for name in sorted(groups)])


@dataclass(frozen=True, slots=True)
class Newest:
    """Up to `MAX_LISTED` events of a topic or key, newest first.

    Attributes:
        searched: False if the search timed out. The outbox has no index on keys.
    """

    events: list[OutboxRow] = field(default_factory=list)
    searched: bool = True


def newest_events(
    settings: RelaySettings, topic: str | None, key: str | None, *, search_seconds: float = 10.0
) -> Newest:
    """Return the newest events of a topic, a key or both.

    Raises:
        SchemaError: The tables are missing or at an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable.
    """
    found: list[OutboxRow] = []
    deadline = time.monotonic() + search_seconds
    with opened(settings, _REDIS_SECONDS, _DATABASE_SECONDS) as (store, connection, _):
        try:
            with read_only_transaction(connection, max(search_seconds, 1.0)):
                for last in _pages_newest_first(store, connection, deadline):
                    found += store.events.newest(connection, topic, key, last - _PAGE, last, MAX_LISTED - len(found))
                    if len(found) == MAX_LISTED:
                        break
        except _TIMEOUT_ERRORS:
            return Newest(found, searched=False)
    return Newest(found)


def _find(store: Store, connection: Connection, event_id: uuid.UUID, seconds: float) -> tuple[OutboxRow | None, bool]:
    """Return the event's row, if any, and whether the search finished in time."""
    deadline = time.monotonic() + seconds
    try:
        with read_only_transaction(connection, max(seconds, 1.0)):
            if event_id.version == 7:
                created = datetime.fromtimestamp((event_id.int >> 80) / 1000, UTC)
                first = store.events.position_at(connection, created - _BEFORE)
                if row := store.events.find(
                    connection, event_id, first - 1, store.events.position_at(connection, created + _AFTER)
                ):
                    return row, True
            for last in _pages_newest_first(store, connection, deadline):
                if row := store.events.find(connection, event_id, last - _PAGE, last):
                    return row, True
    except _TIMEOUT_ERRORS:
        return None, False
    return None, True


_TIMEOUT_ERRORS: Final = (TimeoutError, psycopg.errors.QueryCanceled)


def _pages_newest_first(store: Store, connection: Connection, deadline: float) -> Iterator[int]:
    """Yield the last position of each outbox page, newest first.

    Raises:
        TimeoutError: The deadline passed with pages remaining.
    """
    lowest, last = store.events.positions(connection)
    while last >= lowest and last > 0:
        if time.monotonic() > deadline:
            raise TimeoutError
        yield last
        last -= _PAGE


def _stream(store: Store, connection: Connection, settings: RelaySettings, event: OutboxRow) -> str:
    """Return the event's stream, using the newest batch's lane count: local settings may differ from the relay's."""
    heads = [head for head in store.batches.heads(connection) if topic_of(head.stream) == event.topic]
    newest = max(heads, key=lambda head: head.seq, default=None)
    return stream_of(event.topic, event.key, newest.lanes if newest else settings.lanes.get(event.topic, 1))


def _add_redis_state(transport: Router, found: Trace, declared: dict[str, int]) -> Trace:
    """Add the event's state in Redis to the trace.

    Raises:
        TransportError: Redis is unavailable or the stream cannot be used.
    """
    stream = found.stream
    if stream is None:  # a job added without a transaction bypasses the outbox
        for state in transport.lists.queues():
            if job := transport.lists.job(state.queue, found.id):
                return replace(found, job=_without_payload(job))
        return found
    marker = transport.markers([stream])[stream]
    if isinstance(marker, TransportError):
        raise marker
    found = replace(found, published_batch=marker.seq if isinstance(marker, Marker) else None)
    if is_queue(stream):
        job = transport.lists.job(queue_of(stream), found.id)
        return replace(found, job=job and _without_payload(job), groups=_groups_from_progress(found, declared))
    if found.batch is None or marker is None:
        return replace(found, groups=_groups_from_progress(found, declared))
    entry, _ = transport.streams.find(stream, found.id, found.batch.seq, found.batch.sealed_at)
    if entry is None:
        return replace(found, groups=_groups_from_progress(found, declared))
    groups = [
        GroupTrace(
            one.group,
            "pending" if one.by else "acknowledged" if one.delivered else "undelivered",
            one.by,
            one.seconds,
            one.count,
        )
        for one in transport.streams.standings(stream, entry)
    ]
    return replace(found, entry=entry, groups=groups)


def _without_payload(job: JobState) -> JobState:
    return replace(job, fields={}, result=None)


def _groups_from_progress(found: Trace, declared: dict[str, int]) -> list[GroupTrace]:
    """Derive group states from stored progress, for an event without a stream entry.

    A deleted batch counts as acknowledged, because retention keeps every batch that a group needs.
    """
    return [
        GroupTrace(
            name, "acknowledged" if found.sealed and (not found.batch or acked >= found.batch.seq) else "unknown"
        )
        for name, acked in sorted(declared.items())
    ]
