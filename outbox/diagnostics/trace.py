"""Trace an event, or a key's events, through the outbox, stream or queue, groups and consumer tables."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from datetime import datetime

from outbox.diagnostics.connections import Site, opened_site
from outbox.diagnostics.facts import is_server_error
from outbox.diagnostics.judge.states import ConsumerState, consumer_states
from outbox.diagnostics.judge.status import judge_status
from outbox.diagnostics.judge.trace import judge_trace, with_reported_outcomes
from outbox.diagnostics.judge.trace_report import Trace
from outbox.diagnostics.models import Status
from outbox.diagnostics.monitoring import MONITORING_COUNT_LIMIT
from outbox.diagnostics.read.events import (
    QueryDatabases,
    Search,
    read_deliveries,
    read_failed_events,
    read_outcomes,
    read_stored_events,
)
from outbox.diagnostics.read.foreign_streams import has_foreign_streams
from outbox.diagnostics.read.search import MAX_LISTED, Newest, find_event, find_newest
from outbox.diagnostics.read.site import read_facts
from outbox.extension import KeyVersion
from outbox.settings import RelaySettings
from outbox.store import OutboxRow
from outbox.transport import topic_of

__all__ = ["KeyTrace", "Newest", "Trace", "newest_events", "trace", "trace_foreign_key", "trace_key"]

#: Response timeouts.
_REDIS_SECONDS, _DATABASE_SECONDS = 1.0, 10.0


def trace(
    settings: RelaySettings,
    event_id: uuid.UUID,
    consumer_schema: str = "public",
    *,
    payload: bool = False,
    before: int | None = None,
    search_seconds: float = 10.0,
    databases: QueryDatabases | None = None,
    cached_status: Callable[[], Status | None] = lambda: None,
) -> Trace:
    """Trace one event. Read-only.

    Args:
        consumer_schema: Schema of the consumer tables, if this database has them. It then needs no outbox.
        payload: Include `Trace.payload`.
        before: Scan only the positions below this one.
        search_seconds: Time limit for scanning the outbox when the ID's timestamp does not locate the event.
        databases: The consumer databases to read. By default, only the outbox's.
        cached_status: Returns a current status if the caller has one. Collecting it counts the dead letters.

    Raises:
        SchemaError: The tables are missing or at an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable. Redis errors are returned in `Trace.redis_error`.
    """
    with opened_site(settings, consumer_schema, _REDIS_SECONDS, _DATABASE_SECONDS) as site:
        event, searched = find_event(site, event_id, before, search_seconds)
        search = Search({event_id: event}, event.key if event else None, searched, settings)
        [found] = _trace_events(site, search, databases, cached_status()).traces
        if site.store and event and payload:
            with site.timeout():
                found = replace(found, payload=site.store.events.payload(site.connection, event.position))
        return found


@dataclass(frozen=True, slots=True)
class KeyTrace:
    """A page of a key's history.

    Attributes:
        traces: Up to `MAX_LISTED` events, newest first. The first page adds other events that failed, without
            `Trace.event`.
        searched, next_before: See `Newest`.
        database_errors, versions, has_outbox: See `Trace`.
        searched_since: The time back to which the search has read the outbox.
        has_more_failures: Whether the search for failed events reached its limit.
        consumers: The current states of the consumers in `versions`.
        foreign_topics: The topics of other outboxes that this database's consumers read.
    """

    traces: list[Trace] = field(default_factory=list)
    searched: bool = True
    database_errors: list[str] = field(default_factory=list)
    versions: list[KeyVersion] = field(default_factory=list)
    next_before: int | None = None
    searched_since: datetime | None = None
    has_more_failures: bool = False
    has_outbox: bool = True
    consumers: list[ConsumerState] = field(default_factory=list)
    foreign_topics: Collection[str] = ()


def trace_key(
    settings: RelaySettings,
    key: str,
    consumer_schema: str = "public",
    *,
    before: int | None = None,
    search_seconds: float = 10.0,
    databases: QueryDatabases | None = None,
    cached_status: Callable[[], Status | None] = lambda: None,
) -> KeyTrace:
    """Trace a page of a key's events. Failed ones are found even if the outbox no longer has them. See `trace`."""
    with opened_site(settings, consumer_schema, _REDIS_SECONDS, _DATABASE_SECONDS) as site:
        newest = find_newest(site, None, key, before, search_seconds)
        events: dict[uuid.UUID, OutboxRow | None] = {event.id: event for event in newest.events}
        limit = len(events) + MAX_LISTED
        failed, errors = read_failed_events(site, databases, key, limit) if before is None else ([], [])
        events |= {event_id: None for event_id in failed if event_id not in events}
        page = _trace_events(
            site, Search(events, key, newest.next_before is None, settings), databases, cached_status()
        )
        with site.timeout():
            searched_since = site.store.events.time_at(site.connection, newest.next_before or 0) if site.store else None
        return replace(
            page,
            traces=[each for each in page.traces if each.known],  # a failure may have been a leftover row
            database_errors=list(dict.fromkeys(errors + page.database_errors)),
            searched=newest.searched,
            next_before=newest.next_before,
            searched_since=searched_since,
            has_more_failures=len(failed) >= limit,
            has_outbox=newest.has_outbox,
        )


def trace_foreign_key(settings: RelaySettings, key: str, consumer_schema: str, own: Collection[uuid.UUID]) -> KeyTrace:
    """Return a key's versions and failed events in other outboxes' topics. This does not search the outbox.

    Args:
        own: Events of the key that were found in this outbox.
    """
    with opened_site(settings, consumer_schema, _REDIS_SECONDS, _DATABASE_SECONDS) as site:
        failed, _ = read_failed_events(site, None, key, len(own) + MAX_LISTED)
        unlisted = [event_id for event_id in failed if event_id not in own]
        if not unlisted and not has_foreign_streams(site):
            return KeyTrace()
        page = _trace_events(site, Search(dict.fromkeys(unlisted), key, False, settings), None)
    versions = [each for each in page.versions if site.store is None or each.topic in page.foreign_topics]
    return KeyTrace([each for each in page.traces if each.is_foreign], versions=versions)


def _trace_events(
    site: Site, search: Search, databases: QueryDatabases | None, cached_status: Status | None = None
) -> KeyTrace:
    """Trace several events together, so that each consumer table and the status are read once."""
    stored, facts = read_stored_events(site, search, databases)
    status = cached_status or judge_status(read_facts(site, MONITORING_COUNT_LIMIT))
    states = consumer_states(status)
    deliveries = read_deliveries(site.transport, stored)
    traces = [judge_trace(each, deliveries[each.id], facts, status, states) for each in stored]
    has_failed = any(is_server_error(each.error) for each in deliveries.values())
    if any(each.unreadable for each in traces) and not has_failed and (reports := read_outcomes(site)):
        traces = [with_reported_outcomes(each, reports) for each in traces]
    return KeyTrace(
        traces,
        database_errors=list(facts.database_errors),
        versions=list(facts.versions),
        consumers=[state for state in states if any(each.consumer == state.name for each in facts.versions)],
        foreign_topics={topic_of(each.stream) for each in status.streams if each.is_foreign},
    )


def newest_events(
    settings: RelaySettings,
    topic: str | None,
    key: str | None,
    *,
    search_seconds: float = 10.0,
    consumer_schema: str = "public",
) -> Newest:
    """Return the newest events of a topic, a key or both.

    Raises:
        SchemaError: The tables are missing or at an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable.
    """
    with opened_site(settings, consumer_schema, _REDIS_SECONDS, _DATABASE_SECONDS) as site:
        return find_newest(site, topic, key, None, search_seconds)
