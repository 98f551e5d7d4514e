"""Queue discovery for reclaiming and status reports."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from outbox import clock
from outbox.envelope import is_queue
from outbox.transport.queue.codec import decode_text
from outbox.transport.redis.servers import Servers, run_command

#: Interval at which producers register a queue again.
_REGISTER_SECONDS = 10.0


class QueueRegistry:
    """The Redis set that lists an installation's queues."""

    def __init__(self, servers: Servers, prefix: str) -> None:
        self._servers = servers
        self._key = f"{prefix}queues"
        self._due: dict[str, float] = {}

    def register(self, streams: Sequence[str]) -> None:
        """Register the queues. A rejected write is ignored, because registration is repeated periodically."""
        if streams:
            self._servers.run([(self._key, (b"SADD", self._key, *streams))])
            self._due |= dict.fromkeys(streams, clock.monotonic() + _REGISTER_SECONDS)

    def register_if_due(self, streams: Iterable[str]) -> None:
        """Register the queues that this instance has not registered recently."""
        self.register([stream for stream in streams if clock.monotonic() >= self._due.get(stream, 0.0)])

    def streams(self) -> list[str]:
        """Return the stream names of all registered queues, sorted."""
        names = run_command(self._servers, self._key, (b"SMEMBERS", self._key))
        return sorted(filter(is_queue, map(decode_text, names)))  # other applications may use the same key
