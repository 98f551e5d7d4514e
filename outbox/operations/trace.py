"""Trace an event, or a key's events, through the outbox, stream or queue, groups and consumer tables. Read-only.

The outbox has no index on IDs, because it would slow writers. A UUIDv7 contains its creation time and positions follow
time, so only about a minute of the outbox is scanned. For other IDs, or if that scan fails, the outbox is searched
backwards from the newest event for a limited time. So are keys, and each search says where the next one continues.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Final, Protocol, TypeVar

import psycopg

from outbox import clock
from outbox.envelope import is_queue
from outbox.errors import DatabaseUnavailable, StreamUnusable, TransportError
from outbox.extension import EventRecords, KeyVersion, consumer_extension
from outbox.operations import Status
from outbox.operations.connections import Site, opened_site
from outbox.operations.foreign_streams import LocalOutbox, find_foreign_streams
from outbox.operations.leftovers import current_records, leftover_consumers
from outbox.operations.reported_outcomes import ReportedOutcomes
from outbox.operations.states import ConsumerState, consumer_states
from outbox.operations.stream_status import MONITORING_COUNT_LIMIT, collect_status
from outbox.operations.trace_report import DeliveryState, GroupTrace, Trace, creation_time
from outbox.settings import RelaySettings
from outbox.store import Connection, Group, OutboxRow, Store, read_only_transaction
from outbox.transport import JobState, Marker, Router, queue_of, stream_of, topic_of
from outbox.transport.types import or_raise

__all__ = ["KeyTrace", "Newest", "QueryDatabases", "Trace", "newest_events", "trace", "trace_foreign_key", "trace_key"]

T = TypeVar("T")

#: Search range around the timestamp of a UUIDv7, which comes from the producer's clock.
_BEFORE, _AFTER = timedelta(seconds=10), timedelta(seconds=60)
#: Positions scanned between deadline checks.
_PAGE = 100_000
#: Maximum events listed for a topic or key.
MAX_LISTED: Final = 20
#: Response timeouts.
_REDIS_SECONDS, _DATABASE_SECONDS = 1.0, 10.0


class QueryDatabases(Protocol):
    """Calls ``function(connection, schema)`` on each consumer database. Returns the results and the error messages."""

    def __call__(self, function: Callable[[Connection, str], T], /) -> tuple[list[T], list[str]]: ...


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
        event, searched = _find(site, event_id, before, search_seconds)
        tracer = _Tracer(settings, site, databases, cached_status)
        [found] = tracer.trace({event_id: event}, event.key if event else None, searched).traces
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
        newest = _newest(site, None, key, before, search_seconds)
        tracer = _Tracer(settings, site, databases, cached_status)
        events: dict[uuid.UUID, OutboxRow | None] = {event.id: event for event in newest.events}
        limit = len(events) + MAX_LISTED
        failed, errors = tracer.failed_events(key, limit) if before is None else ([], [])
        events |= {event_id: None for event_id in failed if event_id not in events}
        page = tracer.trace(events, key, searched=newest.next_before is None)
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
        tracer = _Tracer(settings, site)
        failed, _ = tracer.failed_events(key, len(own) + MAX_LISTED)
        unlisted = [event_id for event_id in failed if event_id not in own]
        if site.store and not unlisted and not _has_foreign_streams(site, site.store):
            return KeyTrace()
        page = tracer.trace(dict.fromkeys(unlisted), key, searched=False)
    versions = [each for each in page.versions if site.store is None or each.topic in page.foreign_topics]
    return KeyTrace([each for each in page.traces if each.is_foreign], versions=versions)


def _has_foreign_streams(site: Site, store: Store) -> bool:
    """Return whether Redis shows that a consumer of this database reads another outbox. Cheaper than a status."""
    with site.timeout():
        subscriptions = consumer_extension().subscriptions(site.connection, site.consumer_schema) or ()
        recorded = {topic_of(head.stream) for head in store.batches.heads(site.connection)}
        outbox = LocalOutbox(store.epochs.identity(site.connection), site.transport.namespace, recorded)
    try:
        return bool(find_foreign_streams(site.transport, outbox, {topic for _, topic, _ in subscriptions}))
    except TransportError:
        return False


@dataclass(frozen=True, slots=True)
class _Tracer:
    """Traces several events together, so that each consumer table and the status are read once."""

    settings: RelaySettings
    site: Site
    databases: QueryDatabases | None = None
    cached_status: Callable[[], Status | None] = lambda: None

    def failed_events(self, key: str, limit: int) -> tuple[list[uuid.UUID], list[str]]:
        """Return up to `limit` failed events of a key per database, newest first, and the database errors."""
        found, errors = self._query_databases(
            lambda connection, schema: consumer_extension().failed_events(connection, schema, key, limit)
        )
        return sorted({event_id for ids in found for event_id in ids}, reverse=True), errors

    def trace(self, events: Mapping[uuid.UUID, OutboxRow | None], key: str | None, searched: bool) -> KeyTrace:
        """Trace events of one key, given their outbox rows. `searched` says whether the missing rows were sought."""
        store, connection = self.site.store, self.site.connection
        with self.site.timeout():
            traces = self._read_outbox(events, searched)
            groups = store.groups.all(connection) if store else []
            pauses = store.pauses.all(connection) if store else {}
        names = {group.name for group in groups}

        def read_records(database: Connection, schema: str) -> EventRecords | None:
            stored = consumer_extension().event_records(database, schema, list(events), names, key)
            if stored is None:
                return None
            consumers = names.union(stored.consumers, (each.consumer for each in stored.versions))
            leftovers = leftover_consumers(database, schema, self.site.transport, consumers)
            return current_records(stored, leftovers)

        records, errors = self._query_databases(read_records)
        status = self.cached_status()
        if status is None:
            status, _ = collect_status(self.site, MONITORING_COUNT_LIMIT)
        states = consumer_states(status)
        foreign_topics = {topic_of(each.stream) for each in status.streams if each.is_foreign}
        readable = {name for each in records for name in each.consumers}
        versions = [version for each in records for version in each.versions]
        results, redis_error = [], None
        for found in traces:
            found = self._add_records(replace(found, database_errors=errors, versions=versions), records)
            pause = pauses.get(found.stream or "")
            found = replace(found, paused=pause.reason if pause else None)
            found = replace(found, groups=_groups_from_progress(found, groups), redis_error=redis_error)
            if not redis_error:  # every further request would wait for its timeout
                try:
                    found = _add_redis_state(self.site.transport, found)
                except StreamUnusable as error:
                    found = replace(found, redis_error=str(error))
                except TransportError as error:
                    redis_error = str(error)
                    found = replace(found, redis_error=redis_error)
            found = _mark_origin(_mark_skipped(found, status), status, foreign_topics)
            consumers = [state for state in states if state.name in found.consumer_names]
            unreadable = [group.name for group in found.groups if group.name not in readable | found.recorded_by]
            results.append(replace(found, consumers=consumers, unreadable=unreadable))
        if not redis_error:
            results = self._add_reported_outcomes(results)
        with_version = [state for state in states if any(each.consumer == state.name for each in versions)]
        return KeyTrace(
            results,
            database_errors=errors,
            versions=versions,
            consumers=with_version,
            foreign_topics=foreign_topics,
        )

    def _add_reported_outcomes(self, traces: list[Trace]) -> list[Trace]:
        """Add what the consumers whose databases were not read have reported."""
        if self.site.store is None or not any(found.unreadable for found in traces):
            return traces
        try:
            with self.site.timeout():
                outcomes = ReportedOutcomes(self.site.store, self.site.connection, self.site.transport)
        except TransportError:
            return traces
        return [_with_outcomes(found, outcomes) for found in traces]

    def _query_databases(self, function: Callable[[Connection, str], T | None]) -> tuple[list[T], list[str]]:
        """Return the results of the databases whose consumer tables are readable, and the errors."""
        if self.databases:
            try:
                results, errors = self.databases(function)
            except DatabaseUnavailable as error:  # the outbox and Redis still show how far the event got
                return [], [str(error)]
        else:
            with self.site.timeout():
                results, errors = [function(self.site.connection, self.site.consumer_schema)], []
        return [result for result in results if result is not None], errors

    def _read_outbox(self, events: Mapping[uuid.UUID, OutboxRow | None], searched: bool) -> list[Trace]:
        store = self.site.store
        connection = self.site.connection
        if store is None:
            [(now,)] = connection.execute("SELECT clock_timestamp()", binary=True)
            return [Trace(event_id, now, self.settings.schema_name, has_outbox=False) for event_id in events]
        rows, heads = [event for event in events.values() if event], store.batches.heads(connection)
        streams = [] if len(rows) == len(events) else [head.stream for head in heads]
        kept_since = store.events.retained_since(connection, store.retention.expired_position(connection, streams))
        batches = store.events.sealed_in(connection, rows)
        relays = None if len(batches) == len(rows) else store.status.relay_count(connection)
        now, delayed = store.events.now(connection), store.delayed.find(connection, list(events))
        # The newest batch has the current lane count: local settings may differ from the relay's.
        lanes = {**self.settings.lanes}
        lanes |= {topic_of(head.stream): head.lanes for head in sorted(heads, key=lambda head: head.seq)}
        traces = []
        for event_id, event in events.items():
            copy = delayed.get(event_id)
            found = Trace(
                event_id,
                now,
                store.schema,
                event,
                searched=searched or event is not None,
                kept_since=kept_since,
                stream=copy.topic if copy else None,
                delayed=copy,
                outbox=self.site.transport.namespace.outbox,
            )
            if event:
                found = replace(
                    found,
                    sealed=event.position in batches,
                    batch=batches.get(event.position),
                    relays=None if event.position in batches else relays,
                    stream=stream_of(event.topic, event.key, lanes.get(event.topic, 1)),
                )
            traces.append(found)
        return traces

    def _add_records(self, found: Trace, records: list[EventRecords]) -> Trace:
        """Add the rows of the consumer tables. For an event that is not in the outbox, they may name the stream."""

        def rows(tables: Iterable[Mapping[uuid.UUID, list[T]]]) -> list[T] | None:
            return [row for table in tables for row in table.get(found.id, ())] if records else None

        found = replace(
            found,
            ledger=rows(each.ledger for each in records),
            dead=rows(each.dead for each in records),
            waiting=rows(each.waiting for each in records),
            history=rows(each.history for each in records),
        )
        if found.stream is None and (failure := found.failure):
            stream = self.site.transport.namespace.localize(failure.stream)
            return replace(found, stream=stream, foreign_stream=None if stream else failure.stream)
        return found


def _with_outcomes(found: Trace, outcomes: ReportedOutcomes) -> Trace:
    event, stream = found.event, found.stream
    if event is None or stream is None or is_queue(stream) or not found.sealed:
        return found
    groups = []
    for group in found.groups:
        reported = outcomes.of(group.name, event, stream, found.batch) if group.name in found.unreadable else None
        groups.append(replace(group, reported=reported))
    return replace(found, groups=groups)


def _mark_origin(found: Trace, status: Status, foreign: set[str]) -> Trace:
    """Decide whether another outbox recorded an event that only consumers know. A ledger row has no topic."""
    if found.event or found.delayed or not found.recorded_by:
        return found
    if found.foreign_stream or not found.has_outbox:
        return replace(found, is_foreign=True)
    if found.stream:
        topics = {topic_of(found.stream)}
    else:
        topics = {topic for each in status.consumers if each.name in found.recorded_by for topic in each.topics}
    own = {topic_of(each.stream) for each in status.streams if not each.is_foreign}
    if topics & foreign and not topics & own:
        return replace(found, is_foreign=True)
    if topics and topics <= own - foreign and not found.outbox:  # a named outbox may have retired peers
        return replace(found, is_foreign=False)
    return found


def _mark_skipped(found: Trace, status: Status) -> Trace:
    """Correct the state of consumers that first started after the event was trimmed. Their progress includes it."""
    if not found.sealed or found.entry:
        return found
    groups = {group.name: group for group in found.groups}
    for consumer in status.consumers:
        for gap in () if consumer.name in found.recorded_by else consumer.gaps:
            if gap.stream == found.stream and gap.through and (not found.batch or found.batch.seq <= gap.through):
                groups[consumer.name] = GroupTrace(consumer.name, "skipped", gap=gap)
    return replace(found, groups=[groups[name] for name in sorted(groups)])


@dataclass(frozen=True, slots=True)
class Newest:
    """Up to `MAX_LISTED` events of a topic or key, newest first.

    Attributes:
        searched: False if the search timed out. The outbox has no index on keys.
        next_before: The position below which the search continues. None if no older event matches.
        has_outbox: See `Trace`.
    """

    events: list[OutboxRow] = field(default_factory=list)
    searched: bool = True
    next_before: int | None = None
    has_outbox: bool = True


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
        return _newest(site, topic, key, None, search_seconds)


def _newest(site: Site, topic: str | None, key: str | None, before: int | None, seconds: float) -> Newest:
    store = site.store
    if store is None:
        return Newest(has_outbox=False)
    events: list[OutboxRow] = []
    deadline = clock.monotonic() + seconds
    unread = _positions_before(site, store, before)
    next_before = unread.stop
    try:
        with read_only_transaction(site.connection, max(seconds, 1.0)):
            for last in _pages_newest_first(unread, deadline):
                limit = MAX_LISTED + 1 - len(events)  # one more shows where the next page starts
                events += store.events.newest(site.connection, topic, key, last - _PAGE, last, limit)
                if len(events) > MAX_LISTED:
                    return Newest(events[:-1], next_before=events[-1].position + 1)
                next_before = last - _PAGE + 1
    except _TIMEOUT_ERRORS:
        return Newest(events, searched=False, next_before=next_before)
    return Newest(events)


def _find(site: Site, event_id: uuid.UUID, before: int | None, seconds: float) -> tuple[OutboxRow | None, bool]:
    """Return the event's row, if any, and whether the search finished in time."""
    store = site.store
    if store is None:
        return None, True
    deadline = clock.monotonic() + seconds
    unread = _positions_before(site, store, before)
    try:
        with read_only_transaction(site.connection, max(seconds, 1.0)):
            if created := creation_time(event_id):
                first = store.events.position_at(site.connection, created - _BEFORE)
                last = store.events.position_at(site.connection, created + _AFTER)
                if row := store.events.find(site.connection, event_id, first - 1, last):
                    return row, True
            for last in _pages_newest_first(unread, deadline):
                if row := store.events.find(site.connection, event_id, last - _PAGE, last):
                    return row, True
    except _TIMEOUT_ERRORS:
        return None, False
    return None, True


_TIMEOUT_ERRORS: Final = (TimeoutError, psycopg.errors.QueryCanceled)


def _positions_before(site: Site, store: Store, before: int | None) -> range:
    with site.timeout():
        lowest, highest = store.events.positions(site.connection)
    if before is not None:
        highest = min(highest, before - 1)
    return range(max(lowest, 1), highest + 1)


def _pages_newest_first(positions: range, deadline: float) -> Iterator[int]:
    """Yield the last position of each outbox page, newest first. The first page is exempt from the deadline.

    Raises:
        TimeoutError: The deadline passed with pages remaining.
    """
    for last in positions[::-_PAGE]:
        if last < positions[-1] and clock.monotonic() > deadline:
            raise TimeoutError
        yield last


def _add_redis_state(transport: Router, found: Trace) -> Trace:
    """Add the event's state in Redis. If it has a stream entry, that replaces its groups' stored progress.

    Raises:
        TransportError: Redis is unavailable or the stream cannot be used.
    """
    stream = found.stream
    if stream is None:  # a job enqueued directly to Redis bypasses the outbox
        for queue in transport.lists.queues():
            if job := transport.lists.job(queue.queue, found.id):
                return replace(found, job=_without_payload(job))
        return found
    marker = or_raise(transport.markers([stream])[stream])
    found = replace(found, published_batch=marker.seq if isinstance(marker, Marker) else None)
    if is_queue(stream):
        job = transport.lists.job(queue_of(stream), found.id)
        return replace(found, job=job and _without_payload(job))
    if found.batch is None or marker is None:
        return found
    entry, _ = transport.streams.find(stream, found.id, found.batch.seq, found.batch.sealed_at)
    if entry is None:
        return found
    groups = []
    for each in transport.streams.standings(stream, entry):
        state: DeliveryState = "acknowledged" if each.delivered else "undelivered"
        groups.append(GroupTrace(each.group, "pending" if each.by else state, each.by, each.seconds, each.count))
    in_redis = {group.name for group in groups}
    groups += [group for group in found.groups if group.name not in in_redis]  # lost while their workers were stopped
    return replace(found, entry=entry, groups=groups)


def _without_payload(job: JobState) -> JobState:
    return replace(job, fields={}, result=None)


def _groups_from_progress(found: Trace, stored: Iterable[Group]) -> list[GroupTrace]:
    """Derive group states from stored progress, for an event without a stream entry.

    A deleted batch counts as acknowledged, because retention keeps every batch that a group needs.
    """
    groups = []
    for group in sorted(stored, key=lambda each: each.name):
        if group.stream == found.stream:
            is_acknowledged = found.sealed and (not found.batch or group.acked >= found.batch.seq)
            groups.append(GroupTrace(group.name, "acknowledged" if is_acknowledged else "unknown"))
    return groups
