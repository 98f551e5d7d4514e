"""Which workers of a consumer are connected to Redis. See `consumer.worker.crashes.peers` for the rule that uses it.

* ``{@consumers}:presence:CONSUMER`` is a hash from each worker's token to its `Announcement` in JSON. A message on the
  channel of the same name makes the workers read it again. A worker deletes its field when it stops, and the others
  delete those of dead workers.
* ``{@consumers}:presence:CONSUMER:TOKEN`` is a channel to which only that worker subscribes. The operating system
  closes the connection when the process ends, but not while it is busy or frozen.

Subscribers are counted per server, so in a cluster everything goes to the node that stores the hash.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from outbox.errors import StreamUnusable
from outbox.transport.redis.replies import parse_info
from outbox.transport.redis.servers import Command, Listener, Servers, run_command
from outbox.transport.reports import REPORTS_KEY
from outbox.transport.types import or_raise

#: The start of every key and channel, after the key prefix.
PRESENCE_PREFIX: Final = f"{REPORTS_KEY}:presence:"
_ANNOUNCE: Final = "#!lua flags=allow-oom\nreturn redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])"


@dataclass(frozen=True, slots=True)
class Announcement:
    """A worker's statement that it stays subscribed to its channel for as long as it lives.

    Attributes:
        token: Identifies the worker, its channel and its leases.
        name: Its name in the consumer group, which a later worker may reuse.
        server: The run ID of the server to which it subscribed. The statement says nothing about any other.
        supervisor: Identifies the supervisor that would replace it. Empty if it has none.
        direct_types: The types whose handlers have no transaction.
    """

    token: uuid.UUID
    name: str
    server: str = ""
    supervisor: str = ""
    direct_types: frozenset[str] = frozenset()


class Presence:
    """One worker's subscription and its view of the others. Methods raise `TransportError` if Redis fails or refuses.

    Only one thread may use `subscribe`, `wait` and `close`.
    """

    def __init__(self, servers: Servers, prefix: str, consumer: str, token: uuid.UUID) -> None:
        self._servers = servers
        self._key = f"{prefix}{PRESENCE_PREFIX}{consumer}"
        self._token = token
        self._listener = Listener(servers, self._key)

    def subscribe(self) -> str | None:
        """Subscribe on a new connection. Return the server's run ID, or None if it does not count this one."""
        self._listener.close()
        run_command(self._servers, self._key, (b"EXISTS", self._key))  # follows a redirection in a cluster
        self._listener.subscribe([self._key, self._channel(self._token)])
        # Both commands use one connection, so the subscriber proves that the run ID is that of its server.
        info, (_, subscribers) = self._run((b"INFO", b"server"), self._count([self._token]))
        run_id = parse_info(info).get("run_id")
        if not run_id:
            raise StreamUnusable("Redis: INFO reports no run_id", "ERR")
        return run_id if subscribers else None

    def wait(self, seconds: float) -> bool:
        """Return whether a notification arrives within `seconds`."""
        return self._listener.wait(seconds)

    def announce(self, announcement: Announcement) -> None:
        """Store this worker's announcement, and notify the workers. Works when Redis is out of memory."""
        value = msgspec.json.encode(announcement)
        self._run((b"EVAL", _ANNOUNCE, 1, self._key, str(self._token), value))
        self.notify()

    def remove(self, tokens: Collection[uuid.UUID]) -> None:
        """Delete announcements, and notify the workers."""
        self._run((b"HDEL", self._key, *map(str, tokens)))
        self.notify()

    def notify(self) -> None:
        """End every worker's `wait`."""
        self._run((b"PUBLISH", self._key, b""))

    def read(self) -> list[Announcement]:
        """Return the announcements."""
        [values] = self._run((b"HVALS", self._key))
        announcements = []
        for value in values:
            with suppress(msgspec.DecodeError):  # written externally
                announcements.append(msgspec.json.decode(value, type=Announcement))
        return announcements

    def absent(self, tokens: Collection[uuid.UUID]) -> set[uuid.UUID]:
        """Return the tokens whose channels have no subscriber."""
        [reply] = self._run(self._count(tokens))
        return {token for token, subscribers in zip(tokens, reply[1::2], strict=True) if not subscribers}

    def count_subscribers(self) -> int:
        """Return the number of the consumer's workers that are subscribed, whether or not they are announced."""
        run_command(self._servers, self._key, (b"EXISTS", self._key))  # follows a redirection in a cluster
        [(_, subscribers)] = self._run((b"PUBSUB", b"NUMSUB", self._key))
        return int(subscribers)

    def probe(self) -> None:
        """Run the commands that workers need, without announcing one."""
        if self.subscribe() is None:
            raise StreamUnusable("Redis: PUBSUB NUMSUB does not count subscribers", "ERR")
        self._run((b"HVALS", self._key), (b"PUBLISH", self._channel(self._token), b""))

    def close(self) -> None:
        """End the subscription."""
        self._listener.close()

    def close_inherited(self) -> None:
        """See `Listener.close_inherited`."""
        self._listener.close_inherited()

    def _channel(self, token: uuid.UUID) -> str:
        return f"{self._key}:{token}"

    def _count(self, tokens: Collection[uuid.UUID]) -> Command:
        return (b"PUBSUB", b"NUMSUB", *map(self._channel, tokens))

    def _run(self, *commands: Command) -> list[Any]:
        return [or_raise(reply) for reply in self._servers.run([(self._key, command) for command in commands])]
