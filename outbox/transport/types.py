"""The transport contract and stream naming.

A transport is a fast copy of the outbox that may lose data at any time. It guarantees only the following:

* `publish` is a compare-and-set: a part is added atomically, and only if the stream's marker (publish checkpoint) is
  the expected one. A stream that loses entries also loses its marker or reverts to an older one.
* An entry that a group has read is pending until acknowledged, and other workers can claim it meanwhile.
* A new group starts at the beginning of the stream.

Every method reports server failures as `outbox.errors.TransportError`.
"""

from __future__ import annotations

import re
import uuid
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby
from typing import Any, Final, Literal, Protocol

from outbox.envelope import QUEUE_PREFIX as QUEUE_PREFIX
from outbox.envelope import Envelope, Run, decode, decode_alike
from outbox.envelope import is_queue as is_queue
from outbox.errors import TransportError, UndecodableEntry


def stream_of(topic: str, key: str | None, lanes: int) -> str:
    """Return the stream for `key`: ``topic``, or ``topic:N`` if the topic has several lanes.

    Events without a key are unordered and share lane 0. The hash is zlib's CRC-32, which every language provides.
    """
    if lanes == 1:
        return topic
    return f"{topic}:{zlib.crc32(key.encode()) % lanes if key is not None else 0}"


def streams_of(topic: str, lanes: int) -> list[str]:
    """Return all streams of a topic."""
    return [topic] if lanes == 1 else [f"{topic}:{lane}" for lane in range(lanes)]


#: Valid consumer names. Colons and braces are excluded so that replay stream names are unambiguous.
CONSUMER_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,99}")


def side_stream(topic: str, consumer: str) -> str:
    """Return the name of a consumer's private replay stream for a topic."""
    return f"{topic}:@{consumer}"


def topic_of(stream: str) -> str:
    """Return the topic of a stream. Topic names contain no colon."""
    return stream.partition(":")[0]


def queue_of(stream: str) -> str:
    """Return the queue name for a stream or topic."""
    return stream.removeprefix(QUEUE_PREFIX)


@dataclass(frozen=True, slots=True)
class Marker:
    """The publish checkpoint: the last batch published to a stream.

    A restored database reuses batch numbers; `token` distinguishes such batches.
    """

    epoch: int
    seq: int
    token: str

    def __str__(self) -> str:
        return f"{self.epoch}:{self.seq}:{self.token}"

    @property
    def label(self) -> str:
        """The ``batch`` field of the batch's last entry, which distinguishes it from another outbox's batch."""
        return f"{self.seq}:{self.token[:8]}"

    @classmethod
    def parse(cls, text: str) -> Marker | None:
        """Parse a marker. Invalid text returns None and counts as no marker, as in marker.lua."""
        if not _MARKER.fullmatch(text):
            return None
        epoch, seq, token = text.split(":")
        return cls(int(epoch), int(seq), token)


_MARKER = re.compile(r"[0-9]+:[0-9]+:[0-9A-Za-z-]+")
_LABEL = re.compile(r"([0-9]+):[0-9A-Za-z-]+")


def batch_number(label: str) -> int | None:
    """Return the batch number in a `Marker.label`, or None if the label is invalid."""
    found = _LABEL.fullmatch(label)
    return int(found[1]) if found else None


@dataclass(frozen=True, slots=True)
class Part:
    """The part of a batch that is published to one stream.

    Attributes:
        expected: The marker that the stream must have, or None if it must have none.
        marker: The marker after publishing.
        runs: The events (see `outbox.envelope.wire`).
        lanes: The topic's lane count, stored in the stream's metadata for consumers to check.
        keep_seconds: The outbox retention period, also stored in the metadata.
        append: The events belong to no batch. They are added if the marker matches, and the marker is unchanged.
        outbox: The publishing outbox (`Store.identity`). It becomes the owner of an unowned or lost stream.
    """

    stream: str
    expected: Marker | None
    marker: Marker
    runs: Sequence[Run]
    lanes: int = 1
    keep_seconds: int = 0
    append: bool = False
    outbox: str = ""

    @property
    def restart(self) -> bool:
        """Whether the batch restarts the sequence, in which case the stream may contain duplicate batches."""
        return not self.append and (self.expected is None or self.expected.seq >= self.marker.seq)

    @property
    def events(self) -> int:
        """The number of events."""
        return sum(map(len, self.runs))


@dataclass(frozen=True, slots=True)
class Wait:
    """The durability that a batch must reach before publishing continues.

    Attributes:
        replicas: Number of replicas that must acknowledge the batch.
        aof: Required fsync: ``local`` on the primary, ``all`` also on those replicas, ``no`` for none.
        timeout_seconds: Maximum time to wait.
    """

    replicas: int = 0
    aof: Literal["no", "local", "all"] = "no"
    timeout_seconds: float = 2.0


@dataclass(slots=True)
class Delivery:
    """A received entry. Treat it as immutable.

    Attributes:
        receipt: The entry's ID in its stream.
        fields: Raw field names and values.
        count: The delivery count, starting at 1.
    """

    stream: str
    receipt: str
    fields: Mapping[bytes, bytes]
    count: int = 1
    _event: Envelope | None = field(default=None, init=False, repr=False, compare=False)

    def event(self) -> Envelope:
        """Return the decoded event. The result is cached so that the prefetcher can decode in advance.

        Raises:
            UndecodableEntry: The entry is not a valid event.
        """
        if self._event is None:
            self._event = decode(topic_of(self.stream), self.fields, self.count)
        return self._event


def decode_ahead(deliveries: Sequence[Delivery]) -> None:
    """Decode events in bulk before use. Invalid entries are skipped and raise later, in `Delivery.event`."""
    for (stream, _, count), alike in groupby(deliveries, _shape):
        some = list(alike)
        events = (
            decode_alike(topic_of(stream), [delivery.fields for delivery in some]) if count == 1 < len(some) else None
        )
        if events is not None:
            for delivery, event in zip(some, events, strict=True):
                delivery._event = event
            continue
        for delivery in some:
            with suppress(UndecodableEntry):
                delivery.event()


def _shape(delivery: Delivery) -> tuple[str, tuple[bytes, ...], int]:
    return delivery.stream, tuple(delivery.fields), delivery.count


@dataclass(frozen=True, slots=True)
class Settled:
    """The outcome of a job.

    Attributes:
        status: ``completed``, ``failed``, ``cancelled``, or ``waiting`` (for a retry, in PostgreSQL).
        result: The handler's return value as JSON.
        error: The most recent error.
    """

    status: str
    result: bytes | None = None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class JobState:
    """The state of a job in its queue. Only recently finished jobs are retained.

    Attributes:
        status: ``delayed``, ``ready``, ``running``, or a `Settled` status.
        since: Time of the last status change, by the server's clock.
        added_at: Time the job was enqueued.
        due_at: Scheduled time, or None to run immediately.
        count: Number of times the job was started.
        by: The process that holds or last held the claim.
        deadline: Time the claim expires unless renewed.
        fields: As in `Delivery`, without ``data`` once the job has finished.
    """

    queue: str
    id: uuid.UUID
    status: str
    since: datetime | None
    added_at: datetime | None
    due_at: datetime | None
    priority: str
    count: int
    by: str | None
    deadline: datetime | None
    result: bytes | None
    error: str | None
    fields: Mapping[bytes, bytes]


@dataclass(frozen=True, slots=True)
class QueueState:
    """A summary of a queue.

    Attributes:
        counts: Jobs per status. Only recently finished jobs are counted (`outbox.transport.queue.KEPT`), and PostgreSQL
            is authoritative for ``waiting``.
        orphaned: Jobs with an expired or lost claim. They also count as ``running``.
        oldest_ready_seconds: Wait time of the oldest ready job, if any.
        next_due: Due time of the next delayed job, if any.
        group: The owning consumer, or None if no consumer has opened the queue.
        ready: Ready jobs per priority.
    """

    queue: str
    counts: Mapping[str, int]
    orphaned: int
    oldest_ready_seconds: float | None
    next_due: datetime | None
    group: str | None
    ready: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Claim:
    """The claimed deliveries, the IDs deleted while pending, and the next cursor (None at the end)."""

    deliveries: list[Delivery]
    missing: list[str]
    cursor: str | None


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """Stream metadata that the relay writes for consumers. Fields are None until written.

    Attributes:
        lanes: The topic's lane count.
        keep_seconds: The configured outbox retention period.
        oldest: Unix time; no event recorded earlier can be redelivered. See `Transport.leave`.
        stays_seconds: The configured stream retention of entries that every group has acknowledged.
        replayed: A generation number, which changes when the stream is lost or restarted, and the number of parts
            appended since (`Part.append`). None if none were appended.
    """

    lanes: int | None
    keep_seconds: int | None = None
    oldest: int | None = None
    stays_seconds: int | None = None
    replayed: tuple[int, int] | None = None

    @property
    def margin_seconds(self) -> int:
        """The margin by which ledger retention must exceed outbox retention.

        An event can be republished just before the outbox drops it, and then be read from the stream by a recreated
        group. The margin is the stream retention plus an hour for processing and clock skew, and at least a day.
        """
        return max(86_400, (self.stays_seconds or 0) + 3600)

    @property
    def remember_seconds(self) -> int | None:
        """The minimum ledger retention, or None if the relay has not written the metadata."""
        return None if self.keep_seconds is None else self.keep_seconds + self.margin_seconds


@dataclass(frozen=True, slots=True)
class GroupState:
    """The progress of a group in a stream.

    Attributes:
        pending: Number of delivered, unacknowledged entries.
        oldest_pending: ID of the oldest pending entry.
        acked: The batch through which all entries are acknowledged, or None if unknown.
        delivered: The last fully delivered batch, or None if unknown.
        undelivered: Undelivered entries in the batch after `delivered`.
        idle_seconds: Time since the last request by any of the group's consumers, or None if it has none.
        basis: Label of the batch that `acked` was derived from, which may belong to another outbox.
        orphaned: Pending jobs with an expired or lost claim. None for streams.
    """

    name: str
    pending: int
    oldest_pending: str | None
    acked: int | None
    delivered: int | None
    undelivered: int
    idle_seconds: float | None = field(default=None, compare=False)
    basis: str = field(default="", compare=False)
    orphaned: int | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class DeliveryState:
    """A group's delivery state for one entry.

    Attributes:
        delivered: The group has read the entry. It is acknowledged unless `by` is set.
        by: The consumer that holds the entry, or None if it is not pending.
        seconds: Time since the last delivery or renewal.
        count: The delivery count.
    """

    group: str
    delivered: bool
    by: str | None = None
    seconds: float | None = None
    count: int = 0


@dataclass(frozen=True, slots=True)
class StreamState:
    """The state of a stream.

    Attributes:
        length: Number of entries.
        missing: Entries deleted or trimmed externally since the marker's last restart.
        trimmed: Entries trimmed by this call.
        marker: The current marker, if any.
    """

    length: int
    missing: int
    trimmed: int
    groups: list[GroupState]
    marker: Marker | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class ServerFacts:
    """Server diagnostics for `outbox.doctor`. Not part of the transport contract.

    Attributes:
        product: ``Redis`` or ``Valkey``.
        version: The product's own version, not its compatibility version.
        protocol: The connection's RESP version, or None if HELLO is denied or unsupported.
        ahead_seconds: Server clock minus local clock, or None if TIME is denied.
        info: The INFO fields; empty if denied.
        settings: The requested CONFIG GET values; empty if denied.
        unknown: Required commands that are unsupported or renamed.
        node: The cluster node name; empty for a standalone server.
    """

    product: str
    version: str
    protocol: int | None
    ahead_seconds: float | None
    info: Mapping[str, Any]
    settings: Mapping[str, str]
    unknown: Sequence[str]
    node: str = ""


class Transport(Protocol):
    """The contract in the module docstring. Streams are identified by name (`stream_of`), never by Redis key."""

    def markers(self, streams: Sequence[str]) -> dict[str, Marker | TransportError | None]:
        """Return each stream's marker, or None if it is missing or invalidated by data loss."""

    def prepare(self, runs: Sequence[Run]) -> Sequence[Run]:
        """Serialize runs in advance for `publish`. May be called from another thread."""

    def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        """Publish each part whose expected marker matches. Return the resulting marker or error per part.

        A part is in the stream if and only if the returned marker is its own. Parts are independent.

        Raises:
            NotYetSafe: Parts were published but have not reached the durability set by `Wait`. See `confirm`.
        """

    def owners(self, streams: Sequence[str]) -> dict[str, str | TransportError | None]:
        """Return the outbox that owns each stream (`Part.outbox`), or None if unknown."""

    def own(self, streams: Sequence[str], outbox: str) -> None:
        """Assign the streams to `outbox`, regardless of their current owner."""

    def confirm(self, streams: Sequence[str]) -> None:
        """Wait until everything published to any stream of the server has the durability set by `Wait`.

        Args:
            streams: The known streams. At least one is needed for a dummy write.

        Raises:
            NotYetSafe: Durability was not confirmed in time.
            SettingsError: The server does not support the wait or is too old.
        """

    def inspect(
        self, stream: str, *, groups: Sequence[str] = (), keep_seconds: float | None = None, needed: int | None = None
    ) -> StreamState:
        """Return the progress of the stream's groups, and optionally trim the stream.

        Args:
            groups: The declared groups. Nothing is trimmed if one is missing or the stream has no group.
            keep_seconds: Trim entries older than this (0 for any age) that every group has acknowledged.
            needed: The batch through which all `groups` have acknowledged everything. Deleted entries do not count as
                missing if all later batches are intact.

        Raises:
            StreamUnusable: The stream cannot be used.
        """

    def ids_after(self, stream: str, batch: int, limit: int) -> list[uuid.UUID]:
        """Return up to `limit` IDs of events added after `batch`, newest first.

        Raises:
            StreamUnusable: The stream cannot be used.
        """

    def memory_share(self) -> float | None:
        """Return memory usage as a fraction of the server's limit, or None if it has no limit."""

    def forget_consumers(self, group: str, stream: str, idle_seconds: float, names: Sequence[str] = ()) -> list[str]:
        """Remove consumers that have no pending entries and are idle for `idle_seconds` or listed in `names`."""

    def drop_group(self, group: str, stream: str) -> bool:
        """Delete a group and its pending list. Return whether it existed."""

    def leave(self, streams: Sequence[str], keep_seconds: int, oldest: int | None, stays_seconds: int = 0) -> None:
        """Write retention metadata (see `StreamInfo`), even for streams that do not exist.

        If the write is rejected or `oldest` is None, the previous value remains. An outdated `oldest` only makes
        consumers retain ledger rows longer.
        """

    def info(self, stream: str) -> StreamInfo:
        """Return the stream's metadata."""

    def open(self, group: str, streams: Sequence[str]) -> dict[str, TransportError]:
        """Create the group, if missing, at the beginning of each stream. Return the errors of unusable streams.

        Raises:
            SettingsError: The server is too old.
        """

    def read(
        self, group: str, consumer: str, streams: Sequence[str], count: int, block_seconds: float
    ) -> list[Delivery]:
        """Read up to `count` undelivered entries per stream, blocking up to `block_seconds` for the first.

        Raises:
            GroupLost: The group or a stream no longer exists. Call `open`.
            StreamUnusable: A stream cannot be used. `open` reports which.
        """

    def ack(self, group: str, deliveries: Sequence[Delivery], settled: Sequence[Settled] | None = None) -> None:
        """Acknowledge deliveries, ignoring those already acknowledged or deleted.

        Args:
            settled: For queues, the outcome of each job. None marks all as completed.
        """

    def settle(self, stream: str, ended: Mapping[uuid.UUID, Settled]) -> None:
        """Record, best effort, outcomes of jobs that already left the queue (``waiting``). A no-op for streams."""

    def claim(
        self, group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: str | None = None
    ) -> Claim:
        """Claim up to `count` deliveries pending at any consumer for `idle_seconds`, lowest ID first.

        Raises:
            GroupLost: The group or stream no longer exists.
        """

    def reclaim_when_due(self) -> None:
        """Requeue the jobs of dead workers in all queues, if a check is due. A no-op for streams.

        Raises:
            TransportError: The check failed. A later call retries it.
        """

    def hand_back(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> None:
        """Release deliveries for immediate claiming by other workers, without counting this delivery."""

    def recount(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Set delivery counts to `Delivery.count` and reset idle times.

        Return the deliveries that `consumer` still owns. Those claimed by other workers are unchanged.
        """

    def renew(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Reset idle times without counting a delivery. May be called from another thread.

        Return the deliveries that `consumer` still owns, and those whose stream is unavailable.
        """

    def left(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
        """Return up to `count` of a consumer's pending deliveries, lowest ID first, leaving owner and count as is.

        Raises:
            GroupLost: The group or stream no longer exists.
        """

    def inherit(self, group: str, consumer: str, late: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Immediately claim deliveries from the dead consumer `late`, setting their counts to `Delivery.count`.

        Return those that `late` still owned.
        """

    def close(self) -> None:
        """Close the connections."""
