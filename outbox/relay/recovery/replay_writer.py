"""Append events outside the relay's sequence of batches, for replays and backfills.

The marker of a consumer's replay stream counts the steps of all its writers. Its token is ``COUNT-WRITER``: the first
part changes when the count restarts, and the second keeps concurrent writers from confusing their markers.
"""

from __future__ import annotations

import secrets

from outbox.envelope import wire
from outbox.settings import RelaySettings
from outbox.store import Row
from outbox.transport import Marker, Part, Transport, topic_of
from outbox.transport.types import or_raise


class ReplayWriter:
    """One writer, whose appends are a compare-and-set on the stream's marker."""

    def __init__(self, transport: Transport, settings: RelaySettings) -> None:
        self._transport = transport
        self._settings = settings
        self.name = secrets.token_hex(8)

    def next_marker(self, marker: Marker | None) -> Marker:
        """Return the marker of a replay stream's next step. None begins a new count."""
        if marker is None:
            return Marker(0, 1, f"{secrets.token_hex(8)}-{self.name}")
        return Marker(0, marker.seq + 1, f"{count_id(marker)}-{self.name}")

    def append(self, stream: str, expected: Marker | None, marker: Marker, rows: list[Row]) -> bool:
        """Append rows and set the marker. Return False if the stream has an unexpected marker."""
        runs = wire(rows, marker.label if marker.seq else None)
        lanes = self._settings.lanes.get(topic_of(stream), 1)
        part = Part(stream, expected, marker, runs, lanes, self._settings.retention_seconds, append=marker == expected)
        (reply,) = self._transport.publish([part])
        return or_raise(reply) == marker


def count_id(marker: Marker) -> str:
    """Return the identity of the count in a replay stream's marker."""
    return marker.token.partition("-")[0]
