"""The relay's cached stream state, consumer group progress and backpressure.

The cache can be stale, because another relay may publish and Redis may lose data. The marker in Redis is authoritative;
a stale cache only costs a marker read. Group progress is stored in PostgreSQL to survive a total loss of Redis data.

Pauses are stored there too, for operators and for other relays, which adopt them. A pause change takes effect
immediately and, until it is persisted, is written before any other work.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from outbox.errors import OtherOutbox, SettingsError, StaleRelay, TransportError
from outbox.settings import RelaySettings
from outbox.store import Connection, Group, Store, StreamHead
from outbox.telemetry import Measurement, StreamPaused, Trimmed
from outbox.transport import Marker, Part, Transport
from outbox.transport.base import GroupState, StreamState, batch_number, is_queue, topic_of

_log = logging.getLogger("outbox.streams")

#: Hysteresis: publishing resumes when the memory fraction is this far below the limit.
_RESUME_BELOW = 0.05
_SEEN_SECONDS = 60.0
#: Groups with longer names are considered external and are not stored.
_LONGEST_NAME = 200
#: Escaped non-text bytes. Stored in this form, the name would not match and the group would appear missing.
_NO_TEXT = re.compile(r"\\x[0-9a-f]{2}")
_PAUSED = {
    "memory": "Redis uses more than OUTBOX_MAX_MEMORY_SHARE of its memory",
    "length": "it has more than OUTBOX_MAX_STREAM_LENGTH unacknowledged entries",
}


@dataclass(slots=True)
class Stream:
    """The cached state of one stream.

    Attributes:
        seq: Number of its newest sealed batch.
        token: That batch's token.
        marker: The marker last seen in Redis.
        current: The marker matches the newest sealed batch.
        acked: The batch up to which each group has acknowledged everything.
        inspected: Its groups are known.
        unopened: It is a queue that has jobs but no consumer yet. Never set for streams, which may never get one.
        length: Entries at the last inspection, plus those published since.
        paused: The pause reason, a key of `_PAUSED`.
        written_until: When to refresh `seen_at` for idle groups.
        rests: After an oversized batch, the preceding marker and the retry time. Applies while the marker is unchanged.
    """

    seq: int = 0
    token: str = ""
    marker: Marker | None = None
    current: bool = False
    acked: dict[str, int] = field(default_factory=dict)
    inspected: bool = False
    unopened: bool = False
    length: int = 0
    paused: str | None = None
    written_until: float = 0.0
    rests: tuple[Marker | None, float] = (None, 0.0)

    @property
    def needed(self) -> int:
        """The lowest acknowledged batch among the groups, or 0 if no group is known."""
        return min(self.acked.values(), default=0)

    @property
    def settled(self) -> float:
        """The batch up to which the stream is published and acknowledged by every known group."""
        if not self.current or not self.inspected or self.unopened:
            return 0
        return self.needed if self.acked and self.needed < self.seq else float("inf")


class Streams(dict[str, Stream]):
    """Stream states by name."""

    def __init__(
        self, settings: RelaySettings, store: Store, transport: Transport, observe: Callable[[Measurement], None]
    ) -> None:
        super().__init__()
        self._settings, self._store, self._transport, self._observe = settings, store, transport, observe
        self._memory_full = False
        self._bytes = 0  # published since the last memory check
        self._declared: dict[str, list[str]] = {}  # groups by stream, including streams without retained batches
        self._trimmed: dict[str, bool] = {}  # whether trimming was effective at the last inspection
        self._unwritten: dict[str, str | None] = {}  # pause changes not yet persisted

    def load(self, connection: Connection) -> None:
        """Load sealed and acknowledged batches, and discard cached markers.

        Raises:
            SettingsError: A topic's lane count has changed. Consumers would miss the entries in the old lanes, and a
                key would span two lanes.
        """
        heads = self._store.batches.heads(connection)
        for head in heads:
            self._check_lanes(head)
        known = dict(self)
        self.clear()
        for head in heads:
            before = known.get(head.stream, Stream())
            self[head.stream] = Stream(
                head.seq, head.token, length=before.length, paused=before.paused, rests=before.rests
            )
        self.load_groups(connection)

    def _check_lanes(self, head: StreamHead) -> None:
        topic = topic_of(head.stream)
        wanted = self._settings.lanes.get(topic, 1)
        if head.lanes != wanted:
            raise SettingsError(
                f"OUTBOX_LANES: topic {topic} is spread over {head.lanes} lanes, and is now set to {wanted}; the lanes "
                "of a topic cannot be changed while the outbox keeps events of it. Use a new topic"
            )

    def load_groups(self, connection: Connection) -> None:
        """Load every group's progress."""
        for stream in self.values():
            stream.acked = {}
        for group in self._store.groups.all(connection):
            if group.stream in self:
                self[group.stream].acked[group.name] = group.acked

    def load_pauses(self, connection: Connection) -> None:
        """Adopt the pauses stored by any relay. Call `write_pauses` first to preserve local changes."""
        written = self._store.pauses.all(connection)
        for name, stream in self.items():
            self._set_pause(name, stream, written[name].reason if name in written else None)
        self._memory_full = any(stream.paused == "memory" for stream in self.values())

    def write_pauses(self, connection: Connection) -> None:
        """Persist pending pause changes, if any."""
        if self._unwritten:
            self._store.pauses.save(connection, self._unwritten)
            self._unwritten = {}

    def leave_age(self, connection: Connection, outbox: str) -> list[str]:
        """Store in each stream's metadata the recording time of the oldest event that could be redelivered.

        Ledgers must be retained back to that time, because a recreated group can receive any event in the outbox, and
        any that remained in the stream after the outbox dropped it. Streams without retained batches are included. The
        time does not advance while a stream is not being trimmed, as when a group is missing.

        Args:
            outbox: This outbox's identity. Streams owned by another outbox are skipped.

        Returns:
            The stream names.
        """
        self._declared = {}
        for group in self._store.groups.all(connection):
            self._declared.setdefault(group.stream, []).append(group.name)
        owners = self._transport.owners(sorted({*self, *self._declared}))
        streams = [name for name, owner in owners.items() if not _is_other(owner, outbox)]
        keep, stays = self._settings.retention_seconds, math.ceil(self._settings.stream_keep_seconds)
        oldest = self._store.retention.oldest_event_time(connection) - stays
        for trimmed in (True, False):
            some = [name for name in streams if self._trimmed.get(name, False) == trimmed]
            self._transport.leave(some, keep, oldest if trimmed else None, stays)
        return streams

    def trim_idle(self, name: str) -> None:
        """Trim a stream without retained batches, whose entries were replayed or outlived the outbox rows.

        Uses the groups cached by `leave_age`, because there may be thousands of such streams.

        Raises:
            TransportError: The stream cannot be inspected.
        """
        state = self._look(name, self._declared.get(name, []), self._settings.stream_keep_seconds)
        if _lagging(state):  # a group still needs entries that the outbox has dropped
            self._trimmed[name] = False

    def _look(self, name: str, declared: list[str], keep_seconds: float, needed: int | None = None) -> StreamState:
        self._trimmed[name] = False  # stays False if the inspection fails
        state = self._transport.inspect(name, groups=declared, keep_seconds=keep_seconds, needed=needed)
        there = {group.name for group in state.groups if _is_declared(group)}
        self._trimmed[name] = not state.length or (bool(there) and there.issuperset(declared))
        if state.trimmed:
            self._observe(Trimmed(name, state.trimmed))
        return state

    def inspect(self, connection: Connection, name: str, epoch: int) -> int:
        """Store the progress of a stream's groups and trim the entries that all have acknowledged.

        Progress is ignored for batches of another epoch or outbox, which may reuse numbers. It is also ignored when
        entries are missing, because a group may have skipped them.

        Returns:
            The number of externally deleted entries that a group may have missed.

        Raises:
            TransportError: The stream cannot be inspected.
        """
        stream = self[name]
        # Under backpressure, trim acknowledged entries regardless of age: IDs in the future would never expire.
        keep = 0 if stream.paused else self._settings.stream_keep_seconds
        state = self._look(name, list(stream.acked), keep)
        if state.missing:  # recount only entries still needed; a stream's batch numbers have gaps
            following = self._store.batches.of_stream(connection, name, stream.needed, 1)
            needed = following[0][0].seq - 1 if following else stream.seq
            state = self._look(name, list(stream.acked), keep, needed)
        stream.length, stream.inspected = state.length, True
        stream.unopened = is_queue(name) and not state.groups and state.length > 0
        ours: set[str] = set()
        if state.marker and state.marker.epoch == epoch and not state.missing:
            ours = self._ours(connection, stream, {group.basis for group in state.groups})
        seen = [
            Group(name, group.name, min(group.acked or 0, stream.seq) if group.basis in ours else 0)
            for group in state.groups
            if _is_declared(group)
        ]
        if time.monotonic() >= stream.written_until or any(
            group.acked > stream.acked.get(group.name, -1) for group in seen
        ):
            self._store.groups.save(connection, seen)
            stream.written_until = time.monotonic() + _SEEN_SECONDS
        if lagging := _lagging(state):  # harmless while the outbox retains every entry that they need
            oldest = self._store.batches.oldest_seq(connection) or 0
            self._trimmed[name] &= all(group.basis in ours and (group.acked or 0) + 1 >= oldest for group in lagging)
        return state.missing

    def _ours(self, connection: Connection, stream: Stream, labels: set[str]) -> set[str]:
        """Return the batch labels of this outbox. A restored copy or an external client may reuse the numbers."""
        newest = Marker(0, stream.seq, stream.token).label
        others = {label for label in labels if label != newest and batch_number(label) is not None}
        return self._store.batches.known_labels(connection, others) | {newest}

    # --- back-pressure ---

    def check_memory(self) -> None:
        """Pause or resume all streams according to Redis memory use."""
        self._bytes = 0
        share = self._transport.memory_share()
        limit = self._settings.max_memory_share - (_RESUME_BELOW if self._memory_full else 0)
        self._memory_full = share is not None and share > limit
        for name, stream in self.items():
            if self._memory_full:
                self._pause(name, stream, "memory")
            elif stream.paused == "memory":
                self._pause(name, stream, None)

    def count(self, part: Part) -> None:
        """Count published events, and check memory use after every `batch_bytes` of payload."""
        self[part.stream].length += part.events
        self._bytes += sum(len(data) for run in part.runs for data in run.columns[0])
        if self._bytes > self._settings.batch_bytes:
            self.check_memory()

    def check_length(self, connection: Connection, name: str) -> None:
        """Pause a stream with too many unacknowledged entries, and resume it at 90% of the limit."""
        stream = self[name]
        if stream.paused == "memory":
            return
        limit = self._settings.max_stream_length
        if stream.paused:
            limit -= limit // 10
        long = stream.length > limit
        if long and stream.acked and stream.marker:  # exclude entries that are acknowledged but not yet trimmed
            long = self._store.batches.events_between(connection, name, stream.needed, stream.marker.seq) > limit
        self._pause(name, stream, "length" if long else None)

    def _pause(self, name: str, stream: Stream, reason: str | None) -> None:
        if reason != stream.paused:
            self._unwritten[name] = reason
            self._set_pause(name, stream, reason)

    def _set_pause(self, name: str, stream: Stream, reason: str | None) -> None:
        if reason == stream.paused:
            return
        stream.paused = reason
        if reason:
            stream.current = False
            _log.warning(
                "stream %s is paused, %s; the outbox holds the rest", name, _PAUSED[reason],
                extra={"action": "stream_paused", "stream": name, "reason": reason},
            )  # fmt: skip
        else:
            _log.info("stream %s goes on", name, extra={"action": "stream_resumed", "stream": name})
        self._observe(StreamPaused(name, reason))


def own_markers(
    transport: Transport, outbox: str, markers: Mapping[str, Marker | TransportError | None]
) -> dict[str, Marker | TransportError | None]:
    """Replace the markers of streams owned by another outbox with errors.

    Args:
        outbox: This outbox's `EpochQueries.identity`.
    """
    owners = transport.owners([name for name, found in markers.items() if isinstance(found, Marker)])
    errors = {name: owner for name, owner in owners.items() if isinstance(owner, TransportError)}
    others = {name: OtherOutbox() for name, owner in owners.items() if _is_other(owner, outbox)}
    return {**markers, **errors, **others}


def stale(markers: Mapping[str, Marker | TransportError | None], epoch: int) -> str | None:
    """Return the reason that a database in `epoch` cannot publish, or None if it can."""
    later = [(name, found) for name, found in markers.items() if isinstance(found, Marker) and found.epoch > epoch]
    return str(StaleRelay(later[0][0], later[0][1].epoch, epoch)) if later else None


def _is_other(owner: str | TransportError | None, outbox: str) -> bool:
    return isinstance(owner, str) and bool(outbox) and owner != outbox


def _is_declared(group: GroupState) -> bool:
    """Return whether to store a group's progress. Groups with unsupported names are considered external."""
    return group.name.isprintable() and len(group.name) <= _LONGEST_NAME and not _NO_TEXT.search(group.name)


def _lagging(state: StreamState) -> list[GroupState]:
    """Return the groups that have unacknowledged entries."""
    return [group for group in state.groups if group.pending or group.undelivered or group.acked is None]
