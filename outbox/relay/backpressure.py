"""Pause streams while Redis is short of memory or consumers are too far behind.

Pauses are stored in PostgreSQL for operators and for other relays, which adopt them. A pause change takes effect
immediately and, until it is persisted, is written before any other work.
"""

from __future__ import annotations

import logging

from outbox.relay.context import RelayContext
from outbox.relay.streams import Stream, Streams
from outbox.store import Connection
from outbox.telemetry import StreamPaused
from outbox.transport import Part

_log = logging.getLogger("outbox.streams")

#: Hysteresis: publishing resumes when the memory fraction is this far below the limit.
_RESUME_BELOW = 0.05

_PAUSE_REASONS = {
    "memory": "Redis uses more than OUTBOX_MAX_MEMORY_SHARE of its memory",
    "length": "it has more than OUTBOX_MAX_STREAM_LENGTH unacknowledged entries",
}


class Backpressure:
    """Pauses and resumes streams."""

    def __init__(self, context: RelayContext, streams: Streams) -> None:
        self._context = context
        self._streams = streams
        self._memory_full = False
        self._bytes = 0  # published since the last memory check
        self._unwritten: dict[str, str | None] = {}  # pause changes not yet persisted

    def load_pauses(self, connection: Connection) -> None:
        """Adopt the pauses stored by any relay. Call `write_pauses` first to preserve local changes."""
        written = self._context.store.pauses.all(connection)
        for name, stream in self._streams.items():
            self._set_pause(name, stream, written[name].reason if name in written else None)
        self._memory_full = any(stream.paused == "memory" for stream in self._streams.values())

    def write_pauses(self, connection: Connection) -> None:
        """Persist pending pause changes, if any."""
        if self._unwritten:
            self._context.store.pauses.save(connection, self._unwritten)
            self._unwritten = {}

    def check_memory(self) -> None:
        """Pause or resume all streams according to Redis memory use. Job results are dropped before a pause."""
        self._bytes = 0
        share = self._context.transport.memory_share()
        limit = self._context.settings.max_memory_share - (_RESUME_BELOW if self._memory_full else 0)
        if share is not None and share > limit:
            self._context.drop_results()
            share = self._context.transport.memory_share()
        self._memory_full = share is not None and share > limit
        for name, stream in self._streams.items():
            if self._memory_full:
                self._pause(name, stream, "memory")
            elif stream.paused == "memory":
                self._pause(name, stream, None)

    def count(self, part: Part) -> None:
        """Count published events, and check memory use after every `batch_bytes` of payload."""
        self._streams[part.stream].length += part.events
        self._bytes += sum(len(data) for run in part.runs for data in run.columns[0])
        if self._bytes > self._context.settings.batch_bytes:
            self.check_memory()

    def check_length(self, connection: Connection, name: str) -> None:
        """Pause a stream with too many unacknowledged entries, and resume it at 90% of the limit."""
        stream = self._streams[name]
        if stream.paused == "memory":
            return
        limit = self._context.settings.max_stream_length
        if stream.paused:
            limit -= limit // 10
        long = stream.length > limit
        if long and stream.acked and stream.marker:  # exclude entries that are acknowledged but not yet trimmed
            long = (
                self._context.store.batches.events_between(connection, name, stream.needed, stream.marker.seq) > limit
            )
        self._pause(name, stream, "length" if long else None)

    def _pause(self, name: str, stream: Stream, reason: str | None) -> None:
        if reason != stream.paused:
            self._unwritten[name] = reason
            self._set_pause(name, stream, reason)

    def _set_pause(self, name: str, stream: Stream, reason: str | None) -> None:
        if reason == stream.paused:
            return
        stream.paused = reason
        if reason:
            stream.current = False
            _log.warning(
                "stream %s is paused because %s; new events remain in the outbox until it resumes",
                name,
                _PAUSE_REASONS[reason],
                extra={"action": "stream_paused", "stream": name, "reason": reason},
            )
        else:
            _log.info("stream %s has resumed", name, extra={"action": "stream_resumed", "stream": name})
        self._context.observe(StreamPaused(name, reason))
