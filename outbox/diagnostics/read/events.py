"""Read what the outbox, the consumer tables and Redis have of some events."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol, TypeVar

import psycopg

from outbox.diagnostics.connections import Site
from outbox.diagnostics.facts import DeliveryFacts, OutcomeFacts, TraceFacts, is_server_error
from outbox.diagnostics.judge.trace_report import Trace
from outbox.diagnostics.read.ledger import leftover_consumers
from outbox.envelope import is_queue
from outbox.envelope.event_filter import EventFilter
from outbox.errors import DatabaseUnavailable, TransportError
from outbox.extension import EventRecords, FailureRecord, LedgerRow, PastFailure, ReplacedCall, consumer_extension
from outbox.settings import RelaySettings
from outbox.store import Connection, DelayedCopy, OutboxRow, groups_by_stream, read_only_transaction
from outbox.transport import JobState, Marker, Router, batch_number, queue_of, stream_of, topic_of
from outbox.transport.types import or_raise

T = TypeVar("T")
_Row = TypeVar("_Row", LedgerRow, FailureRecord, PastFailure, ReplacedCall)


class QueryDatabases(Protocol):
    """Calls ``function(connection, schema)`` on each consumer database. Returns the results and the error messages."""

    def __call__(self, function: Callable[[Connection, str], T], /) -> tuple[list[T], list[str]]: ...


@dataclass(frozen=True, slots=True)
class Search:
    """Events with their outbox rows.

    Attributes:
        delayed: The rows that ``outbox_delayed`` had before the outbox was searched.
        key: The key whose versions are read, if all the events have it.
        is_complete: Whether the missing rows were sought.
    """

    events: Mapping[uuid.UUID, OutboxRow | None]
    delayed: Mapping[uuid.UUID, DelayedCopy]
    key: str | None
    is_complete: bool
    settings: RelaySettings


@dataclass(frozen=True, slots=True)
class Failures:
    """The failed events that a search has found, newest first. `searched` is False if it timed out in a database."""

    ids: Sequence[uuid.UUID] = ()
    searched: bool = True
    errors: Sequence[str] = ()


def read_failed_events(
    site: Site, databases: QueryDatabases | None, wanted: EventFilter, limit: int, seconds: float
) -> Failures:
    """Search each database for up to `limit` failed events, for at most `seconds` or one second."""

    def search(connection: Connection, schema: str) -> Failures:
        try:
            with read_only_transaction(connection, max(seconds, 1.0)):
                return Failures(consumer_extension().failed_events(connection, schema, wanted, limit) or ())
        except psycopg.errors.QueryCanceled:
            return Failures(searched=False)

    results, errors = _query_databases(replace(site, seconds=site.seconds + seconds), databases, search)
    ids = {event_id for each in results for event_id in each.ids}
    return Failures(sorted(ids, reverse=True), all(each.searched for each in results), errors)


def read_stored_events(site: Site, search: Search, databases: QueryDatabases | None) -> tuple[list[Trace], TraceFacts]:
    """Return a trace of each event that has only the rows in PostgreSQL, and the facts that the events share."""
    with site.timeout():
        traces = _read_outbox(site, search)
        groups = groups_by_stream(site.store.groups.all(site.connection)) if site.store else {}
        pauses = site.store.pauses.all(site.connection) if site.store else {}
    names = {name for in_stream in groups.values() for name in in_stream}

    def read_records(connection: Connection, schema: str) -> EventRecords | None:
        stored = consumer_extension().event_records(connection, schema, list(search.events), names, search.key)
        if stored is None:
            return None
        consumers = names.union(stored.consumers, (each.consumer for each in stored.versions))
        return _current_records(stored, leftover_consumers(connection, schema, site.transport, consumers))

    records, errors = _query_databases(site, databases, read_records)
    readable = {name for each in records for name in each.consumers}
    versions = [version for each in records for version in each.versions]
    facts = TraceFacts(groups, pauses, readable, versions, errors)
    return [_with_records(site, each, records) for each in traces], facts


def _query_databases(
    site: Site, databases: QueryDatabases | None, function: Callable[[Connection, str], T | None]
) -> tuple[list[T], list[str]]:
    """Return the results of the databases whose consumer tables are readable, and the errors."""
    if databases:
        try:
            results, errors = databases(function)
        except DatabaseUnavailable as error:  # the outbox and Redis still show how far the event got
            return [], [str(error)]
    else:
        with site.timeout():
            results, errors = [function(site.connection, site.consumer_schema)], []
    return [result for result in results if result is not None], errors


def _read_outbox(site: Site, search: Search) -> list[Trace]:
    store = site.store
    connection = site.connection
    if store is None:
        [(now,)] = connection.execute("SELECT clock_timestamp()", binary=True)
        return [Trace(event_id, now, search.settings.schema_name, has_outbox=False) for event_id in search.events]
    rows = [event for event in search.events.values() if event]
    heads = store.batches.heads(connection)
    streams = [] if len(rows) == len(search.events) else [head.stream for head in heads]
    kept_since = store.events.retained_since(connection, store.retention.expired_position(connection, streams))
    batches = store.events.sealed_in(connection, rows)
    relays = None if len(batches) == len(rows) and not search.delayed else store.status.relay_count(connection)
    now = store.events.now(connection)
    delayed = store.delayed.find(connection, list(search.events))
    # The newest batch has the current lane count: local settings may differ from the relay's.
    lanes = {**search.settings.lanes}
    lanes |= {topic_of(head.stream): head.lanes for head in sorted(heads, key=lambda head: head.seq)}
    traces = []
    for event_id, event in search.events.items():
        copy = delayed.get(event_id)
        if copy is None and event is None:  # the relay may have moved it behind the search of the outbox
            copy = search.delayed.get(event_id)
        row = event or copy
        stream = stream_of(row.topic, row.key, lanes.get(row.topic, 1)) if row else None
        is_sealed = event is not None and event.position in batches
        trace = Trace(
            event_id,
            now,
            store.schema,
            event,
            searched=search.is_complete or event is not None,
            kept_since=kept_since,
            sealed=is_sealed,
            batch=batches.get(event.position) if event else None,
            relays=relays if copy or (event and not is_sealed) else None,
            stream=stream,
            delayed=copy,
            outbox=site.transport.namespace.outbox,
        )
        traces.append(trace)
    return traces


def _current_records(records: EventRecords, leftovers: Collection[str]) -> EventRecords:
    """Omit the rows of leftover consumers."""

    def current(table: dict[uuid.UUID, list[_Row]]) -> dict[uuid.UUID, list[_Row]]:
        return {event_id: [row for row in rows if row.consumer not in leftovers] for event_id, rows in table.items()}

    return replace(
        records,
        consumers=[name for name in records.consumers if name not in leftovers],
        ledger=current(records.ledger),
        dead=current(records.dead),
        waiting=current(records.waiting),
        history=current(records.history),
        replaced=current(records.replaced),
        versions=[each for each in records.versions if each.consumer not in leftovers],
    )


def _with_records(site: Site, trace: Trace, records: Sequence[EventRecords]) -> Trace:
    """Add the rows of the consumer tables. For an event that is not in the outbox, they may name the stream."""

    def rows(tables: Iterable[Mapping[uuid.UUID, list[T]]]) -> list[T] | None:
        return [row for table in tables for row in table.get(trace.id, ())] if records else None

    recorded = replace(
        trace,
        ledger=rows(each.ledger for each in records),
        dead=rows(each.dead for each in records),
        waiting=rows(each.waiting for each in records),
        history=rows(each.history for each in records),
        replaced=rows(each.replaced for each in records),
    )
    if recorded.stream is None and (failure := recorded.failure):
        stream = site.transport.namespace.localize(failure.stream)
        return replace(recorded, stream=stream, foreign_stream=None if stream else failure.stream)
    return recorded


def read_deliveries(transport: Router, traces: Sequence[Trace]) -> dict[uuid.UUID, DeliveryFacts]:
    """Return each event's state in Redis, or the error. The events of a stream share their round trips."""
    deliveries = {}
    failed = None  # after an error of the server, every further request would wait for its timeout
    for stream in dict.fromkeys(trace.stream for trace in traces):
        members = {trace.id: trace for trace in traces if trace.stream == stream}
        try:
            deliveries |= dict.fromkeys(members, failed) if failed else _read_stream(transport, stream, members)
        except TransportError as error:
            deliveries |= dict.fromkeys(members, DeliveryFacts(error))
            if is_server_error(error):
                failed = DeliveryFacts(error)
    return deliveries


def _read_stream(
    transport: Router, stream: str | None, traces: Mapping[uuid.UUID, Trace]
) -> dict[uuid.UUID, DeliveryFacts]:
    if stream is None:  # a job enqueued directly to Redis bypasses the outbox
        jobs = _read_jobs(transport, dict.fromkeys(each.queue for each in transport.lists.queues()), traces)
        return {event_id: DeliveryFacts(job=jobs.get(event_id)) for event_id in traces}
    marker = or_raise(transport.markers([stream])[stream])
    published = marker.seq if isinstance(marker, Marker) else None
    if is_queue(stream):
        jobs = _read_jobs(transport, [queue_of(stream)], traces)
        return {event_id: DeliveryFacts(published_batch=published, job=jobs.get(event_id)) for event_id in traces}
    batches = {}
    if marker is not None:
        batches = {each.id: (each.batch.seq, each.batch.sealed_at) for each in traces.values() if each.batch}
    entries = transport.streams.find(stream, batches)
    standings = transport.streams.standings(stream, [entry for entry in entries.values() if entry])
    deliveries = {}
    for event_id in traces:
        entry = entries.get(event_id)
        deliveries[event_id] = DeliveryFacts(
            published_batch=published,
            entry=entry,
            standings=standings[entry] if entry else (),
            stream_searched=event_id in entries or event_id not in batches,
        )
    return deliveries


def _read_jobs(
    transport: Router, queues: Iterable[str], traces: Mapping[uuid.UUID, Trace]
) -> dict[uuid.UUID, JobState]:
    """Return jobs without payloads and results. A replaced call counts as cancelled, although it is still queued."""
    jobs: dict[uuid.UUID, JobState] = {}
    for queue in queues:
        if missing := traces.keys() - jobs.keys():
            jobs |= transport.lists.find(queue, missing)
    for job_id, job in jobs.items():
        jobs[job_id] = replace(job, fields={}, result=None)
        if any(call.applies_to(job.fields) for call in traces[job_id].replaced or ()):
            jobs[job_id] = replace(jobs[job_id], status="cancelled", since=None)
    return jobs


def read_outcomes(site: Site) -> OutcomeFacts | None:
    """Return what the consumers have reported about this outbox's events, or None if Redis fails."""
    if site.store is None:
        return None
    try:
        reports = site.transport.reports.read_outcomes()
        # With Redis's clock read first, a delay makes no event seem younger than it is, and no start time earlier.
        redis_now = site.transport.reports.now() if reports else 0.0
    except TransportError:
        return None
    labels = {each.label for _, outcomes in reports.values() if outcomes for each in outcomes.batches.values()}
    valid = {label for label in labels if batch_number(label) is not None}
    with site.timeout():
        now = site.store.events.now(site.connection)
        own_labels = site.store.batches.known_labels(site.connection, valid)
    return OutcomeFacts(reports, site.transport.namespace, own_labels, redis_now, now)
