"""The status of streams, consumer groups and replay streams."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.errors import StreamUnusable, TransportError
from outbox.extension import consumer_extension
from outbox.operations.connections import DATABASE_TIMEOUT_SECONDS, REDIS_TIMEOUT_SECONDS, Site, opened_site
from outbox.operations.consumer_status import (
    Counts,
    count_workers,
    listed_workers,
    merge_consumers,
    outdated_consumers,
    published_topics,
    rename_counts,
    rename_streams,
    reported_counts,
    shared_names,
    stored_consumers,
)
from outbox.operations.foreign_streams import ForeignStreams, LocalOutbox, Reader, read_foreign_streams
from outbox.operations.leftovers import current_counts, leftover_consumers
from outbox.operations.losses import redis_losses
from outbox.operations.models import GroupStatus, QueueBacklog, RedisLoss, ReplayStreamStatus, Status, StreamStatus
from outbox.relay.recovery.lease import Candidate
from outbox.relay.streams import check_marker_owners, stale_reason
from outbox.settings import RelaySettings
from outbox.store import Connection, Store, StoredPause, StreamHead, groups_by_stream, moves
from outbox.store.recorded_tables import recorded_tables
from outbox.transport import GroupState, Marker, Router, StreamState, queue_of, replay_stream, topic_of
from outbox.transport.reports import ConsumerStatus
from outbox.transport.types import or_raise
from outbox.transport.workers import WorkerReport

_BatchRange = tuple[str, int, int]  # stream, start batch (exclusive), end batch (inclusive)

#: Counting limits for unsealed and waiting events on demand and in monitoring, and for replay stream entries. Counting
#: a million events takes 0.5 s.
STATUS_COUNT_LIMIT, MONITORING_COUNT_LIMIT, _REPLAY_COUNT_LIMIT = 1_000_000, 100_000, 10_000

#: Placeholder for a stream that was not inspected.
_NOT_INSPECTED = StreamState(0, 0, 0, [])


def status(settings: RelaySettings, consumer_schema: str = "public") -> Status:
    """Return the current status. Read-only. An unresponsive Redis adds less than a second.

    Args:
        consumer_schema: Schema of the consumer tables, if they share this database.

    Raises:
        SchemaError: The database has neither outbox nor consumer tables, or they have an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable. Redis failures are reported in `Status.redis_error` instead.
    """
    with opened_site(settings, consumer_schema, REDIS_TIMEOUT_SECONDS, DATABASE_TIMEOUT_SECONDS) as site:
        found, _ = collect_status(site, STATUS_COUNT_LIMIT, with_replays=True)
        return found


def collect_status(
    site: Site, counted: int, *, with_foreign: bool = True, with_replays: bool = False
) -> tuple[Status, _StoredState]:
    """Return `status`. Without replay streams, the number of round trips is independent of the number of streams.

    Args:
        counted: The limit for counting unsealed and waiting events.
        with_foreign: If False, omit the foreign streams, and the failures and gaps in other outboxes' namespaces.
    """
    if site.store:
        found, stored = _outbox_status(site, site.store, counted, with_foreign)
    else:
        found, stored = _status_without_outbox(site, counted)
    foreign = ForeignStreams()
    if with_foreign and not found.redis_error:
        # Without an outbox, the status has only the consumers that have tables here.
        readers = [
            Reader(each.name, each.topics, stored.registered_topics.get(each.name, ()))
            for each in found.consumers
            if each.is_local or site.store is None
        ]
        try:
            foreign = read_foreign_streams(site.transport, stored.outbox, readers, stored.failure_counts)
            found = _add_foreign(found, foreign)
        except TransportError as error:
            found = replace(found, redis_error=str(error), unknown_topics=[], queues=None)
    if with_replays:
        topics = {topic_of(stream.stream) for stream in found.streams if not stream.is_foreign}
        own = _replay_streams(None if found.redis_error else site.transport, topics, stored)
        found = replace(found, side_streams=[*own, *foreign.replay_streams])
    return found, stored


def _add_foreign(found: Status, foreign: ForeignStreams) -> Status:
    return replace(
        found,
        streams=[*found.streams, *foreign.streams],
        queues=[*(found.queues or ()), *foreign.queues] if foreign.queues else found.queues,
        unknown_topics=sorted(set(found.unknown_topics) - foreign.topics),
    )


def _current_failures(site: Site, counted: int, leftovers: Collection[str]) -> tuple[Counts | None, Counts | None]:
    """Count dead letters and waiting events by qualified stream and consumer."""
    with site.timeout():
        dead, waiting = count_failures(site.connection, site.consumer_schema, counted)
    return current_counts(dead, leftovers), current_counts(waiting, leftovers)


def _read_reports(
    site: Site, stored: Collection[str]
) -> tuple[dict[str, ConsumerStatus], set[str], list[WorkerReport]]:
    """Return the consumers' reports, those of `stored` whose rows are left over, and the listed workers.

    Raises:
        TransportError: Redis failed.
    """
    transport = site.transport
    reports = transport.reports.read() if transport.reports else {}
    in_both = reports.keys() & stored
    with site.timeout():
        leftovers = leftover_consumers(site.connection, site.consumer_schema, transport, in_both)
    listed = listed_workers(transport)
    for worker in listed:
        if worker.running and worker.consumer not in stored:  # it replaces a lost report only after its call
            reports.setdefault(worker.consumer, ConsumerStatus(worker.consumer, worker.topics))
    for name, topics in shared_names(listed).items():
        if name in reports:
            reports[name] = replace(reports[name], topics=topics, is_name_shared=True)
    return reports, leftovers, listed


def _status_without_outbox(site: Site, counted: int) -> tuple[Status, _StoredState]:
    """Return the status of the consumers that have tables in this database, without their streams."""
    transport = site.transport
    with site.timeout():
        registered = stored_consumers(site.connection, site.consumer_schema)
    consumers = merge_consumers(registered, {}, ())
    leftovers: set[str] = set()
    unknown: set[str] = set()
    losses: list[RedisLoss] = []
    share, redis_error = None, None
    try:
        share = transport.memory_share()
        reports, leftovers, listed = _read_reports(site, registered)
        current = {name: each for name, each in registered.items() if name not in leftovers}
        consumers = merge_consumers(current, {name: reports[name] for name in reports.keys() & registered}, ())
        workers = count_workers(transport, consumers, listed)
        consumers = [replace(each, workers=workers.get(each.name)) for each in consumers]
        subscribed = {topic for consumer in consumers for topic in consumer.topics}
        unknown = subscribed - published_topics(transport, subscribed, "").keys()
        losses = redis_losses(transport, subscribed)
    except TransportError as error:
        redis_error = str(error)
    dead, waiting = _current_failures(site, counted, leftovers)
    stored = _StoredState(
        dead=dead,
        waiting=waiting,
        reported={each.name: each for each in consumers if not each.is_local},
        leftovers=leftovers,
        registered_topics={name: each.topics for name, each in registered.items()},
    )
    found = Status(
        relays=None,
        epoch=None,
        batch=None,
        memory_share=share,
        redis_error=redis_error,
        unsealed={},
        streams=[],
        side_streams=[],
        consumers=consumers,
        unknown_topics=sorted(unknown),
        queues=None if redis_error else [],
        has_outbox=False,
        redis_losses=losses,
    )
    return found, stored


def _outbox_status(site: Site, store: Store, counted: int, with_foreign: bool) -> tuple[Status, _StoredState]:
    """Return the status of an outbox, its streams and their consumers."""
    connection = site.connection
    transport = site.transport
    with site.timeout():
        newest = store.batches.newest(connection)
        heads = store.batches.heads(connection)
        outbox = store.epochs.identity(connection)
    with site.timeout():
        consumers = stored_consumers(connection, site.consumer_schema)
    recorded = {topic_of(head.stream) for head in heads}
    share, retention, redis_error = None, None, None
    reports: dict[str, ConsumerStatus] = {}
    listed: list[WorkerReport] = []
    other_topics: Mapping[str, bool] = {}  # published before the retained batches, or by another outbox
    outdated: dict[str, list[str]] = {}
    workers: Mapping[str, int] = {}
    leftovers: set[str] = set()
    losses: list[RedisLoss] = []
    markers: Mapping[str, Marker | TransportError | None] = {}
    states: Mapping[str, StreamState | TransportError] = {}
    try:
        share = transport.memory_share()
        markers = check_marker_owners(transport, outbox, transport.markers([head.stream for head in heads]))
        states = transport.look([name for name, found in markers.items() if not isinstance(found, TransportError)])
        usable = [name for name, found in markers.items() if isinstance(found, Marker)]
        retention = transport.info(usable[0]).keep_seconds if usable else None
        reports, leftovers, listed = _read_reports(site, consumers)
        consumers = {name: each for name, each in consumers.items() if name not in leftovers}
        subscribed = {topic for consumer in (*consumers.values(), *reports.values()) for topic in consumer.topics}
        other_topics = published_topics(transport, subscribed - recorded, outbox)
        outdated = outdated_consumers(transport, states, reports)
        workers = count_workers(transport, {**consumers, **reports}.values(), listed)
        losses = redis_losses(transport, {topic for each in consumers.values() for topic in each.topics}, outbox)
    except TransportError as error:
        redis_error = error
    namespace = transport.namespace
    dead, waiting = _current_failures(site, counted, leftovers)
    with site.timeout():
        stored = _StoredState(
            groups=groups_by_stream(store.groups.all(connection)),
            ages=store.groups.ages(connection),
            backfill_ages=store.groups.backfill_ages(connection),
            pauses=store.pauses.all(connection),
            leftovers=leftovers,
            registered_topics={name: each.topics for name, each in consumers.items()},
        )
    with site.timeout():
        relays = store.status.relay_count(connection)
        epoch = store.epochs.current(connection)
    with site.timeout():
        location = moves.locate(connection, store.schema)
        unsealed = store.status.unsealed(connection, counted)
    recorded |= {*unsealed, *map(topic_of, stored.groups)}
    local = LocalOutbox(outbox, namespace, recorded)
    foreign_topics = {topic for topic, is_foreign in other_topics.items() if is_foreign}
    merged = merge_consumers(consumers, reports, foreign_topics - unsealed.keys())
    rename = local.status_name if with_foreign else namespace.localize
    merged = [rename_streams(each, rename if each.is_local else namespace.localize) for each in merged]
    merged = [replace(each, workers=workers.get(each.name)) for each in merged]
    stored = replace(
        stored,
        outbox=local,
        dead=rename_counts(dead, rename),
        waiting=rename_counts(waiting, rename),
        reported={each.name: each for each in merged if not each.is_local},
    )
    subscribed = {topic for consumer in merged for topic in consumer.topics}
    unknown = set() if redis_error else subscribed - recorded - other_topics.keys()
    observed = []
    for head in heads:
        found, state = markers.get(head.stream, redis_error), states.get(head.stream, redis_error or _NOT_INSPECTED)
        if isinstance(state, TransportError):
            found, state = state, _NOT_INSPECTED
        if isinstance(found, TransportError) and not isinstance(found, StreamUnusable):
            redis_error = found
        observed.append(_ObservedStream(head, found, state, stored.groups.get(head.stream, {})))
    with site.timeout():
        shares = store.batches.range_totals(connection, {part for each in observed for part in each.parts()})
    with site.timeout():
        candidate = None if redis_error else Candidate.read(store, connection)
    refused = candidate.refusal(transport) if candidate else None
    with site.timeout():
        tables = recorded_tables(connection, store.schema)
    result = Status(
        relays=relays,
        epoch=epoch,
        batch=newest.seq if newest else 0,
        memory_share=share,
        redis_error=str(redis_error) if redis_error else None,
        unsealed=unsealed,
        streams=[_stream_status(each, shares, stored) for each in observed],
        side_streams=[],
        stale=refused or stale_reason(markers, epoch),
        moved=location.moved,
        consumers=merged,
        unknown_topics=sorted(unknown),
        retention_seconds=retention,
        outbox=namespace.outbox,
        outdated_consumers=outdated,
        queues=None if redis_error else _queues(transport, heads, listed),
        unrecorded_tables={table.name: table.fault for table in tables if table.fault},
        redis_losses=losses,
    )
    return result, stored


def _queues(
    transport: Router, heads: Iterable[StreamHead], listed: Sequence[WorkerReport]
) -> list[QueueBacklog] | None:
    try:
        states = transport.lists.queues([queue_of(head.stream) for head in heads if is_queue(head.stream)], ended=False)
    except TransportError:
        return None
    found = []
    for state in states:
        counts = dict(state.counts)
        group = state.group
        topic = QUEUE_PREFIX + state.queue
        busy = [worker for worker in listed if worker.running and topic in worker.topics]
        if group is None and busy:  # Redis has lost the queue, and its workers reopen it only after their calls
            group = busy[0].consumer
            counts["running"] = sum(call.topic == topic for worker in busy for call in worker.calls)
        found.append(replace(QueueBacklog.of(state), group=group, counts=counts))
    return found


def count_failures(
    connection: Connection, schema: str, limit: int = MONITORING_COUNT_LIMIT
) -> tuple[Counts | None, Counts | None]:
    """Count the dead letters, and up to `limit` waiting events per consumer."""
    extension = consumer_extension()
    return extension.count_dead_letters(connection, schema), extension.count_waiting_events(connection, schema, limit)


@dataclass(frozen=True, slots=True)
class _StoredState:
    """The state of all streams according to PostgreSQL."""

    outbox: LocalOutbox = field(default_factory=LocalOutbox)
    groups: Mapping[str, Mapping[str, int]] = field(default_factory=dict)  # last fully acknowledged batch, by stream
    ages: Mapping[tuple[str, str], float] = field(default_factory=dict)
    backfill_ages: Mapping[tuple[str, str], float | None] = field(default_factory=dict)
    pauses: Mapping[str, StoredPause] = field(default_factory=dict)
    dead: Counts | None = None
    waiting: Counts | None = None
    reported: Mapping[str, ConsumerStatus] = field(default_factory=dict)  # consumers whose tables are elsewhere
    leftovers: Collection[str] = ()  # consumers whose rows in this database are ignored
    registered_topics: Mapping[str, Sequence[str]] = field(default_factory=dict)  # by consumer, with earlier ones

    def failure_counts(self, stream: str, consumer: str) -> tuple[int | None, int | None]:
        """Return the consumer's number of dead letters and of waiting events in a stream."""
        if consumer in self.reported:
            return reported_counts(self.reported[consumer], stream)
        dead = None if self.dead is None else self.dead.get((stream, consumer), 0)
        waiting = None if self.waiting is None else self.waiting.get((stream, consumer), 0)
        return dead, waiting


@dataclass(frozen=True, slots=True)
class _ObservedStream:
    """A stream's observed state and its registered groups."""

    head: StreamHead
    found: Marker | TransportError | None
    state: StreamState
    declared: Mapping[str, int]

    @property
    def responded(self) -> bool:
        """Whether Redis responded."""
        return not isinstance(self.found, TransportError) or isinstance(self.found, StreamUnusable)

    @property
    def published(self) -> int | None:
        """The newest batch in Redis."""
        return self.found.seq if isinstance(self.found, Marker) else None

    @property
    def unpublished(self) -> _BatchRange:
        """The range of sealed batches not in Redis. Lost batches that all groups acknowledged are not republished."""
        after = self.published if self.published is not None else min(self.declared.values(), default=0)
        return self.head.stream, after, self.head.seq

    @property
    def unowned(self) -> _BatchRange | None:
        """All batches of a queue that has jobs but no consumer."""
        is_unowned = is_queue(self.head.stream) and self.state.length and not self.state.groups and not self.declared
        return (self.head.stream, 0, self.head.seq) if is_unowned else None

    def unacknowledged(self, name: str) -> _BatchRange:
        """Return the range of batches that the group has not acknowledged, published or not."""
        return self.head.stream, self.declared.get(name, 0), self.head.seq

    def unacknowledged_now(self, group: GroupState) -> _BatchRange:
        """Like `unacknowledged`, with the progress that Redis shows since the relay last stored it."""
        stream, after, through = self.unacknowledged(group.name)
        return stream, max(after, group.acked or 0), through

    def undelivered(self, group: GroupState | None) -> _BatchRange | None:
        """Return the range of published batches after the one the group is reading, or None if unknown."""
        if group is None or group.delivered is None or self.published is None:
            return None
        return self.head.stream, group.delivered + 1, self.published

    def parts(self) -> Iterator[_BatchRange]:
        """Yield every batch range whose events must be counted."""
        yield self.unpublished
        if self.unowned:
            yield self.unowned
        for name in self.declared.keys() | {group.name for group in self.state.groups}:
            yield self.unacknowledged(name)
        for group in self.state.groups:
            yield self.unacknowledged_now(group)
            if part := self.undelivered(group):
                yield part


def _stream_status(
    observed: _ObservedStream, shares: Mapping[_BatchRange, tuple[int, float | None]], stored: _StoredState
) -> StreamStatus:
    stream, state = observed.head.stream, observed.state
    unpublished, unpublished_seconds = shares[observed.unpublished]
    in_redis = {group.name: group for group in state.groups}
    groups = []
    for name in sorted(observed.declared.keys() | in_redis.keys()):
        group, undelivered = in_redis.get(name), None
        backlog, backlog_seconds = shares[observed.unacknowledged(name)]
        if group and (part := observed.undelivered(group)):
            undelivered = group.undelivered + (shares[part][0] if group.undelivered else 0)
            # PostgreSQL counts whole batches, as of the relay's last inspection. An intact stream is exact.
            if not (is_queue(stream) or state.missing):
                backlog = group.pending + undelivered + unpublished
                _, current_seconds = shares[observed.unacknowledged_now(group)]
                if current_seconds is not None:
                    backlog_seconds = current_seconds
        dead, waiting = stored.failure_counts(stream, name)
        group_status = GroupStatus(
            name=name,
            unacknowledged=backlog,
            unacknowledged_seconds=backlog_seconds if backlog else None,
            undelivered=undelivered,
            pending=group.pending if group else 0,
            oldest_pending_seconds=None if is_queue(stream) else _age(group),
            acked_batch=observed.declared.get(name, 0),
            still_seconds=stored.ages.get((stream, name)),
            idle_seconds=group.idle_seconds if group else None,
            there=None if isinstance(observed.found, TransportError) else group is not None,
            dead=dead,
            waiting=waiting,
            orphaned=group.orphaned if group else None,
            backfill_seconds=stored.backfill_ages.get((stream, name)),
        )
        groups.append(group_status)
    pause = stored.pauses.get(stream)
    return StreamStatus(
        stream=stream,
        batch=observed.head.seq,
        published_batch=observed.published,
        unpublished=unpublished if observed.responded else None,
        unpublished_seconds=unpublished_seconds if observed.responded else None,
        entries=state.length,
        missing=state.missing,
        paused=pause.reason if pause else None,
        paused_seconds=pause.seconds if pause else None,
        error=str(observed.found) if isinstance(observed.found, TransportError) else None,
        groups=groups,
        oldest_seconds=shares[observed.unowned][1] if observed.unowned else None,
    )


def _replay_streams(transport: Router | None, topics: set[str], stored: _StoredState) -> list[ReplayStreamStatus]:
    """Return the replay streams with entries or failures. Without a transport, use only PostgreSQL data."""
    owners = {
        replay_stream(topic_of(stream), name): name
        for stream, names in stored.groups.items()
        if not is_queue(stream)
        for name in names
    }
    for stream, consumer in {**(stored.dead or {}), **(stored.waiting or {})}:
        if topic_of(stream) in topics and stream == replay_stream(topic_of(stream), consumer):
            owners[stream] = consumer
    states: Mapping[str, StreamState | TransportError] = {}
    try:
        if transport:
            markers = transport.markers(sorted(owners))
            states = transport.look([name for name, marker in markers.items() if isinstance(marker, Marker)])
    except TransportError:
        transport = None
    found = []
    for stream, name in sorted(owners.items()):
        dead, waiting = stored.failure_counts(stream, name)
        try:
            state = or_raise(states.get(stream, _NOT_INSPECTED))
            group = next((group for group in state.groups if group.name == name), None)
            read = 0 if group is None else group.delivered
            if transport is None or read is None:
                undelivered = None
            elif group is None:
                undelivered = state.length
            elif group.undelivered:  # the rest of the current replay step, plus all later steps
                undelivered = group.undelivered + len(transport.ids_after(stream, read + 1, _REPLAY_COUNT_LIMIT))
            else:
                undelivered = 0
        except TransportError:
            transport, state, group, undelivered = None, _NOT_INSPECTED, None, None
        if state.length or dead or waiting or (group and group.pending):
            entries = None if transport is None else state.length
            found.append(
                ReplayStreamStatus(
                    stream, name, entries, undelivered, group.pending if group else 0, _age(group), dead, waiting
                )
            )
    return found


def _age(group: GroupState | None) -> float | None:
    """Seconds since the group's oldest pending entry was added, by the milliseconds in its id."""
    if group is None or group.oldest_pending is None:
        return None
    return max(0.0, time.time() - int(group.oldest_pending.partition("-")[0]) / 1000)
