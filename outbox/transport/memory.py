"""An in-memory transport for application unit tests: the same contract, without a server or persistence."""

from __future__ import annotations

import itertools
import threading
import time
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from outbox.envelope import Run
from outbox.errors import GroupLost, TransportError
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
    last_delivered: int = 0
    pending: dict[int, _Pending] = field(default_factory=dict)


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


class MemoryTransport:
    """Thread-safe in-memory streams. Tests can inspect them with `entries` and populate them with `add`."""

    def __init__(self) -> None:
        self._streams: dict[str, _Stream] = {}
        self._changed = threading.Condition()
        self._replay_ids = itertools.count(1)

    # --- for tests ---

    def entries(self, stream: str) -> list[dict[bytes, bytes]]:
        """Return the stream's entries, oldest first."""
        with self._changed:
            found = self._streams.get(stream)
            return list(found.entries.values()) if found else []

    def add(self, stream: str, fields: dict[bytes, bytes]) -> str:
        """Add an entry as an external client would, bypassing the relay. Return its receipt."""
        with self._changed:
            receipt = self._add(self._streams.setdefault(stream, _Stream()), fields)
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
            found = self._streams.get(stream)
            return len(found.groups[group].pending) if found and group in found.groups else 0

    # --- relay operations ---

    def markers(self, streams: Sequence[str]) -> dict[str, Marker | TransportError | None]:
        with self._changed:
            return {stream: found.marker if (found := self._streams.get(stream)) else None for stream in streams}

    def prepare(self, runs: Sequence[Run]) -> Sequence[Run]:
        return runs

    def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        return [self._publish(part) for part in parts]

    def _publish(self, part: Part) -> Marker | None:
        with self._changed:
            stream = self._streams.get(part.stream)
            current = stream.marker if stream else None
            if current != part.expected or (current == part.marker and not (part.restart or part.append)):
                return current
            stream = self._streams.setdefault(part.stream, _Stream())
            if part.outbox and not (current and stream.outbox):
                stream.outbox = part.outbox
            if part.restart:
                stream.absent = stream.added - len(stream.entries)
                stream.since = stream.added + 1 if part.events else stream.since
                stream.info = replace(stream.info, replayed=None)
            if part.append:
                started, appends = stream.info.replayed or (next(self._replay_ids), 0)
                stream.info = replace(stream.info, replayed=(started, appends + 1))
            for run in part.runs:
                for fields in run.entries():
                    self._add(stream, fields)
            stream.marker = part.marker
            if part.events:
                stream.info = replace(stream.info, lanes=part.lanes, keep_seconds=part.keep_seconds)
            self._changed.notify_all()
            return part.marker

    def owners(self, streams: Sequence[str]) -> dict[str, str | TransportError | None]:
        with self._changed:
            return {stream: found.outbox if (found := self._streams.get(stream)) else None for stream in streams}

    def own(self, streams: Sequence[str], outbox: str) -> None:
        with self._changed:
            for stream in streams:
                self._streams.setdefault(stream, _Stream()).outbox = outbox

    def confirm(self, streams: Sequence[str]) -> None:
        """Do nothing: there is no persistence to wait for."""

    @staticmethod
    def _add(stream: _Stream, fields: dict[bytes, bytes]) -> int:
        stream.added += 1
        stream.entries[stream.added] = fields
        return stream.added

    def inspect(
        self, stream: str, *, groups: Sequence[str] = (), keep_seconds: float | None = None, needed: int | None = None
    ) -> StreamState:
        with self._changed:
            found = self._streams.get(stream)
            if found is None:
                return StreamState(0, 0, 0, [])
            states, trimmed = [], 0
            starts = {
                name: min(group.pending, default=group.last_delivered + 1) for name, group in found.groups.items()
            }
            for name, group in found.groups.items():
                oldest = str(min(group.pending)) if group.pending else None
                acked, _, basis = self._batch_before(found, starts[name])
                delivered, undelivered, _ = self._batch_before(found, group.last_delivered + 1)
                states.append(GroupState(name, len(group.pending), oldest, acked, delivered, undelivered, None, basis))
            if keep_seconds is not None and starts and starts.keys() >= set(groups):  # entries have no timestamps
                old = [number for number in found.entries if number < min(starts.values())]
                for number in old:
                    del found.entries[number]
                trimmed = len(old)
                found.absent += trimmed
            missing = found.added - len(found.entries) - found.absent if found.since else 0
            if missing and needed is not None and found.groups.keys() == set(groups):
                first, _, _ = self._batch_before(found, found.since)
                intact = all(number in found.entries for number in range(found.since, found.added + 1))
                if intact and first is not None and first <= needed:
                    missing, found.absent = 0, found.added - len(found.entries)
            return StreamState(len(found.entries), missing, trimmed, states, found.marker)

    def ids_after(self, stream: str, batch: int, limit: int) -> list[uuid.UUID]:
        with self._changed:
            ids: list[uuid.UUID] = []
            entries = self._streams[stream].entries if stream in self._streams else {}
            for receipt in sorted(entries, reverse=True):
                label = entries[receipt].get(b"batch", b"").decode()
                if len(ids) == limit or (batch_number(label) or batch + 1) <= batch:
                    break
                ids.append(uuid.UUID(entries[receipt][b"id"].decode()))
            return ids

    @staticmethod
    def _batch_before(stream: _Stream, start: int) -> tuple[int | None, int, str]:
        """Find the first batch at or after `start`. Return its number minus one, its entries left, and its label."""
        remaining = [number for number in stream.entries if number >= start]
        if remaining and remaining[0] < stream.since:
            return None, 0, ""
        for count, number in enumerate(remaining, 1):
            label = stream.entries[number].get(b"batch", b"").decode()
            if (batch := batch_number(label)) is not None:
                return batch - 1, count, label
        marker = stream.marker
        return (marker.seq, len(remaining), marker.label) if marker else (0, len(remaining), "")

    def memory_share(self) -> float | None:
        return None

    def forget_consumers(self, group: str, stream: str, idle_seconds: float, names: Sequence[str] = ()) -> list[str]:
        return []  # idle consumers are not tracked

    def drop_group(self, group: str, stream: str) -> bool:
        with self._changed:
            return stream in self._streams and self._streams[stream].groups.pop(group, None) is not None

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
            found = self._streams.get(stream)
            return found.info if found else StreamInfo(None)

    # --- consumer operations ---

    def open(self, group: str, streams: Sequence[str]) -> dict[str, TransportError]:
        with self._changed:
            for stream in streams:
                self._streams.setdefault(stream, _Stream()).groups.setdefault(group, _Group())
        return {}

    def read(
        self, group: str, consumer: str, streams: Sequence[str], count: int, block_seconds: float
    ) -> list[Delivery]:
        deadline = time.monotonic() + block_seconds
        with self._changed:
            while True:
                found = [d for stream in streams for d in self._deliver_new(group, consumer, stream, count)]
                remaining = deadline - time.monotonic()
                if found or remaining <= 0:
                    return found
                self._changed.wait(remaining)

    def _deliver_new(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
        state = self._group(group, stream)
        entries = self._streams[stream].entries
        numbers = [number for number in entries if number > state.last_delivered][:count]
        for number in numbers:
            state.last_delivered = number
            state.pending[number] = _Pending(consumer, time.monotonic(), 1)
        return [Delivery(stream, str(number), entries[number]) for number in numbers]

    def settle(self, stream: str, ended: Mapping[uuid.UUID, Settled]) -> None:
        """Do nothing: job outcomes are not stored."""

    def ack(self, group: str, deliveries: Sequence[Delivery], settled: Sequence[Settled] | None = None) -> None:
        with self._changed:
            for delivery in deliveries:
                stream = self._streams.get(delivery.stream)
                if stream and group in stream.groups:
                    stream.groups[group].pending.pop(int(delivery.receipt), None)

    def claim(
        self, group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: str | None = None
    ) -> Claim:
        with self._changed:
            state = self._group(group, stream)
            entries = self._streams[stream].entries
            now, start = time.monotonic(), int(cursor or 0)
            due = sorted(n for n, p in state.pending.items() if n > start and now - p.delivered_at >= idle_seconds)
            page = due[:count]
            deliveries, missing = [], []
            for number in page:
                if number not in entries:
                    del state.pending[number]
                    missing.append(str(number))
                    continue
                pending = state.pending[number]
                state.pending[number] = _Pending(consumer, now, pending.count + 1)
                deliveries.append(Delivery(stream, str(number), entries[number], pending.count + 1))
            return Claim(deliveries, missing, str(page[-1]) if len(page) == count else None)

    def reclaim_when_due(self) -> None:
        """Do nothing: queues are treated as streams."""

    def hand_back(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> None:
        with self._changed:
            for pending, delivery in self._owned_by(group, consumer, deliveries):
                pending.delivered_at, pending.count = float("-inf"), delivery.count - 1

    def recount(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        with self._changed:
            owned = self._owned_by(group, consumer, deliveries)
            for pending, delivery in owned:
                pending.delivered_at, pending.count = time.monotonic(), delivery.count
            return [delivery for _, delivery in owned]

    def left(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
        with self._changed:
            pending, entries = self._group(group, stream).pending, self._streams[stream].entries
            owned = [number for number in sorted(pending) if pending[number].consumer == consumer][:count]
            return [Delivery(stream, str(n), entries[n], pending[n].count) for n in owned if n in entries]

    def inherit(self, group: str, consumer: str, late: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        with self._changed:
            owned = self._owned_by(group, late, deliveries)
            for pending, delivery in owned:
                pending.consumer, pending.delivered_at, pending.count = consumer, time.monotonic(), delivery.count
            return [delivery for _, delivery in owned]

    def renew(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        with self._changed:
            owned = self._owned_by(group, consumer, deliveries)
            for pending, _ in owned:
                pending.delivered_at = time.monotonic()
            return [delivery for _, delivery in owned]

    def _owned_by(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[tuple[_Pending, Delivery]]:
        """Return the deliveries pending at `consumer`."""
        found = []
        for delivery in deliveries:
            stream = self._streams.get(delivery.stream)
            state = stream.groups.get(group) if stream else None
            pending = state.pending.get(int(delivery.receipt)) if state else None
            if pending is not None and pending.consumer == consumer:
                found.append((pending, delivery))
        return found

    def close(self) -> None:
        """Nothing to close."""

    def _group(self, group: str, stream: str) -> _Group:
        found = self._streams.get(stream)
        if found is None or group not in found.groups:
            raise GroupLost(f"stream {stream} has no consumer group {group}", "NOGROUP")
        return found.groups[group]
