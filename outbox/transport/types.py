"""Arguments and results of transport methods."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from itertools import chain, groupby
from typing import Any, Final, Literal, TypeVar

from outbox.envelope import Envelope, Run, decode, decode_uniform
from outbox.errors import TransportError, UndecodableEntry
from outbox.transport.naming import outbox_of, topic_of

#: Bytes of field values after which a read or claim stops. The last page may exceed it.
READ_BYTES: Final = 16 << 20

T = TypeVar("T")


def or_raise(result: T | TransportError) -> T:
    """Raise a result that is an error, and return any other. Calls for several streams return their errors."""
    if isinstance(result, TransportError):
        raise result
    return result


@dataclass(frozen=True, slots=True)
class Marker:
    """The publish marker: the last batch published to a stream.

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
        outbox: The publishing outbox (`EpochQueries.identity`). It becomes the owner of an unowned or lost stream.
        delay_ms: The time since the batch was sealed, if it is published late or again.
    """

    stream: str
    expected: Marker | None
    marker: Marker
    runs: Sequence[Run]
    lanes: int = 1
    keep_seconds: int = 0
    append: bool = False
    outbox: str = ""
    delay_ms: int = 0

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
        precedes_start: Set by a worker whose consumer begins with later events (``start="latest"``).
        is_screened: Set by a transport that found, right after reading it, that its stream has no lost events.
        owner: Set by a transport to the outbox that owned its stream after the read, or to an empty string if none did.
    """

    stream: str
    receipt: str
    fields: Mapping[bytes, bytes] = field(repr=False)  # the payload's class may hide some of its fields
    count: int = 1
    precedes_start: bool = field(default=False, init=False, repr=False, compare=False)
    is_screened: bool = field(default=False, init=False, repr=False, compare=False)
    owner: str | None = field(default=None, init=False, repr=False, compare=False)
    _event: Envelope | None = field(default=None, init=False, repr=False, compare=False)

    def event(self) -> Envelope:
        """Return the decoded event. The result is cached so that the prefetcher can decode in advance.

        Raises:
            UndecodableEntry: The entry is not a valid event.
        """
        if self._event is None:
            self._event = decode(topic_of(self.stream), self.fields, self.count, outbox_of(self.stream))
        return self._event


def bytes_of(deliveries: Iterable[Delivery]) -> int:
    """Return the total size of the field values in bytes."""
    return sum(map(len, chain.from_iterable([delivery.fields.values() for delivery in deliveries])))


def decode_ahead(deliveries: Sequence[Delivery]) -> None:
    """Decode events in bulk before use. Invalid entries are skipped and raise later, in `Delivery.event`."""
    for (stream, _, count), same_shape in groupby(deliveries, _shape):
        run = list(same_shape)
        is_bulk = count == 1 < len(run)
        events = decode_uniform(topic_of(stream), [each.fields for each in run], outbox_of(stream)) if is_bulk else None
        if events is not None:
            for delivery, event in zip(run, events, strict=True):
                delivery._event = event
            continue
        for delivery in run:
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
        attempts: The number of the attempt that completed the job.
    """

    status: str
    result: bytes | None = field(default=None, repr=False)
    error: str | None = None
    attempts: int = 1


@dataclass(frozen=True, slots=True)
class JobState:
    """The state of a job in its queue. Only recently finished jobs are retained.

    Attributes:
        status: ``delayed``, ``ready``, ``running``, or a `Settled` status.
        since: Time of the last status change, by the server's clock.
        added_at: Time the job was enqueued.
        due_at: Scheduled time, or None to run immediately.
        count: Number of times the job was started.
        by: The process that owns or last owned the job.
        deadline: Time the claim expires unless renewed.
        fields: As in `Delivery`, without ``data`` once the job has finished.
        outbox: As in `Envelope`.
        attempts: For a completed job, its last `Envelope.attempt`.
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
    result: bytes | None = field(repr=False)
    error: str | None
    fields: Mapping[bytes, bytes] = field(repr=False)
    outbox: str | None = None
    attempts: int | None = None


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
        outbox: The named outbox whose part of the queue this is, if any.
    """

    queue: str
    counts: Mapping[str, int]
    orphaned: int
    oldest_ready_seconds: float | None
    next_due: datetime | None
    group: str | None
    ready: Mapping[str, int] = field(default_factory=dict)
    outbox: str | None = None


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
        delayed: The jobs among `undelivered` that are delayed.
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
    delayed: int = field(default=0, compare=False)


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
