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

    def read(self, calls: Sequence[Call], others: Sequence[Call] = ()) -> list[Any]:
        """Return the replies of `calls`, and then of `others`. See `Servers.run`.

        Each of `calls` must address only its routing key, and have no effect if that key is absent.
        """
        if len(calls) > 1 and self._servers.reads_together and self._next_attempt.is_due():
            count, *replies = self._servers.run([("", (b"EXISTS", *(key for key, _ in calls))), *others])
            if count == 0:
                return [[] for _ in calls] + replies
            self._next_attempt.reset(_RETRY_SECONDS)
        if not (calls or others):
            return []
        return self._servers.run([*calls, *others])

    def expect_absence(self) -> None:
        """Make the next read begin with EXISTS. Call after deleting what an earlier one found."""
        self._next_attempt.trigger()
