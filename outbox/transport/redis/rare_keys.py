"""Poll keys that seldom exist with one command for all streams, because hosted servers bill for each command."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from outbox.scheduler import Timer
from outbox.transport.redis.servers import Call, Servers

#: After EXISTS finds a key or fails, it is skipped for this long, because it would only add a round trip.
_RETRY_SECONDS = 60.0


class RareKeys:
    """Reads hashes or streams, unless EXISTS proves that every reply would be empty. No reply is cached."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._next_attempt = Timer()

    def read(self, calls: Sequence[Call]) -> list[Any]:
        """Return the replies of calls that each read their routing key. See `Servers.run`."""
        if not calls or self._are_absent([key for key, _ in calls]):
            return [[] for _ in calls]
        return self._servers.run(calls)

    def _are_absent(self, keys: Sequence[str]) -> bool:
        if len(keys) == 1 or not (self._servers.reads_together and self._next_attempt.is_due()):
            return False
        (count,) = self._servers.run([("", (b"EXISTS", *keys))])
        if count == 0:
            return True
        self._next_attempt.reset(_RETRY_SECONDS)
        return False
