"""Trace an event, or the events that match a filter, through the outbox, Redis and the consumer tables."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial

from outbox.diagnostics.connections import Site, opened_site
from outbox.diagnostics.facts import is_server_error
from outbox.diagnostics.judge.states import ConsumerState, consumer_states
from outbox.diagnostics.judge.status import judge_status
from outbox.diagnostics.judge.trace import judge_trace, with_reported_outcomes
from outbox.diagnostics.judge.trace_report import Trace
from outbox.diagnostics.models import Status
from outbox.diagnostics.monitoring import MONITORING_COUNT_LIMIT
from outbox.diagnostics.read.events import (
    Failures,
    QueryDatabases,
    Search,
    read_deliveries,
    read_failed_events,
    read_outcomes,
    read_stored_events,
)
from outbox.diagnostics.read.search import MAX_LISTED, Delayed, find_delayed, find_event, find_newest
from outbox.diagnostics.read.site import read_facts
from outbox.envelope.context import REQUEST_ID, can_be_context
from outbox.envelope.event_filter import EventFilter
from outbox.extension import KeyVersion
from outbox.settings import RelaySettings
from outbox.store import OutboxRow

__all__ = ["EventHistory", "Trace", "correlation_filter", "trace", "trace_history", "usual_key"]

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
        delayed = find_delayed(site, event_id, search_seconds)
        event, searched = find_event(site, event_id, before, 0 if delayed.rows else search_seconds)
        row = event or delayed.rows.get(event_id)
        search = Search({event_id: event}, delayed.rows, row.key if row else None, searched, settings)
        [found] = _trace_events(site, search, databases, cached_status()).traces
        if event is None:
            found = replace(found, database_errors=[*delayed.errors, *found.database_errors])
        if payload:
            found = replace(found, payload=_read_payload(site, found))
        return found


def _read_payload(site: Site, found: Trace) -> bytes | None:
    with site.timeout():
        if site.store and found.event:
            return site.store.events.payload(site.connection, found.event.position)
        if site.store and found.delayed:
            return site.store.delayed.payload(site.connection, found.delayed.topic, found.id)
    return None


@dataclass(frozen=True, slots=True)
class EventHistory:
    """A page of the events that match a filter.

    Attributes:
        traces: Up to `MAX_LISTED` events, newest first. The first page adds the delayed events that still wait,
            and then other events that failed, both without `Trace.event`.
        searched, next_before: See `Newest`.
        database_errors, versions, has_outbox: See `Trace`.
        searched_since: The time back to which the search has read the outbox.
        has_more_delayed, has_more_failures: Whether those searches reached their limit on the number of events.
        timed_out: The other searches that reached their time limit, as a phrase each.
        consumers: The current states of the consumers in `versions`.
    """

    traces: list[Trace] = field(default_factory=list)
    searched: bool = True
    database_errors: list[str] = field(default_factory=list)
    versions: list[KeyVersion] = field(default_factory=list)
    next_before: int | None = None
    searched_since: datetime | None = None
    has_more_delayed: bool = False
    has_more_failures: bool = False
    timed_out: list[str] = field(default_factory=list)
    has_outbox: bool = True
    consumers: list[ConsumerState] = field(default_factory=list)


def trace_history(
    settings: RelaySettings,
    wanted: EventFilter,
    consumer_schema: str = "public",
    *,
    before: int | None = None,
    search_seconds: float = 10.0,
    databases: QueryDatabases | None = None,
    cached_status: Callable[[], Status | None] = lambda: None,
) -> EventHistory:
    """Trace a page of the wanted events. See `trace`.

    A key or context value also finds the failed events that this outbox no longer has, or that another one recorded.
    If a key finds nothing, its `usual_key` is searched too.
    """
    with opened_site(settings, consumer_schema, _REDIS_SECONDS, _DATABASE_SECONDS) as site:
        search = partial(_read_history, site, settings, before, search_seconds, databases, cached_status)
        exact = search(wanted)
        if wanted.key is None or usual_key(wanted.key) == wanted.key or exact.traces or exact.versions:
            return exact
        usual = search(replace(wanted, key=usual_key(wanted.key)))
        if usual.traces or usual.versions:
            return usual
        return max(exact, usual, key=lambda each: each.next_before or 0)  # the next page must skip nothing of either


def usual_key(text: str) -> str:
    """Return a pasted key without surrounding spaces, and a UUID in the form in which `Event` stores one."""
    with suppress(ValueError):
        return str(uuid.UUID(text.strip()))
    return text.strip()


def correlation_filter(text: str) -> EventFilter | None:
    """Return the filter for a pasted correlation ID, without surrounding spaces, or None if the text cannot be one."""
    value = text.strip()
    if not value or not can_be_context(REQUEST_ID, value):
        return None
    return EventFilter(context=((REQUEST_ID, value),))


def _read_history(
    site: Site,
    settings: RelaySettings,
    before: int | None,
    search_seconds: float,
    databases: QueryDatabases | None,
    cached_status: Callable[[], Status | None],
    wanted: EventFilter,
) -> EventHistory:
    delayed = find_delayed(site, wanted, search_seconds) if before is None else Delayed()
    newest = find_newest(site, wanted, before, search_seconds)
    events: dict[uuid.UUID, OutboxRow | None] = {event.id: event for event in newest.events}
    limit = len(events) + MAX_LISTED
    failures = Failures()
    if before is None and (wanted.key is not None or wanted.context):
        failures = read_failed_events(site, databases, wanted, limit, search_seconds)
    events |= {event_id: None for event_id in (*delayed.rows, *failures.ids) if event_id not in events}
    search = Search(events, delayed.rows, wanted.key, newest.next_before is None, settings)
    page = _trace_events(site, search, databases, cached_status())
    with site.timeout():
        searched_since = site.store.events.time_at(site.connection, newest.next_before or 0) if site.store else None
    searched = {"the delayed events": delayed.searched, "the consumers' failures": failures.searched}
    return replace(
        page,
        traces=[each for each in page.traces if each.known],  # a failure may have been a leftover row
        database_errors=list(dict.fromkeys([*delayed.errors, *failures.errors, *page.database_errors])),
        versions=[each for each in page.versions if wanted.topic in (None, each.topic)],
        searched=newest.searched,
        next_before=newest.next_before,
        searched_since=searched_since,
        has_more_delayed=delayed.has_more,
        has_more_failures=len(failures.ids) >= limit,
        timed_out=[subject for subject, is_searched in searched.items() if not is_searched],
        has_outbox=site.store is not None,
    )


def _trace_events(
    site: Site, search: Search, databases: QueryDatabases | None, cached_status: Status | None
) -> EventHistory:
    """Trace several events together, so that each consumer table and the status are read once."""
    stored, facts = read_stored_events(site, search, databases)
    status = cached_status or judge_status(read_facts(site, MONITORING_COUNT_LIMIT))
    states = consumer_states(status)
    deliveries = read_deliveries(site.transport, stored)
    traces = [judge_trace(each, deliveries[each.id], facts, status, states) for each in stored]
    has_failed = any(is_server_error(each.error) for each in deliveries.values())
    if any(each.unreadable for each in traces) and not has_failed and (reports := read_outcomes(site)):
        traces = [with_reported_outcomes(each, reports) for each in traces]
    return EventHistory(
        traces,
        database_errors=list(facts.database_errors),
        versions=list(facts.versions),
        consumers=[state for state in states if any(each.consumer == state.name for each in facts.versions)],
    )
