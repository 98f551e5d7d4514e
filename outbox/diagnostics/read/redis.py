"""Read the outbox's streams and the workers' reports. Unless it says otherwise, a function raises `TransportError`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final, TypeVar

from outbox.diagnostics.connections import Site, unnamed_streams
from outbox.diagnostics.facts import LossFacts, OutboxFacts, Replays, ReportFacts, StreamFacts
from outbox.diagnostics.read.ledger import leftover_consumers
from outbox.envelope import is_queue
from outbox.errors import AccessDenied, StreamUnusable, TransportError, WrongKeyType
from outbox.relay.streams import check_marker_owners, is_other_outbox
from outbox.transport import Marker, QueueState, Router, StreamState, queue_of, topic_of
from outbox.transport.losses import LossRecord
from outbox.transport.naming import first_streams
from outbox.transport.reports import ConsumerStatus
from outbox.transport.workers import WorkerReport

T = TypeVar("T")

#: Placeholder for a stream that was not inspected.
_NOT_INSPECTED: Final = StreamState(0, 0, 0, [])


class Requests:
    """Makes requests until one fails, because every further one would wait for its timeout."""

    def __init__(self, error: TransportError | None = None) -> None:
        self.error = error

    def attempt(self, read: Callable[..., T], *arguments: object) -> T | None:
        """Return the result of `read`, or None if it or an earlier request has failed."""
        if self.error:
            return None
        try:
            return read(*arguments)
        except TransportError as error:
            self.error = error
            return None


def read_streams(transport: Router, outbox: OutboxFacts) -> list[StreamFacts]:
    """Inspect the outbox's streams. The number of round trips is independent of their number."""
    markers = check_marker_owners(transport, outbox.identity, transport.markers([head.stream for head in outbox.heads]))
    states = transport.look([name for name, marker in markers.items() if not isinstance(marker, TransportError)])
    streams = []
    for head in outbox.heads:
        marker = markers[head.stream]
        state = states.get(head.stream, _NOT_INSPECTED)
        if isinstance(state, TransportError):
            marker = state
            state = _NOT_INSPECTED
        streams.append(StreamFacts(head, marker, state, outbox.groups.get(head.stream, {})))
    return streams


def unread_streams(outbox: OutboxFacts, error: TransportError | None) -> list[StreamFacts]:
    """Return the result of `read_streams` for an unavailable Redis."""
    return [
        StreamFacts(head, error, _NOT_INSPECTED, outbox.groups.get(head.stream, {}), is_unread=True)
        for head in outbox.heads
    ]


def read_retention(transport: Router, streams: Iterable[StreamFacts]) -> int | None:
    """Return the retention that the relay has stated, in seconds."""
    usable = next((each.head.stream for each in streams if each.published is not None), None)
    return transport.info(usable).keep_seconds if usable else None


def read_queues(transport: Router, outbox: OutboxFacts) -> list[QueueState]:
    """Return the unfinished jobs of every queue in the outbox's namespace."""
    if not outbox.exists:
        return []
    recorded = [queue_of(head.stream) for head in outbox.heads if is_queue(head.stream)]
    return transport.lists.queues(recorded, ended=False)


def read_reports(site: Site, stored: Collection[str]) -> ReportFacts:
    """Return the reports, given the consumers that have rows in the database."""
    transport = site.transport
    reports = transport.reports.read()
    with site.timeout():
        leftovers = leftover_consumers(site.connection, site.consumer_schema, transport, reports.keys() & stored)
    return ReportFacts(reports, read_workers(transport), leftovers)


def read_workers(transport: Router) -> list[WorkerReport]:
    """Return the workers whose reports are on time. Returns none if the ACL denies access."""
    try:
        workers = transport.workers.read()
    except (AccessDenied, WrongKeyType):
        return []
    return [worker for worker in workers if not worker.is_overdue]


def count_checkpoint_workers(transport: Router, consumers: Iterable[ConsumerStatus]) -> dict[str, int]:
    """Count running workers. Each saves checkpoints in the unnamed outbox's streams, whichever outboxes it reads."""
    store = transport.checkpoints
    return store.count_workers({each.name: first_streams(each.topics) for each in consumers})


def read_published_topics(transport: Router, topics: Collection[str], identity: str) -> dict[str, bool]:
    """See `RedisFacts.published`. A topic that the Redis user may not read counts as another outbox's.

    After any other error it counts as this outbox's, so that its consumers' problems stay visible.
    """
    published = {
        topic: transport.namespace.outbox not in entries
        for topic, entries in transport.streams.outboxes.read(sorted(topics)).items()
        if not isinstance(entries, TransportError) and entries
    }
    with unnamed_streams(transport):
        owners = transport.owners(first_streams(topics))
    for stream, owner in owners.items():
        if owner:
            is_foreign = is_other_outbox(owner, identity) if isinstance(owner, str) else isinstance(owner, AccessDenied)
            published[topic_of(stream)] = is_foreign and published.get(topic_of(stream), True)
    return published


def read_losses(transport: Router, topics: Collection[str], identity: str = "") -> list[LossFacts]:
    """Return the latest loss of the outbox with this identity, and of each other one that affected `topics`."""
    try:
        records = transport.losses.read()
    except StreamUnusable:  # the ACL denies the key, or its node is unavailable
        return []
    losses = []
    for owner, record in records.items():
        is_own = owner == identity
        relevant = record if is_own else _limited_to(record, topics)
        if not record.has_expired and (is_own or relevant.affected):
            losses.append(LossFacts(relevant, is_own, _still_behind(transport, relevant.pending)))
    return losses


def _limited_to(record: LossRecord, topics: Collection[str]) -> LossRecord:
    affected = frozenset(stream for stream in record.affected if topic_of(stream) in topics)
    pending = {stream: through for stream, through in record.pending.items() if stream in affected}
    return replace(record, affected=affected, pending=pending, incomplete=record.incomplete & affected)


def _still_behind(transport: Router, pending: Mapping[str, int]) -> list[str]:
    """Return the pending streams that lack their batch. The record can list one that is republished."""
    with unnamed_streams(transport):  # the names are qualified
        markers = transport.markers(list(pending))
    return [name for name, marker in markers.items() if not isinstance(marker, Marker) or marker.seq < pending[name]]


def read_replays(transport: Router, requests: Requests, owners: Mapping[str, str]) -> Replays:
    """Inspect replay streams, given their consumers. An error leaves the counts unknown, and is not raised."""
    groups = {stream: [name] for stream, name in owners.items()}
    backlogs = requests.attempt(transport.streams.backlogs, groups) or {}
    return {(stream, name): backlogs.get(stream) for stream, name in sorted(owners.items())}
