"""Redis backends and batch builders for transport tests."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Any

import pytest
import redis

from outbox.embedded import redis_servers
from outbox.envelope import Run, uuid7
from outbox.transport import (
    Delivery,
    ListTransport,
    Marker,
    Part,
    StreamTransport,
    Wait,
)
from outbox.transport.stream.replies import entry_order
from tests.support.cluster import Cluster

GROUP = "wallet"
SERVERS = sorted(redis_servers())
#: Client configurations: RESP version and `decode_responses`.
CLIENTS = [(2, False), (3, True), (2, True), (3, False)]


def server_marks(name: str) -> list[pytest.MarkDecorator]:
    """Return the marks for repeating a test on a server. CI uses the first (the oldest Redis) and the last (Valkey)."""
    if name == SERVERS[-1]:
        return []
    return [pytest.mark.long if name == SERVERS[0] else pytest.mark.extended]


class Server:
    """A `StreamTransport`, with direct access to its keys through the client `raw`."""

    keeps_foreign_types = True
    is_queue = False

    def __init__(self, url: str, protocol: int, decode: bool) -> None:
        self._url, self._protocol, self._decode = url, protocol, decode
        self.prefix = f"t{secrets.token_hex(4)}:"
        self.raw: Any = redis.Redis.from_url(url, protocol=2)
        self._clients: list[redis.Redis] = [self.raw]
        self.transport = self.another()

    def client(self) -> redis.Redis:
        created = redis.Redis.from_url(
            self._url, protocol=self._protocol, decode_responses=self._decode, socket_timeout=30
        )
        self._clients.append(created)
        return created

    def another(self, wait: Wait | None = None) -> Any:
        return StreamTransport(self.client(), self.prefix, wait)

    def key(self, stream: str) -> str:
        return f"{self.prefix}{{{stream}}}"

    def add(self, stream: str, fields: dict[bytes, bytes]) -> str:
        return str(self.raw.xadd(self.key(stream), fields).decode())

    def delete(self, stream: str, receipt: str) -> None:
        self.raw.xdel(self.key(stream), receipt)

    def lose(self, stream: str) -> None:
        self.raw.delete(self.key(stream), f"{self.key(stream)}:relay")

    def entries(self, stream: str) -> list[dict[bytes, bytes]]:
        return [fields for _, fields in self.raw.xrange(self.key(stream))]

    def pending(self, stream: str) -> int:
        return int(self.raw.xpending(self.key(stream), GROUP)["pending"])

    def age(self, deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            self.raw.xclaim(self.key(delivery.stream), GROUP, "one", 0, [delivery.receipt], idle=10**9, justid=True)

    def blocked(self) -> int:
        return int(self.raw.info("clients")["blocked_clients"])

    def limit_memory(self, max_bytes: int) -> None:
        self.raw.config_set("maxmemory", max_bytes)

    def close(self) -> None:
        for key in self.raw.scan_iter(match=f"{self.prefix}*", count=1000):
            self.raw.unlink(key)
        for client in self._clients:
            client.close()


class Nodes(Server):
    """A stream backend on a cluster. `raw` is a `RedisCluster`."""

    kind: Any = StreamTransport

    def __init__(self, cluster: Cluster, protocol: int) -> None:
        self._cluster, self._transports = cluster, list[Any]()
        super().__init__(cluster.nodes[0].url.removesuffix("/0"), protocol, False)
        self.raw = cluster.shared_client

    def another(self, wait: Wait | None = None) -> Any:
        created = self.kind.from_url(
            f"{self._cluster.url}?protocol={self._protocol}", prefix=self.prefix, timeout_seconds=30, wait=wait
        )
        self._transports.append(created)
        return created

    def blocked(self) -> int:
        return sum(int(client.info("clients")["blocked_clients"]) for client in self._cluster.clients)

    def limit_memory(self, max_bytes: int) -> None:
        for client in self._cluster.clients:
            client.config_set("maxmemory", max_bytes)

    def close(self) -> None:
        for transport in self._transports:
            transport.close()
        super().close()


class Queue(Server):
    """A `ListTransport`, with direct access to its keys."""

    is_queue = True

    def another(self, wait: Wait | None = None) -> Any:
        return ListTransport(self.client(), self.prefix, wait)

    def add(self, stream: str, fields: dict[bytes, bytes]) -> str:
        job_id, key = str(uuid7()), self.key(stream)
        self.raw.hset(f"{key}:job:{job_id}", mapping={":status": "ready", **fields})
        self.raw.rpush(f"{key}:ready:normal", job_id)
        self.raw.zadd(f"{key}:batches", {job_id: "inf"})
        self.raw.hincrby(f"{key}:relay", "added", 1)
        return job_id

    def delete(self, stream: str, receipt: str) -> None:
        self.raw.delete(f"{self.key(stream)}:job:{receipt.partition(':')[0]}")

    def lose(self, stream: str) -> None:
        for key in self.raw.scan_iter(match=f"{self.key(stream)}:*", count=1000):
            self.raw.delete(key)

    def entries(self, stream: str) -> list[dict[bytes, bytes]]:
        """Return the wire fields of ready jobs."""
        ids = [job_id.decode() for job_id in self.raw.lrange(f"{self.key(stream)}:ready:normal", 0, -1)]
        jobs = [self.raw.hgetall(f"{self.key(stream)}:job:{job_id}") for job_id in ids]
        return [{name: value for name, value in job.items() if name[:1] != b":"} for job in jobs]

    def pending(self, stream: str) -> int:
        return int(self.raw.hlen(f"{self.key(stream)}:processing"))

    def age(self, deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            self.raw.zadd(f"{self.key(delivery.stream)}:claims", {delivery.receipt.partition(":")[0]: 0})

    def blocked(self) -> int:
        return sum(len(client.pubsub_channels(f"{self.prefix}*:wake")) for client in self._nodes())

    def _nodes(self) -> list[Any]:
        return [self.raw]


class QueueNodes(Nodes, Queue):
    """A queue backend on a cluster."""

    kind = ListTransport
    blocked = Queue.blocked

    def _nodes(self) -> list[Any]:
        return list(self._cluster.clients)


def create_backend(details: Any, server_urls: Callable[[str], str], clusters: Callable[[str], Cluster]) -> Any:
    kind, name, protocol, *decode = details
    if kind.endswith("cluster"):
        return (QueueNodes if kind == "queue-cluster" else Nodes)(clusters(name), protocol)
    return (Queue if kind == "queue" else Server)(server_urls(name), protocol, *decode)


def marker(seq: int, epoch: int = 1) -> Marker:
    return Marker(epoch, seq, f"token{seq}")


def label(seq: int) -> str:
    return marker(seq).label


def part(seq: int, expected: Marker | None = None, stream: str = "a", events: int = 1, **options: Any) -> Part:
    names = [f"{seq}.{n}" for n in range(events)]
    run = Run(["data", "id", "type"], [[name.encode() for name in names], names, ["t"] * events])
    return Part(stream, expected, options.pop("marker", marker(seq)), [run] if events else [], **options)


def later_ids(client: Any, key: str, count: int) -> list[str]:
    """Return entry IDs that follow the stream's last one, even after the stream is deleted.

    With `*`, a stream that is recreated within the same millisecond gets the deleted entries' IDs again.
    """
    milliseconds, _ = entry_order(client.xinfo_stream(key)["last-generated-id"].decode())
    return [f"{milliseconds + 1}-{number}" for number in range(count)]


def names(deliveries: list[Delivery]) -> list[str]:
    """Return the receipts without their claim tokens."""
    return [delivery.receipt.partition(":")[0] for delivery in deliveries]
