"""In-memory streams for tests of the worker, with inert stand-ins for the other features of `Router`."""

from __future__ import annotations

import itertools
import threading
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

from outbox import clock
from outbox.envelope import Run
from outbox.errors import GroupLost, TransportError, TransportUnavailable
from outbox.transport.protocol import PendingEntry
from outbox.transport.redis.checkpoints import StreamCheckpoints
from outbox.transport.types import (
    Claim,
    Delivery,
    GroupState,
    Marker,
    Part,
    Settled,
    StreamInfo,
    StreamState,
    batch_number,
)


@dataclass
class _Pending:
    consumer: str
    delivered_at: float
    count: int


@dataclass
class _Group:
    """A consumer group on one stream. `entries` is the stream's own dictionary. The caller holds the lock."""

    stream: str
    entries: Mapping[int, dict[bytes, bytes]]
    last_delivered: int = 0
    pending: dict[int, _Pending] = field(default_factory=dict)

    @property
    def first_unacknowledged(self) -> int:
        return min(self.pending, default=self.last_delivered + 1)

    def deliver_new(self, consumer: str, count: int) -> list[Delivery]:
        """Deliver up to `count` entries that the group has not read."""
        numbers = [number for number in self.entries if number > self.last_delivered][:count]
        for number in numbers:
            self.last_delivered = number
            self.pending[number] = _Pending(consumer, clock.monotonic(), 1)
        return [self._delivery(number) for number in numbers]

    def claim(self, consumer: str, idle_seconds: float, count: int, cursor: str | None) -> Claim:
        """Take over one page of idle deliveries. Those whose entry was deleted are dropped and reported."""
        now, start = clock.monotonic(), int(cursor or 0)
        due = sorted(n for n, p in self.pending.items() if n > start and now - p.delivered_at >= idle_seconds)
        page = due[:count]
        deliveries, missing = [], []
        for number in page:
            if number in self.entries:
                self.pending[number] = _Pending(consumer, now, self.pending[number].count + 1)
                deliveries.append(self._delivery(number))
            else:
                del self.pending[number]
                missing.append(str(number))
        return Claim(deliveries, missing, str(page[-1]) if len(page) == count else None)

    def pending_at(self, consumer: str, count: int) -> list[Delivery]:
        """Return the oldest unacknowledged deliveries of `consumer`."""
        owned = [number for number in sorted(self.pending) if self.pending[number].consumer == consumer][:count]
        return [self._delivery(number) for number in owned if number in self.entries]

    def _delivery(self, number: int) -> Delivery:
        return Delivery(self.stream, str(number), self.entries[number], self.pending[number].count)


@dataclass
class _Stream:
    """A stream and its metadata. stream/marker.lua defines `since`, `added` and `absent`."""

    marker: Marker | None = None
    outbox: str | None = None
    info: StreamInfo = field(default_factory=lambda: StreamInfo(None))
    since: int = 0
    added: int = 0
    absent: int = 0
    entries: dict[int, dict[bytes, bytes]] = field(default_factory=dict)
    groups: dict[str, _Group] = field(default_factory=dict)

    def append(self, fields: dict[bytes, bytes]) -> int:
        """Add an entry and return its ID."""
        self.added += 1
        self.entries[self.added] = fields
        return self.added

    def group_state(self, name: str) -> GroupState:
        group = self.groups[name]
        oldest = str(min(group.pending)) if group.pending else None
        acked, _, basis = self.batch_before(group.first_unacknowledged)
        delivered, undelivered, _ = self.batch_before(group.last_delivered + 1)
        return GroupState(name, len(group.pending), oldest, acked, delivered, undelivered, None, basis)

    def batch_before(self, start: int) -> tuple[int | None, int, str]:
        """Find the first batch at or after `start`. Return its number minus one, its entries left, and its label."""
        remaining = [number for number in self.entries if number >= start]
        if remaining and remaining[0] < self.since:
            return None, 0, ""
        for count, number in enumerate(remaining, 1):
            label = self.entries[number].get(b"batch", b"").decode()
            if (batch := batch_number(label)) is not None:
                return batch - 1, count, label
        return (self.marker.seq, len(remaining), self.marker.label) if self.marker else (0, len(remaining), "")


def _nothing(*arguments, **options):
    return None


def _empty(*arguments, **options):
    return {}


class _NoPresence:
    def subscribe(self):
        raise TransportUnavailable("MemoryTransport has no subscriptions", "ConnectionError")

    def close(self):
        pass

    def close_inherited(self):
        pass


def _no_checkpoints(group, streams):
    return {stream: StreamCheckpoints([], "memory", is_complete=True) for stream in streams}


class MemoryTransport:
    """Thread-safe in-memory streams. Tests can inspect them with `entries` and populate them with `add`."""

    checkpoints = SimpleNamespace(
        read=_no_checkpoints,
        save=_empty,
        save_verified=_empty,
        save_start=_nothing,
        touch=_empty,
        leave=_empty,
        rest=_nothing,
    )
    backfills = SimpleNamespace(send=_nothing, reply_to=_nothing, delete_reply=_nothing)
    lost_entries = SimpleNamespace(read=_empty, trim=_nothing)
    outboxes = SimpleNamespace(listings=_empty, recorded_topics=lambda topics: set())
    publication_times = None  # read only for start="latest"
    streams = SimpleNamespace(scan_topics=_nothing, history=lambda stream: "complete")
    reports = SimpleNamespace(
        read=_empty, write=_nothing, write_pending_gaps=_nothing, write_refused_topics=_nothing, write_refusal=_nothing
    )
    workers = SimpleNamespace(read=list, survey=lambda: ([], 0), write=_nothing, delete=_nothing, note_outage=_nothing)
    stops = SimpleNamespace(add=_nothing, has=_nothing)

    def __init__(self) -> None:
        self._streams: dict[str, _Stream] = {}
        self._changed = threading.Condition()
        self._replay_ids = itertools.count(1)

    # --- for tests ---

    def entries(self, stream: str) -> list[dict[bytes, bytes]]:
        """Return the stream's entries, oldest first."""
        with self._changed:
            return list(self._stream_or_empty(stream).entries.values())

    def add(self, stream: str, fields: dict[bytes, bytes]) -> str:
        """Add an entry as an external client would, bypassing the relay. Return its receipt."""
        with self._changed:
            receipt = self._streams.setdefault(stream, _Stream()).append(fields)
            self._changed.notify_all()
            return str(receipt)

    def delete(self, stream: str, receipt: str) -> None:
        """Delete an entry as an external client would."""
        with self._changed:
            self._streams[stream].entries.pop(int(receipt), None)

    def flush(self) -> None:
        """Simulate total data loss."""
        with self._changed:
            self._streams.clear()
            self._changed.notify_all()

    def pending(self, group: str, stream: str) -> int:
        """Return the number of the group's unacknowledged deliveries."""
        with self._changed:
            return len(self._pending_of(group, stream))

    # --- relay operations ---

    def markers(self, streams: Sequence[str]) -> dict[str, Marker | TransportError | None]:
        with self._changed:
            return {stream: self._stream_or_empty(stream).marker for stream in streams}

    def prepare(self, runs: Sequence[Run]) -> Sequence[Run]:
        return runs

    def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        return [self._publish(part) for part in parts]

    def _publish(self, part: Part) -> Marker | None:
        with self._changed:
            current = self._stream_or_empty(part.stream).marker
            if current != part.expected or (current == part.marker and not (part.restart or part.append)):
                return current
            stream = self._streams.setdefault(part.stream, _Stream())
            if part.outbox and not (current and stream.outbox):
                stream.outbox = part.outbox
            if part.restart:
                stream.absent = stream.added - len(stream.entries)
                stream.since = stream.added + 1 if part.events or not current else stream.since
                stream.info = replace(stream.info, replayed=None)
            if part.append:
                started, appends = stream.info.replayed or (next(self._replay_ids), 0)
                stream.info = replace(stream.info, replayed=(started, appends + 1))
            for run in part.runs:
                for fields in run.entries():
                    stream.append(fields)
            stream.marker = part.marker
            if part.events:
                stream.info = replace(stream.info, lanes=part.lanes, keep_seconds=part.keep_seconds)
            self._changed.notify_all()
            return part.marker

    def owners(self, streams: Sequence[str]) -> dict[str, str | TransportError | None]:
        with self._changed:
            return {stream: self._stream_or_empty(stream).outbox for stream in streams}

    def own(self, streams: Sequence[str], outbox: str) -> None:
        with self._changed:
            for stream in streams:
                self._streams.setdefault(stream, _Stream()).outbox = outbox

    def confirm(self, streams: Sequence[str]) -> None:
        """Do nothing: there is no persistence to wait for."""

    def inspect(
        self, stream: str, *, groups: Sequence[str] = (), keep_seconds: float | None = None, needed: int | None = None
    ) -> StreamState:
        with self._changed:
            found = self._stream_or_empty(stream)
            states, trimmed = [found.group_state(name) for name in found.groups], 0
            starts = {name: group.first_unacknowledged for name, group in found.groups.items()}
            if keep_seconds is not None and starts and starts.keys() >= set(groups):  # entries have no timestamps
                old = [number for number in found.entries if number < min(starts.values())]
                for number in old:
                    del found.entries[number]
                trimmed = len(old)
                found.absent += trimmed
            missing = found.added - len(found.entries) - found.absent if found.since else 0
            if missing and needed is not None and found.groups.keys() == set(groups):
                first, _, _ = found.batch_before(found.since)
                intact = all(number in found.entries for number in range(found.since, found.added + 1))
                if intact and first is not None and first <= needed:
                    missing, found.absent = 0, found.added - len(found.entries)
            return StreamState(len(found.entries), missing, trimmed, states, found.marker)

    def ids_after(self, stream: str, batch: int, limit: int) -> list[uuid.UUID]:
        with self._changed:
            ids: list[uuid.UUID] = []
            entries = self._stream_or_empty(stream).entries
            for receipt in sorted(entries, reverse=True):
                label = entries[receipt].get(b"batch", b"").decode()
                if len(ids) == limit or (batch_number(label) or batch + 1) <= batch:
                    break
                ids.append(uuid.UUID(entries[receipt][b"id"].decode()))
            return ids

    def memory_share(self) -> float | None:
        return None

    def forget_consumers(self, group: str, stream: str, idle_seconds: float, names: Sequence[str] = ()) -> list[str]:
        return []  # idle consumers are not tracked

    def drop_group(self, group: str, stream: str) -> bool:
        with self._changed:
            return self._stream_or_empty(stream).groups.pop(group, None) is not None

    def leave(self, streams: Sequence[str], keep_seconds: int, oldest: int | None, stays_seconds: int = 0) -> None:
        with self._changed:
            for name in streams:
                stream = self._streams.setdefault(name, _Stream())
                stream.info = replace(
                    stream.info,
                    keep_seconds=keep_seconds,
                    stays_seconds=stays_seconds,
                    oldest=stream.info.oldest if oldest is None else oldest,
                )

    def info(self, stream: str) -> StreamInfo:
        with self._changed:
            return self._stream_or_empty(stream).info

    # --- consumer operations ---

    def open(self, group: str, streams: Sequence[str]) -> dict[str, TransportError]:
        with self._changed:
            for stream in streams:
                found = self._streams.setdefault(stream, _Stream())
                found.groups.setdefault(group, _Group(stream, found.entries))
        return {}

    def read(
        self, group: str, consumer: str, streams: Sequence[str], count: int, block_seconds: float
    ) -> list[Delivery]:
        deadline = clock.monotonic() + block_seconds
        with self._changed:
            while True:
                found = [d for stream in streams for d in self._group(group, stream).deliver_new(consumer, count)]
                remaining = deadline - clock.monotonic()
                if found or remaining <= 0:
                    return found
                self._changed.wait(remaining)

    def settle(self, stream: str, ended: Mapping[uuid.UUID, Settled]) -> None:
        """Do nothing: job outcomes are not stored."""

    def ack(self, group: str, deliveries: Sequence[Delivery], settled: Sequence[Settled] | None = None) -> None:
        with self._changed:
            for delivery in deliveries:
                self._pending_of(group, delivery.stream).pop(int(delivery.receipt), None)

    def claim(
        self, group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: str | None = None
    ) -> Claim:
        with self._changed:
            return self._group(group, stream).claim(consumer, idle_seconds, count, cursor)

    def look(self, streams: Sequence[str]) -> dict[str, StreamState]:
        return {}

    def presence(self, consumer: str, token: uuid.UUID) -> _NoPresence:
        return _NoPresence()

    def pending_entries(self, group: str, counts: Mapping[str, int]) -> dict[str, list[PendingEntry]]:
        found: dict[str, list[PendingEntry]] = {}
        with self._changed:
            for stream, count in counts.items():
                pending = self._pending_of(group, stream)
                found[stream] = [PendingEntry(str(n), pending[n].consumer, pending[n].count) for n in sorted(pending)]
                del found[stream][count:]
        return found

    def reclaim_when_due(self) -> None:
        """Do nothing: queues are treated as streams."""

    def hand_back(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> None:
        with self._changed:
            for pending, delivery in self._owned_by(group, consumer, deliveries):
                pending.delivered_at, pending.count = float("-inf"), delivery.count - 1

    def recount(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        return self.inherit(group, consumer, consumer, deliveries)

    def left(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
        with self._changed:
            return self._group(group, stream).pending_at(consumer, count)

    def inherit(self, group: str, consumer: str, late: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        with self._changed:
            owned = self._owned_by(group, late, deliveries)
            for pending, delivery in owned:
                pending.consumer, pending.delivered_at, pending.count = consumer, clock.monotonic(), delivery.count
            return [delivery for _, delivery in owned]

    def renew(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        with self._changed:
            owned = self._owned_by(group, consumer, deliveries)
            for pending, _ in owned:
                pending.delivered_at = clock.monotonic()
            return [delivery for _, delivery in owned]

    def _owned_by(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[tuple[_Pending, Delivery]]:
        """Return the deliveries pending at `consumer`."""
        found = []
        for delivery in deliveries:
            pending = self._pending_of(group, delivery.stream).get(int(delivery.receipt))
            if pending and pending.consumer == consumer:
                found.append((pending, delivery))
        return found

    def close(self) -> None:
        """Nothing to close."""

    def _stream_or_empty(self, stream: str) -> _Stream:
        """Return a stream, or an empty one that is not stored."""
        return self._streams.get(stream) or _Stream()

    def _pending_of(self, group: str, stream: str) -> dict[int, _Pending]:
        found = self._stream_or_empty(stream).groups.get(group)
        return found.pending if found else {}

    def _group(self, group: str, stream: str) -> _Group:
        found = self._stream_or_empty(stream)
        if group not in found.groups:
            raise GroupLost(f"stream {stream} has no consumer group {group}", "NOGROUP")
        return found.groups[group]
