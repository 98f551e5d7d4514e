"""Find the version from which a consumer's group still awaits a topic's events: `SnapshotPage.pending_from`.

The group's position is read from Redis, because the stored one lags, and never goes back. Positions are whole batches,
so every event of the topic counts as pending from the first batch that any lane has not acknowledged in full.
"""

from __future__ import annotations

from typing import Final

from outbox.errors import TransportError
from outbox.relay.context import RelayContext
from outbox.relay.epochs import EpochTracker
from outbox.store import Batch, Connection
from outbox.store.snapshots import Snapshots
from outbox.store.windows import INITIAL_WINDOW, Window
from outbox.transport import StreamState, streams_of

#: The most events, of any topic, that one request may scan. Publishing waits meanwhile, for less than a time slice.
_SCANNED_EVENTS: Final = 250_000


class _Unproven(Exception):
    """The group's position is unknown, or it may await an event that the outbox no longer has."""


class PendingEvents:
    """Compares a group's position with the outbox."""

    def __init__(self, context: RelayContext, epochs: EpochTracker) -> None:
        self._context = context
        self._epochs = epochs
        self._store = context.store

    def lowest_version(self, connection: Connection, consumer: str, topic: str) -> int:
        """Return `SnapshotPage.pending_from` for any snapshot that is already stored."""
        streams = streams_of(topic, self._context.settings.lanes.get(topic, 1))
        newest = self._store.batches.newest(connection)  # read first, because another relay may seal meanwhile
        try:
            first = self._first_of_topic(connection, consumer, streams)
        except _Unproven:
            return 0
        unsealed = newest.rest if newest else INITIAL_WINDOW
        start = unsealed
        expected = 0
        if first and newest and first.seq <= newest.seq:
            start = Window(first.prev, first.snap, first.after, open=True)
            for stream in streams:
                expected += self._store.batches.events_between(connection, stream, first.seq - 1, newest.seq)
        tail = self._store.windows.tail(connection, topic, start, unsealed, _SCANNED_EVENTS)
        if tail is None or tail.sealed != expected:
            return 0
        fresh = Snapshots(self._store.schema).next_version(connection)
        if tail.lowest_version is None:
            return fresh
        return min(tail.lowest_version, fresh)  # an event that the application records can have any version

    def _first_of_topic(self, connection: Connection, consumer: str, streams: list[str]) -> Batch | None:
        """Return the first batch that the group has not acknowledged in every lane, if there is one."""
        batches = []
        for stream, state in self._context.transport.look(streams).items():
            if isinstance(state, TransportError) or state.missing:
                raise _Unproven
            if batch := self._first_of_stream(connection, consumer, stream, state):
                batches.append(batch)
        return min(batches, key=lambda batch: batch.seq, default=None)

    def _first_of_stream(self, connection: Connection, consumer: str, stream: str, state: StreamState) -> Batch | None:
        group = next((group for group in state.groups if group.name == consumer), None)
        if group is None or group.acked is None:
            raise _Unproven
        has_entries = bool(group.pending or group.undelivered)
        if state.marker is None or not self._epochs.is_known(connection, stream, state.marker):
            # One of the servers has lost data, or the topic never had an event. Only batches bring a new marker.
            if has_entries or self._following(connection, stream, 0):
                raise _Unproven
            return None
        first = self._following(connection, stream, group.acked)
        if has_entries:
            if first is None or self._epochs.marker(first).label != group.basis:  # it has expired, or was lost
                raise _Unproven
            if first.epoch != self._epochs.current:  # entries that a restore has lost may follow it
                raise _Unproven
        return first

    def _following(self, connection: Connection, stream: str, seq: int) -> Batch | None:
        found = self._store.batches.of_stream(connection, stream, seq, 1)
        return found[0].batch if found else None
