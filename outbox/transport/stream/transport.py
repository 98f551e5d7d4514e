"""The transport on Redis and Valkey streams. All stream commands are in this module and its scripts.

Invariants:

* Only publish.lua adds entries, together with the marker, and only inspect.lua trims them.
* A pending entry is changed only by its owner, by a dead owner's replacement (hold.lua), or by an idle-time claim.
* Groups are created at ID 0, so they receive entries published earlier.
* The invariants of `outbox.transport.redis.relayed` also apply.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from itertools import groupby
from operator import attrgetter
from typing import Any, Literal

from outbox.errors import GroupLost, TransportError
from outbox.transport.base import (
    Claim,
    Delivery,
    DeliveryState,
    GroupState,
    Marker,
    ServerFacts,
    Settled,
    StreamState,
    batch_number,
    is_queue,
)
from outbox.transport.redis.cluster import Cluster
from outbox.transport.redis.relayed import RelayedTransport, Script, asked, fields_of_info, named, settle
from outbox.transport.redis.servers import Command

_INSPECT, _FORGET, _HOLD = Script.of("marker", "inspect"), Script.of("forget"), Script.of("hold")
_FIND = Script.of("find")
#: Key placeholders for the probes, and a nonexistent group.
_STREAM, _BESIDE, _NOBODY = "<stream>", "<stream>:relay", "outbox-doctor:nobody"
#: Permission probes for each role's commands, including those in scripts. None has an effect: each is read-only or uses
#: a nonexistent group, an impossible ID or invalid arguments.
_PROBES: dict[str, list[Command]] = {
    "relay": [
        (b"INFO", "memory"), (b"EVAL", "return 0", 0), (b"EVALSHA", "0" * 40, 0), (b"TIME",),
        (b"EXISTS", _STREAM), (b"XINFO", b"STREAM", _STREAM), (b"XINFO", b"GROUPS", _STREAM),
        (b"XINFO", b"CONSUMERS", _STREAM, _NOBODY), (b"XPENDING", _STREAM, _NOBODY), (b"XRANGE", _STREAM, "-", "-"),
        (b"XREVRANGE", _STREAM, "-", "-"), (b"XADD", _STREAM, "NOMKSTREAM", "0-0", "", ""), (b"XTRIM", _STREAM, "MINID", "0-0"),
        (b"XGROUP", b"DESTROY", _STREAM, _NOBODY), (b"XGROUP", b"DELCONSUMER", _STREAM, _NOBODY, ""),
        (b"HMGET", _BESIDE, "batch"), (b"HSET", _BESIDE, "batch", "", "odd"), (b"HDEL", _BESIDE, _NOBODY),
        (b"HINCRBY", _BESIDE, "absent", "no number"),
    ],
    "consumer": [
        (b"XGROUP", b"CREATE", _STREAM, _NOBODY, "no id"), (b"XACK", _STREAM, _NOBODY, "0-0"),
        (b"XREADGROUP", b"GROUP", _NOBODY, "", "STREAMS", _STREAM, ">"), (b"XPENDING", _STREAM, _NOBODY),
        (b"XCLAIM", _STREAM, _NOBODY, "", 0, "0-0"), (b"XRANGE", _STREAM, "-", "-"), (b"HMGET", _BESIDE, "lanes"),
        (b"EVAL", "return 0", 0), (b"EVALSHA", "0" * 40, 0),
    ],
    # Used by the queue scripts of both roles. List pushes cannot be probed without side effects.
    "queue": [
        (b"EVAL", "return 0", 0), (b"EVALSHA", "0" * 40, 0), (b"TIME",), (b"DEL", _STREAM),
        (b"HMGET", _BESIDE, "batch"), (b"HGET", _BESIDE, "batch"), (b"HGETALL", _STREAM), (b"HKEYS", _STREAM),
        (b"HLEN", _STREAM), (b"HEXISTS", _STREAM, ""), (b"HSET", _BESIDE, "batch", "", "odd"), (b"HDEL", _BESIDE, _NOBODY),
        (b"HINCRBY", _BESIDE, "batch", "no number"),
        (b"LLEN", _STREAM), (b"LRANGE", _STREAM, 0, 0), (b"LINDEX", _STREAM, 0), (b"LPOP", _STREAM), (b"LREM", _STREAM, 0, ""),
        (b"ZADD", _STREAM, "no number", ""), (b"ZREM", _STREAM, ""), (b"ZCARD", _STREAM), (b"ZSCORE", _STREAM, ""),
        (b"ZCOUNT", _STREAM, 0, 0), (b"ZRANGE", _STREAM, 0, 0), (b"ZREVRANGE", _STREAM, 0, 0),
        (b"ZRANGEBYSCORE", _STREAM, 0, 0), (b"ZREVRANGEBYSCORE", _STREAM, 0, 0), (b"ZPOPMIN", _STREAM),
    ],
}  # fmt: skip
#: Probes for key access. Once all commands are verified on one stream, these suffice for the other streams.
_READ_AND_WRITE = (b"XRANGE", b"XADD", b"XACK", b"HMGET", b"HSET", b"LLEN", b"ZADD")
#: Additional commands that both roles need in a cluster.
_CLUSTER_PROBES: list[Command] = [(b"CLUSTER", b"SLOTS"), (b"CLUSTER", b"INFO"), (b"ASKING",)]
#: Idle time set on released deliveries, so that any worker can claim them immediately.
_LONG_IDLE_MS = 30 * 86_400_000
#: Page size for scans that ignore payloads.
_PAGE = 100
#: Entries scanned per find.lua call, which blocks Redis for 1 to 2 ms.
_LOOKED_AT = 1000
#: Maximum lag of the Redis clock behind PostgreSQL's for `find` to succeed on its first pass.
_AHEAD_MS = 2000


class StreamTransport(RelayedTransport):
    """Streams on Redis 7.0 or newer, or Valkey, standalone or clustered.

    The socket timeout must exceed the longest blocking `read`.
    """

    _PUBLISH = Script.of("marker", "publish")

    def close(self) -> None:
        for (group, consumer), replies in self._servers.unread().items():
            with suppress(TransportError):  # other workers claim them later
                self.hand_back(group, consumer, self._read_deliveries(replies))
        super().close()

    def inspect(
        self, stream: str, *, groups: Sequence[str] = (), keep_seconds: float | None = None, needed: int | None = None
    ) -> StreamState:
        keep = "" if keep_seconds is None else round(keep_seconds * 1000)
        arguments = (keep, "" if needed is None else needed, *groups)
        (reply,) = self._script(_INSPECT, [(stream, arguments)])
        if isinstance(reply, TransportError):
            raise reply
        return _stream_state(*reply)

    def look(self, streams: Sequence[str]) -> dict[str, StreamState | TransportError]:
        """Inspect several streams in one round trip, without trimming."""
        replies = self._script(_INSPECT, [(stream, ("",)) for stream in streams])
        return {
            stream: reply if isinstance(reply, TransportError) else _stream_state(*reply)
            for stream, reply in zip(streams, replies, strict=True)
        }

    def ids_after(self, stream: str, batch: int, limit: int) -> list[uuid.UUID]:
        ids: list[uuid.UUID] = []
        end = "+"
        while len(ids) < limit:
            count = min(_PAGE, limit - len(ids))
            page = self._command(stream, b"XREVRANGE", self._key(stream), end, "-", b"COUNT", count)
            for entry in _deliveries(stream, page):
                number = batch_number(entry.fields.get(b"batch", b"").decode(errors="replace"))
                if number is not None and number <= batch:
                    return ids
                with suppress(KeyError, ValueError):  # written externally
                    ids.append(uuid.UUID(entry.fields[b"id"].decode()))
                end = f"({entry.receipt}"
            if not page:
                return ids
        return ids

    def forget_consumers(self, group: str, stream: str, idle_seconds: float, names: Sequence[str] = ()) -> list[str]:
        (reply,) = self._script(_FORGET, [(stream, (group, round(idle_seconds * 1000), *names))])
        if isinstance(reply, TransportError):
            raise reply
        return [_readable(name) for name in reply]

    def drop_group(self, group: str, stream: str) -> bool:
        (reply,) = self._pipeline([(stream, (b"XGROUP", b"DESTROY", self._key(stream), group))])
        if isinstance(reply, TransportError) and reply.code not in ("ERR", "WRONGTYPE"):  # both mean no such stream
            raise reply
        return bool(reply == 1)

    # --- the consumer's side ---

    def open(self, group: str, streams: Sequence[str]) -> dict[str, TransportError]:
        replies = self._pipeline([
            (stream, (b"XGROUP", b"CREATE", self._key(stream), group, "0", b"MKSTREAM")) for stream in streams
        ])  # fmt: skip
        return self._opened(streams, replies)

    def read(
        self, group: str, consumer: str, streams: Sequence[str], count: int, block_seconds: float
    ) -> list[Delivery]:
        """In a cluster, entries that arrive late are buffered for the next call, or released by `close`."""
        block = (b"BLOCK", max(1, round(block_seconds * 1000))) if block_seconds > 0 else ()

        def command(keys: Sequence[str]) -> Command:
            return (
                b"XREADGROUP", b"GROUP", group, consumer, b"COUNT", count, *block, b"STREAMS", *keys, *([">"] * len(keys))
            )  # fmt: skip

        keys = [self._key(stream) for stream in streams]
        return self._read_deliveries(self._servers.read((group, consumer), keys, command, block_seconds))

    def _read_deliveries(self, replies: Iterable[Any]) -> list[Delivery]:
        found = []
        for reply in replies:
            for key, entries in reply.items() if isinstance(reply, dict) else reply or ():  # RESP3, RESP2, nothing
                found += _deliveries(key.decode()[len(self._prefix) + 1 : -1], entries)
        return found

    def settle(self, stream: str, ended: Mapping[uuid.UUID, Settled]) -> None:
        """Do nothing: streams do not store job outcomes."""

    def reclaim_when_due(self) -> None:
        """Do nothing: each consumer recovers its abandoned entries with `claim`."""

    def ack(self, group: str, deliveries: Sequence[Delivery], settled: Sequence[Settled] | None = None) -> None:
        commands = [
            (stream, (b"XACK", self._key(stream), group, *(delivery.receipt for delivery in some)))
            for stream, some in groupby(sorted(deliveries, key=attrgetter("stream")), key=attrgetter("stream"))
        ]
        settle(self._pipeline(commands))

    def claim(
        self, group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: str | None = None
    ) -> Claim:
        key, idle_ms = self._key(stream), round(idle_seconds * 1000)
        start = f"({cursor}" if cursor else "-"
        pending = self._command(stream, b"XPENDING", key, group, b"IDLE", idle_ms, start, "+", count)
        if not pending:
            return Claim([], [], None)
        counts = {receipt.decode(): int(delivered) for receipt, _, _, delivered in pending}
        # XCLAIM rechecks the idle time, so only the first of two competing consumers gets an entry.
        entries = self._command(stream, b"XCLAIM", key, group, consumer, idle_ms, *counts)
        deliveries = _deliveries(stream, (entry for entry in entries if entry and entry[1] is not None))
        deliveries = [Delivery(d.stream, d.receipt, d.fields, counts[d.receipt] + 1) for d in deliveries]
        absent = counts.keys() - {delivery.receipt for delivery in deliveries}
        missing = self._gone(stream, sorted(absent)) if absent else []
        last = next(reversed(counts))
        return Claim(deliveries, missing, last if len(pending) == count else None)

    def _gone(self, stream: str, receipts: Sequence[str]) -> list[str]:
        """Return the receipts of deleted entries. The rest were just claimed by another worker."""
        replies = self._pipeline([(stream, (b"XRANGE", self._key(stream), receipt, receipt)) for receipt in receipts])
        return [receipt for receipt, reply in zip(receipts, replies, strict=True) if reply == []]

    def hand_back(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> None:
        self._hold(group, consumer, [(d, d.count - 1) for d in deliveries], _LONG_IDLE_MS)

    def recount(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        ours = self._hold(group, consumer, [(d, d.count) for d in deliveries], 0)
        return [d for d in deliveries if d.receipt in (ours[d.stream] or ())]

    def left(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
        pending = self._command(stream, b"XPENDING", self._key(stream), group, "-", "+", count, consumer)
        counts = {receipt.decode(): int(delivered) for receipt, _, _, delivered in pending}
        if not counts:
            return []
        # A consumer's entries are usually close together. Fetch one range, then the rest individually.
        first, last, most = next(iter(counts)), next(reversed(counts)), 3 * len(counts)
        near = self._command(stream, b"XRANGE", self._key(stream), first, last, b"COUNT", most)
        entries = {entry[0].decode(): entry for entry in near if entry[0].decode() in counts}
        far = [receipt for receipt in counts if receipt not in entries] if len(near) == most else []
        replies = self._pipeline([(stream, (b"XRANGE", self._key(stream), receipt, receipt)) for receipt in far])
        settle(replies)
        for reply in replies:
            if not isinstance(reply, TransportError):
                entries |= {entry[0].decode(): entry for entry in reply}
        found = _deliveries(stream, (entries[receipt] for receipt in counts if receipt in entries))
        return [replace(d, count=counts[d.receipt]) for d in found]

    def inherit(self, group: str, consumer: str, late: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        ours = self._hold(group, consumer, [(d, d.count) for d in deliveries], 0, late)
        return [d for d in deliveries if d.receipt in (ours[d.stream] or ())]

    def renew(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        ours = self._hold(group, consumer, [(d, "") for d in deliveries], 0)
        return [d for d in deliveries if (those := ours[d.stream]) is None or d.receipt in those]

    def _hold(
        self, group: str, consumer: str, counts: Sequence[tuple[Delivery, int | str]], idle_ms: int, late: str = ""
    ) -> dict[str, set[str] | None]:
        """Update the deliveries that `late` or `consumer` owns. Return receipts per stream, None if unusable."""
        calls: dict[str, list[Any]] = {}
        for delivery, count in counts:
            calls.setdefault(delivery.stream, [group, consumer, late or consumer, idle_ms]).extend(
                (delivery.receipt, count)
            )
        replies = self._script(_HOLD, [(stream, tuple(arguments)) for stream, arguments in calls.items()])
        settle(replies)
        ours: dict[str, set[str] | None] = {}
        for stream, reply in zip(calls, replies, strict=True):
            failed = isinstance(reply, TransportError)
            away = failed and not isinstance(reply, GroupLost)
            ours[stream] = None if away else set() if failed else {receipt.decode() for receipt in reply}
        return ours

    # --- event tracing --- -------------------------

    def find(
        self, stream: str, event_id: uuid.UUID, batch: int, since: datetime, limit_seconds: float = 2.0
    ) -> tuple[str | None, bool]:
        """Return the event's entry ID, if found, and whether the search finished in time.

        The search starts at `since`, the batch's seal time, then repeats from the beginning in case of clock skew.

        Raises:
            StreamUnusable: The stream cannot be used.
        """
        deadline = time.monotonic() + limit_seconds
        for start in (f"{max(0, round(since.timestamp() * 1000) - _AHEAD_MS)}", "0"):
            while start:
                (reply,) = self._script(_FIND, [(stream, (event_id, start, batch, _LOOKED_AT))])
                if isinstance(reply, TransportError):
                    raise reply
                found, start = (part.decode() for part in reply)
                if found:
                    return found, True
                if time.monotonic() > deadline:
                    return None, False
        return None, True

    def standings(self, stream: str, receipt: str) -> list[DeliveryState]:
        """Return every group's delivery state for an entry.

        Raises:
            StreamUnusable: The stream cannot be used.
        """
        groups = self._command(stream, b"XINFO", b"GROUPS", self._key(stream))
        known = [
            group if isinstance(group, dict) else dict(zip(group[::2], group[1::2], strict=True)) for group in groups
        ]
        replies = self._pipeline([
            (stream, (b"XPENDING", self._key(stream), group[b"name"], receipt, receipt, 1)) for group in known
        ])  # fmt: skip
        found = []
        for group, pending in zip(known, replies, strict=True):
            name = _readable(group[b"name"])
            if isinstance(pending, TransportError):
                raise pending
            if pending:
                _, consumer, idle_ms, count = pending[0]
                found.append(DeliveryState(name, True, _readable(consumer), idle_ms / 1000, count))
            else:
                found.append(DeliveryState(name, _order(group[b"last-delivered-id"].decode()) >= _order(receipt)))
        return found

    # --- diagnostics --- --

    def nodes(self) -> list[str]:
        """Return the names of the primaries, for `facts`. A standalone server has an empty name.

        Raises:
            TransportUnavailable: No cluster node responds.
        """
        return list(self._servers.nodes())

    def facts(self, node: str = "") -> ServerFacts:
        """Return a server's diagnostics, omitting those that it denies.

        Raises:
            TransportUnavailable: The server is unavailable.
        """
        server = self._servers.nodes()[node]
        hello = named(asked(server, b"HELLO"))
        info = fields_of_info(asked(server, b"INFO") or b"")
        settings: dict[str, str] = {}
        for name in ("appendfsync", "min-replicas-to-write"):
            settings |= named(asked(server, b"CONFIG", b"GET", name))
        before, clock = time.time(), asked(server, b"TIME")
        ahead = None if clock is None else int(clock[0]) + int(clock[1]) / 1e6 - (before + time.time()) / 2
        names = sorted({_name_of(probe).split()[0] for probes in _PROBES.values() for probe in probes})
        known = asked(server, b"COMMAND", b"INFO", *names) or ()
        valkey = "valkey_version" in info or hello.get("server") == "valkey"
        version = info.get("valkey_version") or info.get("redis_version") or hello.get("version") or ""
        return ServerFacts(
            "Valkey" if valkey else "Redis", str(version), int(hello["proto"]) if "proto" in hello else None, ahead,
            info, settings, [name for name, reply in zip(names, known, strict=False) if not reply], node,
        )  # fmt: skip

    def refused(self, stream: str, side: Literal["relay", "consumer"]) -> list[str]:
        """Return the commands of `side` that the current user may not run on the stream or its marker.

        Each command is sent with arguments that have no effect; Redis checks permissions first.

        Raises:
            TransportUnavailable: The server is unavailable.
        """
        probes = [*(_CLUSTER_PROBES if isinstance(self._servers, Cluster) else ()), *_probes(stream, side)]
        return [_name_of(probe) for _, probe in self._refused([(stream, probe) for probe in probes])]

    def closed(self, streams: Sequence[str], side: Literal["relay", "consumer"]) -> list[str]:
        """Return the streams whose entries or markers the current user may not read or write, in one round trip.

        Raises:
            TransportUnavailable: The server is unavailable.
        """
        probes = [
            (stream, probe) for stream in streams for probe in _probes(stream, side) if probe[0] in _READ_AND_WRITE
        ]
        return list(dict.fromkeys(stream for stream, _ in self._refused(probes)))

    def _refused(self, probes: Sequence[tuple[str, Command]]) -> list[tuple[str, Command]]:
        replies = self._pipeline([
            (stream, tuple({_STREAM: self._key(stream), _BESIDE: f"{self._key(stream)}:relay"}.get(part, part) for part in probe))
            for stream, probe in probes
        ])  # fmt: skip
        return [
            probe
            for probe, reply in zip(probes, replies, strict=True)
            if isinstance(reply, TransportError) and reply.code == "NOPERM"
        ]

    def has_group(self, group: str, stream: str) -> bool:
        """Return whether the stream exists and has the group."""
        try:
            self._command(stream, b"XPENDING", self._key(stream), group)
        except GroupLost:
            return False
        return True


def _stream_state(length: int, missing: int, trimmed: int, text: bytes, groups: Iterable[Any]) -> StreamState:
    marker = Marker.parse(text.decode())
    return StreamState(length, missing, trimmed, [_group_state(marker, *group) for group in groups], marker)


def _order(receipt: str) -> tuple[int, int]:
    """Return the sort key of an entry ID."""
    milliseconds, _, number = receipt.partition("-")
    return int(milliseconds), int(number)


def _group_state(
    marker: Marker | None, name: bytes, pending: int, oldest: bytes, needed: bytes, undelivered: bytes, in_it: int,
    idle_ms: int,
) -> GroupState:  # fmt: skip
    def before(batch: bytes) -> int | None:
        if not batch:
            return marker.seq if marker else 0
        number = batch_number(batch.decode())
        return None if number is None else number - 1

    idle = idle_ms / 1000 if idle_ms >= 0 else None
    basis = needed.decode() if needed else marker.label if marker else ""
    return GroupState(
        _readable(name), pending, oldest.decode() or None, before(needed), before(undelivered), in_it, idle, basis
    )


def _readable(name: bytes) -> str:
    """Decode a group or consumer name. External clients may use arbitrary bytes."""
    return name.decode(errors="backslashreplace")


def _probes(stream: str, side: Literal["relay", "consumer"]) -> list[Command]:
    return _PROBES["queue" if is_queue(stream) else side]


def _name_of(probe: Command) -> str:
    """Return a probe's command and subcommand, which are its bytes elements."""
    return " ".join(part.decode() for part in probe if isinstance(part, bytes) and part != b"GROUP")


def _deliveries(stream: str, entries: Iterable[Any]) -> list[Delivery]:
    """Convert (ID, flat field list) entries to deliveries. The last value of a repeated field wins."""
    return [
        Delivery(stream, receipt.decode(), dict(zip(pairs := iter(fields), pairs, strict=True)))
        for receipt, fields in entries
        if fields is not None
    ]
