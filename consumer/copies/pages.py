"""Fetch the pages of a snapshot from the relay, without blocking."""

from __future__ import annotations

import uuid
from dataclasses import dataclass
from typing import Final

from consumer.copies.rows import Change
from outbox import clock
from outbox.scheduler import Timer
from outbox.transport.redis.snapshots import SnapshotChannel, SnapshotPage, SnapshotReply, SnapshotRequest

#: Interval for repeating a request that has no reply.
_RESEND_SECONDS: Final = 2.0


@dataclass(frozen=True, slots=True)
class Page:
    """A decoded `SnapshotPage`. An entry's version is 0 if the outbox has no event for its key."""

    floor: int
    position: int
    total: int
    entries: list[Change]

    @classmethod
    def of(cls, page: SnapshotPage) -> Page:
        parts = page.data.decode().split("\0")[:-1]
        keys = parts[::3]
        versions = [int(version or 0) for version in parts[1::3]]
        payloads = parts[2::3]
        entries = list(map(Change, keys, versions, payloads))
        return cls(page.floor, page.position, page.total, entries)

    @property
    def end(self) -> int:
        return self.position + len(self.entries)


class PageRequests:
    """One copy's requests to one outbox, of which one at a time is open. Every method may raise `TransportError`."""

    def __init__(self, channel: SnapshotChannel, consumer: str, source: str) -> None:
        self._channel = channel
        self._consumer = consumer
        self._source = source
        self._open: SnapshotRequest | None = None
        self._opened_at = 0.0
        self._resend = Timer()

    @property
    def silent_seconds(self) -> float:
        """The time for which the open request has had no reply."""
        return clock.monotonic() - self._opened_at if self._open else 0.0

    def send(self, floor: int, position: int) -> None:
        """Open a request, unless it is open already. Repeat it if that is due."""
        if self._open is None or (self._open.floor, self._open.position) != (floor, position):
            self._open = SnapshotRequest(uuid.uuid4(), floor, position)
            self._opened_at = clock.monotonic()
            self._resend.trigger()
        if self._resend.is_due():
            self._channel.send(self._consumer, self._source, self._open)
            self._resend.reset(_RESEND_SECONDS)

    def poll(self, floor: int, position: int) -> SnapshotReply | None:
        """Return the reply to this request if it has arrived, and otherwise `send` the request."""
        request = self._open
        if request and (request.floor, request.position) == (floor, position):
            reply = self._channel.take_reply(self._consumer, self._source, request)
            if reply:
                self._open = None
                return reply
        self.send(floor, position)
        return None
