"""Pause streams while Redis is short of memory or consumers are too far behind.

Pauses are stored in PostgreSQL for operators and for other relays, which adopt them. A pause change takes effect
immediately and, until it is persisted, is written before any other work.
"""

from __future__ import annotations

from collections.abc import Iterable

from outbox.loggers import Logger
from outbox.relay.context import EVENT_OVERHEAD_BYTES, RelayContext
from outbox.relay.memory_limits import MemoryLimits
from outbox.relay.streams import Stream, Streams
from outbox.scheduler import Timer
from outbox.store import Connection
from outbox.telemetry import StreamPaused
from outbox.transport import Part
from outbox.transport.redis.usage import NodeMemory

_log = Logger("outbox.streams")

#: A consumer that drains a backlog soon frees memory again. For this long after a resumption, check more often.
_DRAINING_SECONDS = 3.0
_DRAINING_CHECK_SECONDS = 0.1

_PAUSE_REASONS = {
    "memory": "Redis has too little memory left for it below OUTBOX_MAX_MEMORY_SHARE",
    "length": "it has more than OUTBOX_MAX_STREAM_LENGTH unacknowledged entries",
}


class Backpressure:
    """Pauses and resumes streams."""

    def __init__(self, context: RelayContext, streams: Streams) -> None:
        self._context = context
        self._streams = streams
        self._memory = MemoryLimits(context, streams)
        self._draining = Timer()
        self._bytes = 0  # payload published since `check_published` last checked memory
        self._events = 0  # events published since then
        self._logged: dict[str, str] = {}  # the logged pause reason of each stream that has not caught up since
        self._unwritten: dict[str, str | None] = {}  # pause changes not yet persisted

    def load_pauses(self, connection: Connection) -> None:
        """Adopt the pauses stored by any relay. Call `write_pauses` first to preserve local changes."""
        written = self._context.store.pauses.all(connection)
        for name, stream in self._streams.items():
            reason = written[name].reason if name in written else None
            self._set_pause(name, stream, reason)

    def write_pauses(self, connection: Connection) -> None:
        """Persist pending pause changes, if any."""
        if self._unwritten:
            self._context.store.pauses.save(connection, self._unwritten)
            self._unwritten = {}

    def check_memory(self, nodes: dict[str, NodeMemory] | None = None) -> None:
        """Pause or resume streams according to Redis memory use, which is read unless `nodes` has it."""
        must_pause = self._memory.check(nodes)
        for name, stream in self._streams.items():
            if name in must_pause:
                self._pause(name, stream, "memory")
            elif stream.paused == "memory":
                self._pause(name, stream, None)
                self._draining.reset(_DRAINING_SECONDS)
        if not self._draining.is_due():
            self._context.marker_check.trigger(_DRAINING_CHECK_SECONDS)

    def count(self, part: Part) -> None:
        """Count published events. Does not query the database."""
        self._streams[part.stream].length += part.events
        self._events += part.events
        self._bytes += sum(len(data) for run in part.runs for data in run.columns[0])

    def check_published(self, connection: Connection, names: Iterable[str]) -> None:
        """Check the length of streams that have grown, and memory use once a full batch has been published."""
        context = self._context
        added_bytes = self._bytes + self._events * EVENT_OVERHEAD_BYTES
        if self._bytes > context.settings.batch_bytes or added_bytes > context.batch_budget_bytes:
            # Only this check resets the counts: the periodic one skips unchecked streams after each reload.
            self._bytes = 0
            self._events = 0
            self.check_memory()
        for name in names:
            if not self._streams[name].paused:
                self.check_length(connection, name)

    def log_resumed(self) -> None:
        """Log the streams that have caught up after a pause. Until then, a stream may pause and resume many times."""
        for name in list(self._logged):
            if name not in self._streams:
                del self._logged[name]
            elif self._streams[name].current:
                del self._logged[name]
                _log.info("stream %s has resumed", name, extra={"action": "stream_resumed", "stream": name})

    def check_length(self, connection: Connection, name: str) -> None:
        """Pause a stream with too many unacknowledged entries, and resume it at 90% of the limit."""
        stream = self._streams[name]
        if stream.paused == "memory":
            return
        limit = self._context.settings.max_stream_length
        if stream.paused:
            limit -= limit // 10
        is_too_long = stream.length > limit
        if is_too_long and stream.acked and stream.marker:  # exclude entries that are acknowledged but not yet trimmed
            unacknowledged = self._context.store.batches.events_between(
                connection, name, stream.needed, stream.marker.seq
            )
            is_too_long = unacknowledged > limit
        self._pause(name, stream, "length" if is_too_long else None)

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
        if reason and reason != self._logged.get(name):
            self._logged[name] = reason
            _log.warning(
                "stream %s is paused because %s; new events remain in the outbox until it resumes",
                name,
                _PAUSE_REASONS[reason],
                extra={"action": "stream_paused", "stream": name, "reason": reason},
            )
        self._context.observe(StreamPaused(name, reason))
