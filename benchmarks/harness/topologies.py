"""The Redis deployments of the ``recovery`` suite. They fail over only on request, so that a restart is not one."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import redis

from outbox.embedded import ValkeyServer
from tests.support.cluster import Cluster
from tests.support.sentinels import NAME, Watched
from tests.support.waiting import eventually

#: The silence after which a primary counts as failed: longer than any restart, or short to cause a failover.
_TOLERANT_SECONDS = 60
_FAILOVER_SECONDS = 1


def command(server: ValkeyServer, *words: str | int) -> Any:
    """Run a command on a new connection, which no earlier restart has broken."""
    with redis.Redis.from_url(server.url, protocol=2, decode_responses=True) as client:
        return client.execute_command(*words)


class Standalone:
    """One server. `stack` stops the servers of this class and its subclasses."""

    def __init__(self, stack: ExitStack) -> None:
        server = stack.enter_context(ValkeyServer())
        self.url = server.url
        self.primaries = [server]

    def wait_until_writable(self) -> None:
        """Wait until primaries that have started accept writes. Only those of a cluster do not at once."""

    def fail_over(self) -> None:
        """Kill a primary for good, and wait until its replica accepts writes."""
        raise NotImplementedError


class Sentinel(Standalone):
    """A primary, a replica and three sentinels."""

    def __init__(self, stack: ExitStack) -> None:
        self._watched = stack.enter_context(Watched())
        self._set_timeout(_TOLERANT_SECONDS)
        self.url = self._watched.url
        self.primaries = [self._watched.primary()]

    def fail_over(self) -> None:
        [primary] = self.primaries
        [replica] = [server for server in self._watched.servers if server is not primary]
        _wait_until_replicating(replica)
        primary.kill()
        self._set_timeout(_FAILOVER_SECONDS)
        _wait_until_promoted(replica)
        self.primaries = [replica]

    def _set_timeout(self, seconds: int) -> None:
        for sentinel in self._watched.sentinels:
            command(sentinel, "SENTINEL", "SET", NAME, "down-after-milliseconds", 1000 * seconds)


class Clustered(Standalone):
    """Three primaries with one replica each."""

    def __init__(self, stack: ExitStack) -> None:
        self._cluster = stack.enter_context(Cluster(settings={"cluster-replica-no-failover": "yes"}))
        self._cluster.set_node_timeout(_TOLERANT_SECONDS)
        for node in self._cluster.nodes:
            node.settings["cluster-node-timeout"] = str(1000 * _TOLERANT_SECONDS)  # applies after a restart
        self.url = self._cluster.url
        self.primaries = self._cluster.nodes[: self._cluster.size]

    def wait_until_writable(self) -> None:
        eventually(lambda: all(map(_is_cluster_up, self.primaries)), message="the cluster is up")

    def fail_over(self) -> None:
        """Replace the primary that has the stream of the `Order.KEY` consumer."""
        owner = self._cluster.owner("{key}")
        primary = self._cluster.nodes[owner]
        replica = self._cluster.nodes[self._cluster.replica_of(owner)]
        _wait_until_replicating(replica)
        command(replica, "CONFIG", "SET", "cluster-replica-no-failover", "no")
        self._cluster.set_node_timeout(_FAILOVER_SECONDS)
        primary.kill()
        _wait_until_promoted(replica)
        self.primaries = [replica if node is primary else node for node in self.primaries]
        self.wait_until_writable()


def _is_cluster_up(node: ValkeyServer) -> bool:
    return "cluster_state:ok" in command(node, "CLUSTER", "INFO")


def _wait_until_replicating(replica: ValkeyServer) -> None:
    eventually(lambda: command(replica, "ROLE")[3] == "connected", message="the replica is synchronized")


def _wait_until_promoted(replica: ValkeyServer) -> None:
    eventually(lambda: command(replica, "ROLE")[0] == "master", message="the replica is promoted", poll_seconds=0.05)
