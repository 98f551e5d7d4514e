"""A local Redis or Valkey cluster with optional replicas and slot migration."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any, Self

import redis
from redis.crc import key_slot

from outbox.embedded import ValkeyServer
from outbox.embedded.system import is_port_free, reserve_port
from tests.support.waiting import eventually

SLOTS = 16_384
_SETTINGS = {
    "cluster-enabled": "yes",
    "cluster-node-timeout": "1000",
    "cluster-replica-validity-factor": "0",
    "cluster-allow-replica-migration": "no",
    "repl-diskless-sync-delay": "0",
}


class Cluster:
    """A cluster with evenly distributed slots and optional replicas. Use as a context manager.

    `nodes` lists the initial primaries, then their replicas in the same order. `clients` has one client per node.
    """

    def __init__(
        self,
        primaries: int = 3,
        *,
        replicas: bool = True,
        program: Path | None = None,
        settings: dict[str, str] | None = None,
    ) -> None:
        self.size = primaries
        count = primaries * (2 if replicas else 1)
        self._stack = ExitStack()
        self.nodes = [
            ValkeyServer(program=program, settings=_SETTINGS | {"cluster-port": str(port)} | (settings or {}))
            for port in _bus_ports(count)
        ]

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            for node in self.nodes:
                stack.callback(reserve_port(int(node.settings["cluster-port"]), node))
                stack.enter_context(node)
            self.clients: list[Any] = [
                stack.enter_context(redis.Redis.from_url(node.url, protocol=2, decode_responses=True, socket_timeout=5))
                for node in self.nodes
            ]
            self._form()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _form(self) -> None:
        for number, client in enumerate(self.clients):
            client.execute_command("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
        for number, client in enumerate(self.clients[: self.size]):
            first, after = number * SLOTS // self.size, (number + 1) * SLOTS // self.size
            client.execute_command("CLUSTER", "ADDSLOTSRANGE", first, after - 1)
        for node in self.nodes[1:]:
            bus = node.settings["cluster-port"]
            self.clients[0].execute_command("CLUSTER", "MEET", "127.0.0.1", node.port, bus)
        node_ids = set(map(self.id, range(len(self.nodes))))
        eventually(
            lambda: all(self._known_ids(n) >= node_ids for n in range(len(self.nodes))), message="nodes are discovered"
        )
        for number in range(self.size, len(self.nodes)):
            self.clients[number].execute_command("CLUSTER", "REPLICATE", self.id(number - self.size))
        eventually(self.well, message="the cluster is healthy")

    # --- state ---

    @property
    def url(self) -> str:
        """The cluster URL."""
        return f"redis+cluster://{','.join(f'127.0.0.1:{node.port}' for node in self.nodes[: self.size])}"

    @cached_property
    def shared_client(self) -> Any:
        """A `RedisCluster` client that closes with the cluster. Creating one is expensive."""
        return self._stack.enter_context(self.raw(protocol=2))

    def raw(self, **options: Any) -> Any:
        """Return a `RedisCluster` client."""
        return redis.RedisCluster.from_url(self.nodes[0].url.removesuffix("/0"), **options)

    def id(self, number: int) -> str:
        return str(self.clients[number].execute_command("CLUSTER", "MYID"))

    def _known_ids(self, number: int) -> set[str]:
        lines = self.clients[number].execute_command("CLUSTER", "NODES").splitlines()
        return {line.split()[0] for line in lines}

    def well(self) -> bool:
        """Return whether every node reports a healthy cluster and every replica is synchronized."""
        for client in self.clients:
            if "cluster_state:ok" not in client.execute_command("CLUSTER", "INFO"):
                return False
            role = client.role()
            if role[0] == "slave" and role[3] != "connected":
                return False
        return len(self.primaries()) == self.size

    def primaries(self) -> list[int]:
        """Return the indexes of the current primaries."""
        found = []
        for number, client in enumerate(self.clients):
            with contextlib.suppress(redis.RedisError):
                if client.role()[0] == "master":
                    found.append(number)
        return found

    def owner(self, key: str) -> int:
        """Return the index of the primary that owns the key's slot."""
        slot = key_slot(key.encode())
        for number in self.primaries():
            for first, last, (_, port, *_), *_ in self.clients[number].execute_command("CLUSTER", "SLOTS"):
                if first <= slot <= last and port == self.nodes[number].port:
                    return number
        raise LookupError(f"no node owns slot {slot}")

    # --- operations ---

    def set_node_timeout(self, seconds: float) -> None:
        """Set the silence after which a node counts as failed. It starts at one second, which speeds up formation."""
        for client in self.clients:
            client.config_set("cluster-node-timeout", round(seconds * 1000))

    def move(self, slot: int, source: int, target: int) -> Iterator[str]:
        """Migrate a slot and its keys between primaries, yielding after each step."""
        self.clients[target].execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", self.id(source))
        yield "importing"
        self.clients[source].execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", self.id(target))
        yield "migrating"
        while keys := self.clients[source].execute_command("CLUSTER", "GETKEYSINSLOT", slot, 1):
            self.clients[source].execute_command(
                "MIGRATE", "127.0.0.1", self.nodes[target].port, "", 0, 5000, "KEYS", *keys
            )
            yield f"moved {keys}"
        for number in (target, source, *(set(self.primaries()) - {source, target})):
            self.clients[number].execute_command("CLUSTER", "SETSLOT", slot, "NODE", self.id(target))
            yield f"node {number} knows"

    def replica_of(self, primary: int) -> int:
        """Return the index of a primary's replica."""
        for number, client in enumerate(self.clients):
            with contextlib.suppress(redis.RedisError):
                role = client.role()
                if role[0] == "slave" and role[2] == self.nodes[primary].port:
                    return number
        raise LookupError(f"no node replicates node {primary}")


def _bus_ports(count: int) -> set[int]:
    """Return unused ports outside the range that the kernel assigns to outgoing connections."""
    ports: set[int] = set()
    while len(ports) < count:
        if is_port_free(port := secrets.choice(range(10_000, 20_000))):  # the servers choose their own ports above
            ports.add(port)
    return ports
