"""The memory usage of servers, streams and queues."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from outbox.envelope import is_queue
from outbox.errors import StreamUnusable, TransportError, TransportUnavailable
from outbox.transport.redis.replies import parse_info
from outbox.transport.redis.scripts import Script, ScriptRunner
from outbox.transport.redis.servers import Servers, run_command

_USAGE = Script.of("redis/usage")
INFO_MEMORY = (b"INFO", "memory")


class NodeMemory(NamedTuple):
    """The fraction of its ``maxmemory`` that a server uses, and that limit."""

    share: float
    max_bytes: int


class StreamMemory(NamedTuple):
    """The size of a stream's entries or of a queue's outstanding jobs.

    Attributes:
        delayed_bytes: The part of `total_bytes` in delayed jobs.
        is_estimate: The server refused MEMORY USAGE, so the size is derived from the contents of a few entries.
    """

    total_bytes: int
    delayed_bytes: int
    is_estimate: bool


class MemoryUsage:
    """Reads memory usage. `key` returns the key of a stream."""

    def __init__(self, servers: Servers, run: ScriptRunner, key: Callable[[str], str]) -> None:
        self._servers = servers
        self._run = run
        self._key = key

    def nodes(self) -> dict[str, NodeMemory]:
        """Return the usage of each reachable primary that states a limit.

        Raises:
            TransportUnavailable: No primary is reachable.
        """
        servers = self._servers.nodes()
        usage: dict[str, NodeMemory] = {}
        failures = []
        for name, server in servers.items():
            try:
                usage |= parse_memory(name, run_command(server, "", INFO_MEMORY))
            except StreamUnusable:  # permission denied
                continue
            except TransportUnavailable as error:
                failures.append(error)
        if failures and len(failures) == len(servers):
            raise failures[0]
        return usage

    def share_of(self, stream: str) -> float:
        """Return the used fraction of the memory of the node that stores a stream, or 0 if it has no limit."""
        node = self.nodes().get(self.node_of(stream))
        return node.share if node else 0.0

    def node_of(self, stream: str) -> str:
        """Return the name of the primary that stores a stream."""
        return self._servers.node_of(self._key(stream))

    def streams(self, streams: Sequence[str]) -> dict[str, StreamMemory]:
        """Measure streams and queues in one round trip, omitting unusable ones."""
        replies = self._run(_USAGE, [(stream, ("queue" if is_queue(stream) else "stream",)) for stream in streams])
        return {
            stream: StreamMemory(reply[0], reply[1], bool(reply[2]))
            for stream, reply in zip(streams, replies, strict=True)
            if not isinstance(reply, TransportError)
        }


def parse_memory(node: str, reply: bytes) -> dict[str, NodeMemory]:
    """Convert a node's reply to `INFO_MEMORY` to its part of `MemoryUsage.nodes`."""
    info = parse_info(reply)
    if limit := int(info.get("maxmemory", 0)):
        return {node: NodeMemory(int(info["used_memory"]) / limit, limit)}
    return {}
