"""Append events outside the relay's sequence of batches, for replays and backfills.

The marker of a consumer's replay stream counts the steps of all its writers. Its token is ``COUNT-WRITER``: the first
part changes when the count restarts, and the second keeps concurrent writers from confusing their markers.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from outbox import clock
from outbox.envelope import wire
from outbox.settings import RelaySettings
from outbox.store import Row
from outbox.transport import Marker, Part, Transport, topic_of
from outbox.transport.types import or_raise


class DatedRows(NamedTuple):
    """Consecutive rows that were first due for publication at one time, by `outbox.clock.monotonic`."""

    rows: list[Row]
    published_at: float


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
        (reply,) = self._transport.publish([self._part(stream, expected, marker, rows)])
        return or_raise(reply) == marker

    def append_dated(self, stream: str, marker: Marker, groups: Sequence[DatedRows]) -> int:
        """Append each group as one step, with its publication time and without changing the marker.

        Returns:
            The number of groups that were appended before the marker changed.
        """
        now = clock.monotonic()
        parts = []
        for rows, published_at in groups:
            delay_ms = max(0, int((now - published_at) * 1000))
            parts.append(replace(self._part(stream, marker, marker, rows), delay_ms=delay_ms))
        for appended, reply in enumerate(self._transport.publish(parts)):
            if or_raise(reply) != marker:
                return appended
        return len(parts)

    def _part(self, stream: str, expected: Marker | None, marker: Marker, rows: list[Row]) -> Part:
        runs = wire(rows, marker.label if marker.seq else None)
        lanes = self._settings.lanes.get(topic_of(stream), 1)
        return Part(stream, expected, marker, runs, lanes, self._settings.retention_seconds, append=marker == expected)


def count_id(marker: Marker) -> str:
    """Return the identity of the count in a replay stream's marker."""
    return marker.token.partition("-")[0]
