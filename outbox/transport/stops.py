"""Which workers were asked to stop while they held leases. See `consumer.worker.stops` for the rule.

``{@consumers}:presence:CONSUMER:stops`` is a hash from a worker's token to the Redis time in seconds. A token is never
reused, so a field stays true however often it is read. Adding a field deletes the old ones, because the ACL users of
`outbox acl` cannot set an expiry.
"""

from __future__ import annotations

import uuid
from typing import Final

from outbox.transport.presence import PRESENCE_PREFIX
from outbox.transport.redis.servers import Servers, run_command

#: A field must outlast the time for which a consumer has no worker.
_KEEP_SECONDS: Final = 7 * 86_400

_ADD: Final = """#!lua flags=allow-oom
local now = redis.call('TIME')[1]
if redis.call('HSET', KEYS[1], ARGV[1], now) == 0 then return end
local flat = redis.call('HGETALL', KEYS[1])
for i = 1, #flat, 2 do
  if now - (tonumber(flat[i + 1]) or 0) > tonumber(ARGV[2]) then redis.call('HDEL', KEYS[1], flat[i]) end
end"""


class StopRecords:
    """Every method is idempotent, and raises `TransportError` if Redis fails or denies access."""

    def __init__(self, servers: Servers, prefix: str) -> None:
        self._servers = servers
        self._prefix = prefix

    def add(self, consumer: str, token: uuid.UUID) -> None:
        """Record that a worker was asked to stop. Works when Redis is out of memory."""
        key = self._key(consumer)
        run_command(self._servers, key, (b"EVAL", _ADD, 1, key, str(token), _KEEP_SECONDS))

    def has(self, consumer: str, token: uuid.UUID) -> bool:
        """Return whether a worker was asked to stop."""
        key = self._key(consumer)
        [recorded_at] = run_command(self._servers, key, (b"HMGET", key, str(token)))
        return recorded_at is not None

    def _key(self, consumer: str) -> str:
        return f"{self._prefix}{PRESENCE_PREFIX}{consumer}:stops"
