"""Record consumer group progress and trim acknowledged stream entries."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from dataclasses import replace

from outbox.relay.context import RelayContext
from outbox.relay.streams import Stream, Streams, is_other_outbox
from outbox.store import Connection, Group
from outbox.telemetry import Trimmed
from outbox.transport import GroupState, Marker, StreamState, batch_number, is_queue

_REFRESH_SECONDS = 60.0
#: Groups with longer names are considered external and are not stored.
_MAX_GROUP_NAME = 200
#: Escaped non-text bytes. Stored in this form, the name would not match and the group would appear missing.
_ESCAPED_BYTE = re.compile(r"\\x[0-9a-f]{2}")


class Trimmer:
    """Trims streams and tracks whether trimming is effective."""

    def __init__(self, context: RelayContext, streams: Streams) -> None:
        self._context = context
        self._streams = streams
        self._trimmed: dict[str, bool] = {}  # whether trimming was effective at the last inspection

    def write_retention_metadata(self, connection: Connection, outbox: str, also: Iterable[str]) -> list[str]:
        """Store in each stream's metadata the recording time of the oldest event that could be redelivered.

        Ledgers must be retained back to that time, because a recreated group can receive any event in the outbox, and
        any that remained in the stream after the outbox dropped it. Streams without retained batches are included. The
        time does not advance while a stream is not being trimmed, as when a group is missing.

        Args:
            outbox: This outbox's identity. Streams owned by another outbox are skipped.
            also: Further streams, which may have neither batches nor groups.

        Returns:
            The stream names.
        """
        owners = self._context.transport.owners(sorted({*self._streams, *self._streams.declared, *also}))
        streams = [name for name, owner in owners.items() if not is_other_outbox(owner, outbox)]
        keep = self._context.settings.retention_seconds
        stream_keep = math.ceil(self._context.settings.stream_keep_seconds)
        oldest = self._context.store.retention.oldest_event_time(connection) - stream_keep
        trimmed = [name for name in streams if self._trimmed.get(name)]
        untrimmed = [name for name in streams if not self._trimmed.get(name)]
        self._context.transport.leave(trimmed, keep, oldest, stream_keep)
        self._context.transport.leave(untrimmed, keep, None, stream_keep)
        return streams

    def trim_idle(self, name: str) -> None:
        """Trim a stream without retained batches, whose entries were replayed or outlived the outbox rows.

        Uses the groups cached by `Streams.load_groups`, because there may be thousands of such streams.

        Raises:
            TransportError: The stream cannot be inspected.
        """
        declared = list(self._streams.declared.get(name, {}))
        state = self._trim(name, declared, self._context.settings.stream_keep_seconds)
        if _lagging(state):  # a group still needs entries that the outbox has dropped
            self._trimmed[name] = False

    def _trim(self, name: str, declared: list[str], keep_seconds: float, needed: int | None = None) -> StreamState:
        self._trimmed[name] = False  # stays False if the inspection fails
        state = self._context.transport.inspect(name, groups=declared, keep_seconds=keep_seconds, needed=needed)
        present = {group.name for group in state.groups if _is_declared(group)}
        self._trimmed[name] = not state.length or (bool(present) and present.issuperset(declared))
        if state.trimmed:
            self._context.observe(Trimmed(name, state.trimmed))
        return state

    def inspect(self, connection: Connection, name: str, epoch: int, through: int | None) -> int:
        """Store the progress of a stream's groups and trim the entries that all have acknowledged.

        Progress is ignored for batches of another epoch or outbox, which may reuse numbers. It is also ignored when
        entries are missing, because a group may have skipped them.

        Args:
            through: A queue's progress according to `DelayedJobs.run`, which replaces that reported by Redis.

        Returns:
            The number of externally deleted entries that a group may have missed.

        Raises:
            TransportError: The stream cannot be inspected.
        """
        stream = self._streams[name]
        # Under backpressure, trim acknowledged entries regardless of age: IDs in the future would never expire.
        keep = 0 if stream.paused else self._context.settings.stream_keep_seconds
        state = self._trim(name, list(stream.acked), keep)
        if state.missing:  # recount only entries still needed; a stream's batch numbers have gaps
            following = self._context.store.batches.of_stream(connection, name, stream.needed, 1)
            if following:
                needed = following[0].batch.seq - 1
            else:
                needed = stream.seq
            state = self._trim(name, list(stream.acked), keep, needed)
        if through is not None:
            state = replace(state, groups=[replace(group, acked=through) for group in state.groups])
        stream.length = state.length
        stream.inspected = True
        stream.awaits_consumer = is_queue(name) and not state.groups and state.length > 0
        known: set[str] = set()
        if state.marker and state.marker.epoch == epoch and not state.missing:
            known = self._known_labels(connection, stream, {group.basis for group in state.groups})
        seen = []
        for group in filter(_is_declared, state.groups):
            acked = 0
            if group.basis in known:
                acked = min(group.acked or 0, stream.seq)
            seen.append(Group(name, group.name, acked))
        if stream.refresh.is_due() or any(group.acked > stream.acked.get(group.name, -1) for group in seen):
            self._context.store.groups.save(connection, seen)
            stream.refresh.reset(self._context.pace.delay(_REFRESH_SECONDS))  # due with an inspection
        if lagging := _lagging(state):  # harmless while the outbox retains every entry that they need
            oldest = self._context.store.batches.oldest_seq(connection) or 0
            self._trimmed[name] &= all(group.basis in known and _is_covered(group, stream, oldest) for group in lagging)
        return state.missing

    def _known_labels(self, connection: Connection, stream: Stream, labels: set[str]) -> set[str]:
        """Return the batch labels of this outbox. A restored copy or an external client may reuse the numbers."""
        newest = Marker(0, stream.seq, stream.token).label
        others = {label for label in labels if label != newest and batch_number(label) is not None}
        return self._context.store.batches.known_labels(connection, others) | {newest}


def _is_declared(group: GroupState) -> bool:
    """Return whether to store a group's progress. Groups with unsupported names are considered external."""
    return group.name.isprintable() and len(group.name) <= _MAX_GROUP_NAME and not _ESCAPED_BYTE.search(group.name)


def _is_covered(group: GroupState, stream: Stream, oldest: int) -> bool:
    """Return whether the outbox retains the events that a group needs, given the oldest retained batch.

    That batch can outlive its rows, unless the group's stored progress retains them.
    """
    acked = group.acked or 0
    retains_rows = _is_declared(group) and stream.acked.get(group.name, 0) <= acked
    if retains_rows:
        return acked + 1 >= oldest
    return acked >= oldest


def _lagging(state: StreamState) -> list[GroupState]:
    """Return the groups that have unacknowledged entries. Delayed jobs have not run, so they need no ledger row."""
    return [
        group for group in state.groups if group.pending or group.undelivered > group.delayed or group.acked is None
    ]
