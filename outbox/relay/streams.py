"""The relay's cached stream state and consumer group progress.

The cache can be stale, because another relay may publish and Redis may lose data. The marker in Redis is authoritative;
a stale cache only costs a marker read. Group progress is stored in PostgreSQL to survive a total loss of Redis data.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from outbox.errors import OtherOutbox, SettingsError, StaleRelay, TransportError
from outbox.relay.context import RelayContext
from outbox.scheduler import Timer
from outbox.store import Connection, StreamHead, groups_by_stream
from outbox.transport import Marker, Transport, is_queue, topic_of


@dataclass(slots=True)
class Stream:
    """The cached state of one stream.

    Attributes:
        seq: Number of its newest sealed batch.
        token: That batch's token.
        marker: The marker last seen in Redis.
        earlier_marker: The marker last seen before a reload. It serves only as evidence of data loss.
        current: The marker matches the newest sealed batch.
        acked: The batch up to which each group has acknowledged everything.
        inspected: Its groups are known.
        awaits_consumer: A queue that has jobs but no consumer yet. Never set for streams, which may never get one.
        length: Entries at the last inspection, plus those published since.
        paused: The pause reason, ``memory`` or ``length``.
        refresh: When to refresh `seen_at` for idle groups.
        backoff: After an oversized event, the preceding marker and retry time. Applies while the marker is unchanged.
    """

    seq: int = 0
    token: str = ""
    marker: Marker | None = None
    earlier_marker: Marker | None = None
    current: bool = False
    acked: dict[str, int] = field(default_factory=dict)
    inspected: bool = False
    awaits_consumer: bool = False
    length: int = 0
    paused: str | None = None
    refresh: Timer = field(default_factory=Timer)
    backoff: tuple[Marker | None, float] = (None, 0.0)

    def is_newest(self, marker: Marker | None) -> bool:
        """Return whether the marker is that of the stream's newest sealed batch."""
        return marker is not None and (marker.seq, marker.token) == (self.seq, self.token)

    @property
    def needed(self) -> int:
        """The lowest acknowledged batch among the groups, or 0 if no group is known."""
        return min(self.acked.values(), default=0)

    @property
    def settled(self) -> float:
        """The batch up to which the stream is published and acknowledged by every known group."""
        if not self.current or not self.inspected or self.awaits_consumer:
            return 0
        if self.acked and self.needed < self.seq:
            return self.needed
        return float("inf")


class Streams(dict[str, Stream]):
    """Stream states by name.

    Attributes:
        declared: The progress of each stream's groups, including streams without retained batches.
        recorded_topics: The topics of recorded tables, which may have no stream yet. `Describer` sets them.
    """

    def __init__(self, context: RelayContext) -> None:
        super().__init__()
        self._context = context
        self.declared: dict[str, dict[str, int]] = {}
        self.recorded_topics: set[str] = set()

    def load(self, connection: Connection) -> None:
        """Load sealed and acknowledged batches, and discard cached markers.

        Raises:
            SettingsError: A topic's lane count has changed. Consumers would miss the entries in the old lanes, and a
                key would span two lanes.
        """
        heads = self._context.store.batches.heads(connection)
        for head in heads:
            self._check_lanes(head)
        known = dict(self)
        self.clear()
        for head in heads:
            before = known.get(head.stream, Stream())
            self[head.stream] = Stream(
                head.seq,
                head.token,
                earlier_marker=before.marker or before.earlier_marker,
                length=before.length,
                paused=before.paused,
                backoff=before.backoff,
            )
        self.load_groups(connection)

    def _check_lanes(self, head: StreamHead) -> None:
        topic = topic_of(head.stream)
        wanted = self._context.settings.lanes.get(topic, 1)
        if head.lanes != wanted:
            raise SettingsError(
                f"OUTBOX_LANES: topic {topic} has {head.lanes} lanes but is now set to {wanted}. The lane count "
                "cannot change while the outbox retains events of the topic; restore it or use a new topic"
            )

    def paused_unread(self) -> list[str]:
        """Return the paused streams that have no group, and so may never resume. Queues always await a consumer."""
        return [
            name
            for name, stream in self.items()
            if stream.paused and stream.inspected and not stream.acked and not is_queue(name)
        ]

    def are_needed(self) -> bool:
        """Return whether Redis holds, or should hold, anything that a consumer has yet to receive."""
        return any(
            stream.settled < float("inf") or stream.paused or (stream.length and (is_queue(name) or not stream.acked))
            for name, stream in self.items()
        )

    def load_groups(self, connection: Connection) -> None:
        """Load every group's progress."""
        self.declared = groups_by_stream(self._context.store.groups.all(connection))
        for name, stream in self.items():
            stream.acked = dict(self.declared.get(name, {}))


def check_marker_owners(
    transport: Transport, outbox: str, markers: Mapping[str, Marker | TransportError | None]
) -> dict[str, Marker | TransportError | None]:
    """Replace the markers of streams owned by another outbox with errors. A claimed stream may have no marker.

    Args:
        outbox: This outbox's `EpochQueries.identity`.
    """
    owners = transport.owners([name for name, marker in markers.items() if not isinstance(marker, TransportError)])
    errors = {name: owner for name, owner in owners.items() if isinstance(owner, TransportError)}
    others = {name: OtherOutbox() for name, owner in owners.items() if is_other_outbox(owner, outbox)}
    return {**markers, **errors, **others}


def stale_reason(markers: Mapping[str, Marker | TransportError | None], epoch: int) -> str | None:
    """Return the reason that a database in `epoch` cannot publish, or None if it can."""
    for name, marker in markers.items():
        if isinstance(marker, Marker) and marker.epoch > epoch:
            return str(StaleRelay(name, marker.epoch, epoch))
    return None


def is_other_outbox(owner: str | TransportError | None, outbox: str) -> bool:
    """Return whether a stream is owned by an outbox other than the one with this identity."""
    return isinstance(owner, str) and bool(outbox) and owner != outbox
