"""What the outbox, the consumer tables and Redis said, before any interpretation.

Every fact has a default, which stands for a source that is absent or was not read.
An error says why a source or a stream is unavailable.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import TypeGuard

from outbox.envelope import is_queue
from outbox.errors import StreamUnusable, TransportError
from outbox.extension import KeyVersion
from outbox.store import StoredPause, StreamHead
from outbox.store.recorded_tables import RecordedTable
from outbox.transport import DeliveryState, GroupState, JobState, Marker, QueueState, StreamState
from outbox.transport.losses import LossRecord
from outbox.transport.naming import Namespace, outbox_of, topic_of
from outbox.transport.outcomes import Outcomes
from outbox.transport.reports import ConsumerStatus
from outbox.transport.stream.backlogs import StreamBacklog
from outbox.transport.workers import WorkerReport

Counts = Mapping[tuple[str, str], int]  # by stream and consumer
BatchRange = tuple[str, int, int]  # stream, start batch (exclusive), end batch (inclusive)
States = Mapping[str, StreamState | TransportError]  # by stream
Replays = Mapping[tuple[str, str], StreamBacklog | TransportError | None]  # by replay stream and consumer


def is_server_error(reply: object) -> TypeGuard[TransportError]:
    """Return whether a reply is an error that concerns Redis, and not only one stream."""
    return isinstance(reply, TransportError) and not isinstance(reply, StreamUnusable)


def relay_position(marker: Marker | TransportError | None, declared: Mapping[str, int]) -> int:
    """Return the batch after which a stream's batches are unpublished, given each group's last acknowledged one.

    Lost batches that all groups acknowledged are not republished.
    """
    return marker.seq if isinstance(marker, Marker) else min(declared.values(), default=0)


@dataclass(frozen=True, slots=True)
class OutboxFacts:
    """The outbox tables. See `Status` and `GroupStatus` for the fields that they share.

    Attributes:
        identity: See `EpochQueries.identity`.
        groups: By stream and group, the last fully acknowledged batch.
    """

    identity: str = ""
    namespace: Namespace = field(default_factory=Namespace)
    epoch: int | None = None
    batch: int | None = None
    relays: int | None = None
    is_moved: bool = False
    heads: Sequence[StreamHead] = ()
    unsealed: Mapping[str, tuple[int, float]] = field(default_factory=dict)
    groups: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    still_seconds: Mapping[tuple[str, str], float] = field(default_factory=dict)
    backfill_seconds: Mapping[tuple[str, str], float | None] = field(default_factory=dict)
    pauses: Mapping[str, StoredPause] = field(default_factory=dict)
    tables: Sequence[RecordedTable] = ()
    #: The topics and queues of which it has events or consumer groups.
    topics: frozenset[str] = field(init=False)

    def __post_init__(self) -> None:
        streams = {*(head.stream for head in self.heads), *self.unsealed, *self.groups}
        object.__setattr__(self, "topics", frozenset(map(topic_of, streams)))

    @property
    def exists(self) -> bool:
        return self.epoch is not None

    @property
    def recorded_topics(self) -> set[str]:
        """The topics of its recorded tables, which may have no event yet."""
        return {table.topic for table in self.tables if table.is_recorded}

    def could_publish(self, stream: str) -> bool:
        """Return whether a qualified stream is in this outbox's namespace, which all unnamed outboxes share."""
        return bool(self.identity) and self.namespace.localize(stream) is not None

    def status_name(self, stream: str) -> str:
        """Return the name that a qualified stream has in the status: its local name, if it is in this namespace.

        If this outbox and the unnamed one publish the same topic, the latter's streams end in ``:outbox=``.
        """
        if local := self.namespace.localize(stream):
            return local
        if outbox_of(stream) is None and topic_of(stream) in self.topics:
            return f"{stream}:outbox="
        return stream


@dataclass(frozen=True, slots=True)
class LedgerFacts:
    """The consumer tables, including leftover rows. Streams have their qualified names.

    Attributes:
        sources: By consumer, the topics that it has received events of, qualified by their outboxes.
    """

    consumers: Mapping[str, ConsumerStatus] = field(default_factory=dict)
    dead: Counts | None = None
    waiting: Counts | None = None
    sources: Mapping[str, Collection[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ReportFacts:
    """What workers have written to Redis.

    Attributes:
        workers: Those whose reports are on time.
        leftovers: The consumers that have rows here, but now run with another database.
    """

    consumers: Mapping[str, ConsumerStatus] = field(default_factory=dict)
    workers: Sequence[WorkerReport] = ()
    leftovers: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class StreamFacts:
    """One of the outbox's streams. `marker` is the error if it was not inspected, and `state` is then empty."""

    head: StreamHead
    marker: Marker | TransportError | None
    state: StreamState
    declared: Mapping[str, int]  # see `OutboxFacts.groups`
    is_unread: bool = False  # Redis failed before any stream was inspected

    @property
    def has_redis_error(self) -> bool:
        """Whether `marker` is an error of Redis as a whole, which `RedisFacts.error` reports."""
        return self.is_unread or is_server_error(self.marker)

    @property
    def published(self) -> int | None:
        """The newest batch in Redis."""
        return self.marker.seq if isinstance(self.marker, Marker) else None

    @property
    def unpublished(self) -> BatchRange:
        """The range of sealed batches that the relay has yet to publish."""
        return self.head.stream, relay_position(self.marker, self.declared), self.head.seq

    @property
    def unowned(self) -> BatchRange | None:
        """All batches of a queue that has jobs but no consumer."""
        is_unowned = is_queue(self.head.stream) and self.state.length and not self.state.groups and not self.declared
        return (self.head.stream, 0, self.head.seq) if is_unowned else None

    def unacknowledged(self, name: str) -> BatchRange:
        """Return the range of batches that the group has not acknowledged, published or not."""
        return self.head.stream, self.declared.get(name, 0), self.head.seq

    def unacknowledged_now(self, group: GroupState) -> BatchRange:
        """Like `unacknowledged`, with the progress that Redis shows since the relay last stored it."""
        stream, after, through = self.unacknowledged(group.name)
        return stream, max(after, group.acked or 0), through

    def undelivered(self, group: GroupState | None) -> BatchRange | None:
        """Return the range of published batches after the one the group is reading, or None if unknown."""
        if group is None or group.delivered is None or self.published is None:
            return None
        return self.head.stream, group.delivered + 1, self.published

    def ranges(self) -> Iterator[BatchRange]:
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


@dataclass(frozen=True, slots=True)
class ForeignFacts:
    """The streams that the database's consumers read and that its outbox does not publish, by qualified name.

    Attributes:
        sources: The topics, qualified by their outboxes, of which Redis has a relay's registration or metadata.
        unreadable: The topics for which `sources` may be incomplete, because Redis answered with an error.
    """

    sources: Collection[str] = ()
    streams: Mapping[str, StreamBacklog | TransportError] = field(default_factory=dict)
    replays: Replays = field(default_factory=dict)
    queues: States = field(default_factory=dict)
    jobs: Mapping[str, QueueState] = field(default_factory=dict)
    unreadable: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class LossFacts:
    """A data loss in Redis. `behind` lists the streams that still lack their batch."""

    record: LossRecord
    is_own: bool
    behind: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class RedisFacts:
    """Redis. See `Status` for the fields that it shares.

    Attributes:
        error: Why a request failed. The facts that were not read before it have their defaults.
        checkpoint_workers: By consumer, the running workers according to their checkpoints, if those tell.
        published: The subscribed topics outside the outbox's batches that a relay has ever published, each with
            whether only other outboxes have.
        described: The other subscribed topics for which a relay has described a recorded table.
        foreign: None if they were not read.
    """

    error: str | None = None
    memory_share: float | None = None
    retention_seconds: int | None = None
    stale: str | None = None
    streams: Sequence[StreamFacts] = ()
    reports: ReportFacts = field(default_factory=ReportFacts)
    checkpoint_workers: Mapping[str, int] = field(default_factory=dict)
    published: Mapping[str, bool] = field(default_factory=dict)
    described: frozenset[str] = frozenset()
    losses: Sequence[LossFacts] = ()
    queues: Sequence[QueueState] | None = None
    foreign: ForeignFacts | None = None
    replays: Replays = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Facts:
    """Everything that a status is judged from.

    Attributes:
        totals: The number of events in each of `StreamFacts.ranges`, and the age of its oldest batch in seconds.
        now: Unix time of the reading.
        with_foreign: If False, the status omits the failures and gaps in other outboxes' namespaces.
    """

    outbox: OutboxFacts = field(default_factory=OutboxFacts)
    ledger: LedgerFacts = field(default_factory=LedgerFacts)
    redis: RedisFacts = field(default_factory=RedisFacts)
    totals: Mapping[BatchRange, tuple[int, float | None]] = field(default_factory=dict)
    now: float = 0.0
    with_foreign: bool = True


@dataclass(frozen=True, slots=True)
class TraceFacts:
    """What PostgreSQL says about all the traced events of a key. See `Trace` and `OutboxFacts`.

    Attributes:
        readable: The consumers whose tables were read.
    """

    groups: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    pauses: Mapping[str, StoredPause] = field(default_factory=dict)
    readable: Collection[str] = ()
    versions: Sequence[KeyVersion] = ()
    database_errors: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class DeliveryFacts:
    """What Redis says about one event. See `Trace`."""

    error: TransportError | None = None
    published_batch: int | None = None
    job: JobState | None = None
    entry: str | None = None
    standings: Sequence[DeliveryState] = ()
    stream_searched: bool = True


@dataclass(frozen=True, slots=True)
class OutcomeFacts:
    """The consumers' reports, with the time by Redis's clock (Unix seconds) and by PostgreSQL's.

    Attributes:
        own_labels: The reported batch labels that this outbox has.
    """

    reports: Mapping[str, tuple[ConsumerStatus, Outcomes | None]]
    namespace: Namespace
    own_labels: Collection[str]
    redis_now: float
    now: datetime
