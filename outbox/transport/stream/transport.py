"""The transport on Redis and Valkey streams. All stream commands are in this package.

Invariants:

* Only publish.lua adds entries, together with the marker, and only inspect.lua and discard.lua trim them.
* A pending entry is changed only by its owner, by a dead owner's replacement (hold.lua), or by an idle-time claim.
* Groups are created at ID 0, so they receive entries published earlier. Only clone.lua creates one elsewhere.
* The invariants of `outbox.transport.redis.relayed` also apply.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import cached_property
from itertools import groupby
from operator import attrgetter
from typing import Any, Literal, cast

from outbox.errors import GroupLost, TransportError
from outbox.scheduler import Pace
from outbox.transport.naming import is_replay_stream, topic_of
from outbox.transport.protocol import PendingEntry
from outbox.transport.redis.owners import owner_call, set_owners
from outbox.transport.redis.relayed import RelayedTransport
from outbox.transport.redis.replies import raise_unless_recoverable
from outbox.transport.redis.scripts import Script
from outbox.transport.redis.servers import Call, Command, run_command
from outbox.transport.stream import claiming, lookup
from outbox.transport.stream.backlogs import Publisher, StreamBacklog, read_backlogs
from outbox.transport.stream.diagnostics import Side, StreamDiagnostics
from outbox.transport.stream.lost import LostEntries, list_key
from outbox.transport.stream.replies import decode_name, parse_deliveries, parse_stream_state
from outbox.transport.stream.times import PublicationTimes
from outbox.transport.types import Claim, Delivery, DeliveryState, Marker, ServerFacts, Settled, StreamState, or_raise

_INSPECT = Script.of("stream/marker", "stream/inspect")
_HISTORY = Script.of("stream/marker", "stream/history")
_FORGET = Script.of("stream/forget")
_DISCARD = Script.of("stream/marker", "stream/discard", flags="allow-oom")
_DROP = Script.of("stream/drop", flags="allow-oom")
_CLONE = Script.of("stream/clone", flags="allow-oom")
_HOLD = Script.of("stream/hold")
#: Idle time set on released deliveries, so that any worker can claim them immediately.
_LONG_IDLE_MS = 30 * 86_400_000

#: See history.lua.
History = Literal["empty", "complete", "unknown"]


class StreamTransport(RelayedTransport):
    """Streams on Redis 7.0 or newer, or Valkey, standalone or clustered.

    The socket timeout must exceed the longest blocking `read`.
    """

    _PUBLISH = Script.of("stream/marker", "redis/pieces", "stream/publish")
    _SCRIPT_KEYS = ("", ":relay", ":late")

    @cached_property
    def lost_entries(self) -> LostEntries:
        return LostEntries(self._servers, self._key)

    @cached_property
    def publication_times(self) -> PublicationTimes:
        return PublicationTimes(self._script)

    @cached_property
    def _read_pace(self) -> Pace:
        """Rests while the reads are empty."""
        return Pace()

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
        return parse_stream_state(*or_raise(reply))

    def history(self, stream: str) -> History:
        """Return whether the stream is known to have every event that its outbox retains and has published."""
        (reply,) = self._script(_HISTORY, [(stream, ())])
        return cast("History", or_raise(reply).decode())

    def first_entry_call(self, stream: str) -> Call:
        """Return a call whose reply is empty if the stream has no entries."""
        key = self._key(stream)
        return key, (b"XRANGE", key, "-", "+", b"COUNT", 1)

    def discard_unread(self, stream: str, marker: Marker) -> int:
        """Empty a stream that has this marker and no group, and return the number of entries."""
        (reply,) = self._script(_DISCARD, [(stream, (marker,))])
        return int(or_raise(reply))

    def look(self, streams: Sequence[str]) -> dict[str, StreamState | TransportError]:
        """Inspect several streams in one round trip, without trimming."""
        replies = self._script(_INSPECT, [(stream, ("",)) for stream in streams])
        return {
            stream: reply if isinstance(reply, TransportError) else parse_stream_state(*reply)
            for stream, reply in zip(streams, replies, strict=True)
        }

    def backlogs(self, groups: Mapping[str, Sequence[str]]) -> dict[str, StreamBacklog | TransportError]:
        """See `read_backlogs`."""
        return read_backlogs(self._script, groups)

    def publishers(self, streams: Sequence[str]) -> dict[str, Publisher | TransportError]:
        """Return each stream's owner and lane count, in one round trip."""
        commands = [(stream, (b"HMGET", f"{self._key(stream)}:relay", "outbox", "lanes")) for stream in streams]
        return {
            stream: reply if isinstance(reply, TransportError) else Publisher.parse(*reply)
            for stream, reply in zip(streams, self._pipeline(commands), strict=True)
        }

    def ids_after(self, stream: str, batch: int, limit: int) -> list[uuid.UUID]:
        return lookup.ids_after(self._servers, self._key(stream), stream, batch, limit)

    def forget_consumers(self, group: str, stream: str, idle_seconds: float, names: Sequence[str] = ()) -> list[str]:
        (reply,) = self._script(_FORGET, [(stream, (group, round(idle_seconds * 1000), *names))])
        return [decode_name(name) for name in or_raise(reply)]

    def drop_group(self, group: str, stream: str) -> bool:
        checkpoints = self.checkpoints.key(group, self.namespace.qualify(stream))
        (reply,) = self._pipeline([(stream, (b"EVAL", _DROP.text, 2, self._key(stream), checkpoints, group))])
        if isinstance(reply, TransportError) and reply.code != "WRONGTYPE":  # it is not a stream, so it has no group
            raise reply
        return bool(reply == 1)

    def clone_group(self, old: str, new: str, stream: str) -> bool:
        """Give group `new` the position and checkpoints of `old`. Return False if `old` was dropped from the stream."""
        checkpoints = [self.checkpoints.key(group, self.namespace.qualify(stream)) for group in (old, new)]
        return bool(self._command(stream, b"EVAL", _CLONE.text, 3, self._key(stream), *checkpoints, old, new))

    # --- consumer operations ---

    def open(self, group: str, streams: Sequence[str]) -> dict[str, TransportError]:
        replies = self._pipeline(
            [(stream, (b"XGROUP", b"CREATE", self._key(stream), group, "0", b"MKSTREAM")) for stream in streams]
        )
        return self._opened(streams, replies)

    def read(
        self, group: str, consumer: str, streams: Sequence[str], count: int, block_seconds: float
    ) -> list[Delivery]:
        """In a cluster, entries that arrive late are buffered for the next call, or released by `close`."""
        block = (b"BLOCK", max(1, round(block_seconds * 1000))) if block_seconds > 0 else ()

        def command(keys: Sequence[str]) -> Command:
            new_entries = [">"] * len(keys)
            return (b"XREADGROUP", b"GROUP", group, consumer, b"COUNT", count, *block, b"STREAMS", *keys, *new_entries)

        keys = [self._key(stream) for stream in streams]
        found = None
        # Screening costs a command per stream, and saves a round trip only if the read finds entries.
        if block and self._servers.reads_together and not self._read_pace.is_resting:
            found = self._read_and_screen(streams, command(keys))
        if found is None:
            found = self._read_deliveries(self._servers.read((group, consumer), keys, command, block_seconds))
        if found:
            self._read_pace.wake()
        return found

    def _read_and_screen(self, streams: Sequence[str], read: Command) -> list[Delivery] | None:
        """Look for lost events and owners in the round trip of a read. Return None if the streams need a read each.

        Redis runs the other commands when the read ends, so they find every list and owner that precedes the entries.
        """
        exists = (b"EXISTS", *(list_key(self._key(stream)) for stream in streams))
        owned = {stream: owner_call(self._key(stream)) for stream in streams if not is_replay_stream(stream)}
        entries, lists, *owners = self._servers.run([("", read), ("", exists), *owned.values()])
        if isinstance(entries, TransportError) and entries.code == "CROSSSLOT":
            return None
        found = self._read_deliveries([or_raise(entries)])
        for delivery in found:
            delivery.is_screened = lists == 0 and not is_replay_stream(delivery.stream)  # its lanes may be unread
        set_owners(found, dict(zip(owned, owners, strict=True)))
        return found

    def _read_deliveries(self, replies: Iterable[Any]) -> list[Delivery]:
        found = []
        for reply in replies:
            for key, entries in reply.items() if isinstance(reply, dict) else reply or ():  # RESP3, RESP2, nothing
                found += parse_deliveries(key.decode()[len(self._prefix) + 1 : -1], entries)
        return found

    def settle(self, stream: str, ended: Mapping[uuid.UUID, Settled]) -> None:
        """Do nothing: streams do not store job outcomes."""

    def reclaim_when_due(self) -> None:
        """Do nothing: each consumer recovers its abandoned entries with `claim`."""

    def ack(self, group: str, deliveries: Sequence[Delivery], settled: Sequence[Settled] | None = None) -> None:
        commands = [
            (stream, (b"XACK", self._key(stream), group, *(delivery.receipt for delivery in same_stream)))
            for stream, same_stream in groupby(sorted(deliveries, key=attrgetter("stream")), key=attrgetter("stream"))
        ]
        raise_unless_recoverable(self._pipeline(commands))

    def claim(
        self, group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: str | None = None
    ) -> Claim:
        key, idle_ms = self._key(stream), round(idle_seconds * 1000)
        start = f"({cursor}" if cursor else "-"
        pending = run_command(self._servers, *self.expired_call(group, stream, idle_seconds, start, count))
        if not pending:
            return Claim([], [], None)
        counts = {receipt.decode(): int(delivered) for receipt, _, _, delivered in pending}
        # XCLAIM rechecks the idle time, so only the first of two competing consumers gets an entry.
        receipts = list(counts)
        deliveries, tried = claiming.claim(
            lambda some: self._command(stream, b"XCLAIM", key, group, consumer, idle_ms, *some), stream, receipts
        )
        deliveries = [Delivery(d.stream, d.receipt, d.fields, counts[d.receipt] + 1) for d in deliveries]
        absent = set(receipts[:tried]) - {delivery.receipt for delivery in deliveries}
        missing = self._deleted(stream, sorted(absent))
        return Claim(
            deliveries, missing, receipts[tried - 1] if len(pending) == count or tried < len(pending) else None
        )

    def expired_call(self, group: str, stream: str, idle_seconds: float, start: str, count: int) -> Call:
        """Return the call with which `claim` lists the pending entries whose claims have expired."""
        key = self._key(stream)
        return key, (b"XPENDING", key, group, b"IDLE", round(idle_seconds * 1000), start, "+", count)

    def pending_entries(self, group: str, counts: Mapping[str, int]) -> dict[str, list[PendingEntry]]:
        replies = self._pipeline(
            [(stream, (b"XPENDING", self._key(stream), group, "-", "+", count)) for stream, count in counts.items()]
        )
        raise_unless_recoverable(replies)
        return {
            stream: [
                PendingEntry(receipt.decode(), decode_name(owner), int(delivered))
                for receipt, owner, _, delivered in (() if isinstance(reply, TransportError) else reply)
            ]
            for stream, reply in zip(counts, replies, strict=True)
        }

    def _deleted(self, stream: str, receipts: Sequence[str]) -> list[str]:
        """Return the receipts of deleted entries. The rest were just claimed by another worker."""
        deleted = []
        for start in range(0, len(receipts), claiming.STEP):  # the replies contain the payloads
            some = receipts[start : start + claiming.STEP]
            replies = self._pipeline([(stream, (b"XRANGE", self._key(stream), receipt, receipt)) for receipt in some])
            deleted += [receipt for receipt, reply in zip(some, replies, strict=True) if reply == []]
        return deleted

    def hand_back(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> None:
        self._update_pending(group, consumer, [(d, d.count - 1) for d in deliveries], _LONG_IDLE_MS)

    def recount(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        return self.inherit(group, consumer, consumer, deliveries)

    def left(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
        pending = self._command(stream, b"XPENDING", self._key(stream), group, "-", "+", count, consumer)
        counts = {receipt.decode(): int(delivered) for receipt, _, _, delivered in pending}
        # A range would also return the entries of other consumers, whose size has no bound.
        replies = self._pipeline([(stream, (b"XRANGE", self._key(stream), receipt, receipt)) for receipt in counts])
        raise_unless_recoverable(replies)
        entries = (entry for reply in replies if not isinstance(reply, TransportError) for entry in reply)
        found = parse_deliveries(stream, entries)
        return [replace(d, count=counts[d.receipt]) for d in found]

    def inherit(self, group: str, consumer: str, late: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        owned = self._update_pending(group, consumer, [(d, d.count) for d in deliveries], 0, late)
        return [d for d in deliveries if d.receipt in (owned[d.stream] or ())]

    def renew(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        owned = self._update_pending(group, consumer, [(d, "") for d in deliveries], 0)
        return [d for d in deliveries if (receipts := owned[d.stream]) is None or d.receipt in receipts]

    def _update_pending(
        self, group: str, consumer: str, counts: Sequence[tuple[Delivery, int | str]], idle_ms: int, owner: str = ""
    ) -> dict[str, set[str] | None]:
        """Update the deliveries that `owner` or `consumer` owns. Return receipts per stream, None if unusable."""
        calls: dict[str, list[Any]] = {}
        for delivery, count in counts:
            calls.setdefault(delivery.stream, [group, consumer, owner or consumer, idle_ms]).extend(
                (delivery.receipt, count)
            )
        replies = self._script(_HOLD, [(stream, tuple(arguments)) for stream, arguments in calls.items()])
        raise_unless_recoverable(replies)
        owned: dict[str, set[str] | None] = {}
        for stream, reply in zip(calls, replies, strict=True):
            failed = isinstance(reply, TransportError)
            unavailable = failed and not isinstance(reply, GroupLost)
            owned[stream] = None if unavailable else set() if failed else {receipt.decode() for receipt in reply}
        return owned

    # --- event tracing ---

    def find(
        self, stream: str, batches: Mapping[uuid.UUID, tuple[int, datetime]], limit_seconds: float = 2.0
    ) -> dict[uuid.UUID, str | None]:
        """Return each event's entry ID, or None if it has none. An event whose search timed out is omitted.

        Args:
            batches: The number and seal time of each event's batch. The search starts at that time, then repeats from
                the beginning in case of clock skew.

        Raises:
            StreamUnusable: The stream cannot be used.
        """
        return lookup.find_entries(self._script, stream, batches, limit_seconds)

    def standings(self, stream: str, receipts: Collection[str]) -> dict[str, list[DeliveryState]]:
        """Return every group's delivery state for each entry.

        Raises:
            StreamUnusable: The stream cannot be used.
        """
        return lookup.delivery_states(self._servers, self._key(stream), receipts)

    def unacknowledged(self, group: str, stream: str) -> tuple[int | None, set[uuid.UUID]]:
        """Return the batch of a group's next entry, if any, and the events up to its end that are not acknowledged.

        Raises:
            StreamUnusable: The stream cannot be used.
        """
        return lookup.unacknowledged(self._servers, self._key(stream), stream, group)

    # --- diagnostics; these raise TransportUnavailable if the server is unavailable ---

    @property
    def _diagnostics(self) -> StreamDiagnostics:
        return StreamDiagnostics(self._servers, self._key)

    def nodes(self) -> list[str]:
        """Return the names of the primaries, for `facts`. A standalone server has an empty name."""
        return list(self._servers.nodes())

    def facts(self, node: str = "") -> ServerFacts:
        """Return a server's diagnostics, omitting those that it denies."""
        return self._diagnostics.facts(node)

    def refused(self, stream: str, side: Side) -> list[str]:
        """Return the commands of `side` that the current user may not run on the stream or its marker."""
        return self._diagnostics.refused(stream, side)

    def refused_features(self, stream: str, waits: Sequence[str] = ()) -> dict[str, str]:
        """Return the server's error for each script or feature that it refuses."""
        return self._diagnostics.refused_features(stream, waits)

    def closed(self, streams: Sequence[str], side: Side) -> list[str]:
        """Return the streams whose entries or markers the current user may not read or write."""
        return self._diagnostics.inaccessible(streams, side)

    def scan_topics(self) -> set[str] | None:
        """Return the published topics and queues that a bounded key scan finds.

        Returns None if it finds none but is incomplete, because SCAN is denied or the server has too many keys.
        """
        streams, complete = self._diagnostics.scan_streams(self._prefix)
        topics = {topic_of(stream) for stream, owner in self.owners(sorted(streams)).items() if isinstance(owner, str)}
        return topics if topics or complete else None

    def has_group(self, group: str, stream: str) -> bool:
        """Return whether the stream exists and has the group."""
        try:
            self._command(stream, b"XPENDING", self._key(stream), group)
        except GroupLost:
            return False
        return True
