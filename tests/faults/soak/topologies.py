"""Redis topologies for the soak test (primary and replica, Sentinel, Cluster) and their specific faults."""

from __future__ import annotations

import random
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import redis
from redis.crc import key_slot

from outbox.embedded import ValkeyServer
from tests.faults.soak.network import Fault, connection_faults, freeze
from tests.faults.soak.servers import Servers
from tests.support.cluster import Cluster
from tests.support.proxy import Proxy, port_of, through
from tests.support.sentinels import NAME, Watched
from tests.support.waiting import eventually


class Single(Servers):
    """One server with a replica, behind a proxy."""

    def __init__(self, program: Path, rng: random.Random) -> None:
        super().__init__(rng)
        settings = {
            "appendonly": "yes",
            "appendfsync": "everysec",
            "repl-diskless-sync-delay": "0",
            "enable-protected-configs": "yes",
        }
        self.primary, self.replica = (
            self._stack.enter_context(ValkeyServer(program=program, settings=settings)) for _ in range(2)
        )
        self._proxy = self._stack.enter_context(Proxy(port_of(self.primary.url)))
        self._proxies.append(self._proxy)
        self.url = through(self._proxy, self.primary.url)
        self._replicate()

    def node(self, stream: str) -> ValkeyServer:
        return self.primary

    def own_faults(self) -> dict[str, Fault]:
        return {
            **connection_faults("Redis", self._proxy, self._rng, blackhole_seconds=(0.5, 3)),
            "Redis half-open": self._half_open,
            "Redis killed": self._kill,
            "Redis killed and empty": lambda: self._kill(shutil.rmtree),
            "Redis restored from an older copy": self._restore,
            "Redis loading": self._load,
            "Redis read-only": self._read_only,
            "clients routed to the replica": self._route_to_replica,
            "failovers to a lagging replica": self._fail_over,
        }

    def _half_open(self) -> None:
        """Silence the existing connections permanently. New connections work."""
        self._proxy.forget()
        time.sleep(self._rng.choice((0.5, 3)))

    def _kill(self, meanwhile: Callable[[Path], None] = lambda _: None) -> None:
        self.primary.kill()
        meanwhile(self._append_only_files)
        time.sleep(self._rng.uniform(0, 1))
        self.primary.start()
        self._replicate()

    def _restore(self) -> None:
        copy = self.primary.data_dir / "copy"
        self.primary.pause()  # keeps the files stable during the copy
        shutil.copytree(self._append_only_files, copy)
        self.primary.resume()
        time.sleep(self._rng.uniform(0.5, 3))

        def put_back(current: Path) -> None:
            shutil.rmtree(current)
            copy.rename(current)

        self._kill(put_back)

    @property
    def _append_only_files(self) -> Path:
        return self.primary.data_dir / "data" / "appendonlydir"

    def _load(self) -> None:
        """Cause LOADING by restarting with many keys and a load delay per key."""
        with self._connect(self.primary) as client:
            keys = [f"filler:{number}" for number in range(4_000)]
            pipeline = client.pipeline(transaction=False)
            for key in keys:
                pipeline.set(key, bytes(100))
            pipeline.execute()
            slow = {"key-load-delay": "100", "loading-process-events-interval-bytes": "4096"}
            self.primary.settings |= slow
            self._kill()
            for name in slow:
                del self.primary.settings[name]
            client.unlink(*keys)

    def _read_only(self) -> None:
        self._command(self.primary, "REPLICAOF", "127.0.0.1", port_of(self.replica.url))
        time.sleep(1)
        self._command(self.primary, "REPLICAOF", "NO", "ONE")
        self._replicate()

    def _route_to_replica(self) -> None:
        """Cause READONLY by routing clients to the replica."""
        self._proxy.redirect(port_of(self.replica.url))
        time.sleep(1)
        self._proxy.redirect(port_of(self.primary.url))

    def _replicate(self) -> None:
        command = ("REPLICAOF", "127.0.0.1", port_of(self.primary.url))
        errors = (redis.BusyLoadingError,)  # still loading the primary's snapshot
        eventually(lambda: self._command(self.replica, *command), 60, "the replica accepts REPLICAOF", ignoring=errors)

    def _wait_until_healthy(self) -> None:
        self._replicate()

    def freeze_and_replace(self, seconds: float) -> None:
        self._fail_over(seconds)

    def _fail_over(self, frozen_seconds: float = 0) -> None:
        """Promote a lagging replica and demote the primary."""
        self.replica.pause()
        time.sleep(self._rng.uniform(0.2, 1))
        self.primary.pause()
        self.replica.resume()
        time.sleep(frozen_seconds)
        self._command(self.replica, "REPLICAOF", "NO", "ONE")
        self._proxy.redirect(port_of(self.replica.url))
        self.primary.resume()
        self.primary, self.replica = self.replica, self.primary
        self._replicate()


class Sentinels(Servers):
    """A primary and a replica monitored by Sentinel."""

    def __init__(self, program: Path, rng: random.Random) -> None:
        super().__init__(rng)
        self._watched = self._stack.enter_context(Watched(program, {"enable-protected-configs": "yes"}))
        self.url = self._behind_proxies(self._watched.url, [*self._watched.servers, *self._watched.sentinels])

    def node(self, stream: str) -> ValkeyServer:
        return self._watched.primary()

    def own_faults(self) -> dict[str, Fault]:
        return {
            "Redis killed, the replica takes over": lambda: self._lose_primary(ValkeyServer.kill, ValkeyServer.start),
            "Redis hangs, the replica takes over": lambda: self._lose_primary(ValkeyServer.pause, ValkeyServer.resume),
            "Redis killed and empty": self._empty,
            "sentinels paused": self._pause_sentinel,
        }

    def freeze_and_replace(self, seconds: float) -> None:
        self._lose_primary(ValkeyServer.pause, partial(freeze, seconds=seconds))

    @contextmanager
    def _without_failover(self) -> Iterator[None]:
        def set_down_after(milliseconds: int) -> None:
            for sentinel in self._watched.sentinels:
                self._command(sentinel, "SENTINEL", "SET", NAME, "down-after-milliseconds", milliseconds)

        set_down_after(60_000)
        yield
        time.sleep(1.5)  # lets the primary answer the pings, which are a second apart
        set_down_after(500)

    def _lose_primary(self, stop: Callable[[ValkeyServer], object], restart: Callable[[ValkeyServer], object]) -> None:
        old = self._watched.primary()
        stop(old)
        try:
            eventually(lambda: self._watched.primary() is not old, 60, "the replica takes over", ignoring=(ValueError,))
        finally:
            restart(old)
        self._wait_until_healthy()

    def _empty(self) -> None:
        """Restart the primary without data, before the sentinels detect the outage."""
        self._watched.primary().kill()
        self._watched.primary().start()
        self._wait_until_healthy()

    def _pause_sentinel(self) -> None:
        sentinel = self._rng.choice(self._watched.sentinels)
        sentinel.pause()
        time.sleep(self._rng.uniform(0.2, 3))
        sentinel.resume()

    def _wait_until_healthy(self) -> None:
        def replicates() -> bool:
            primary = self._watched.primary()
            (other,) = (server for server in self._watched.servers if server is not primary)
            role = self._command(other, "ROLE")
            return role[0] == b"slave" and role[2] == primary.port and role[3] == b"connected"

        eventually(replicates, 60, "the replica is connected", ignoring=(ValueError, redis.RedisError))


class Clustered(Servers):
    """Three primaries with one replica each. The streams span several primaries."""

    lanes = 6

    def __init__(self, program: Path, rng: random.Random) -> None:
        super().__init__(rng)
        # Only `_lose_primary` allows automatic failover. A node that lost the CPU would cause one during other faults.
        settings = {"enable-protected-configs": "yes", "cluster-replica-no-failover": "yes"}
        self.cluster = self._stack.enter_context(Cluster(program=program, settings=settings))
        self.url = self._behind_proxies(self.cluster.url, self.cluster.nodes)

    def node(self, stream: str) -> ValkeyServer:
        return self.cluster.nodes[self.cluster.owner(stream)]

    def own_faults(self) -> dict[str, Fault]:
        return {
            "slots moved": self._move,
            "primaries killed, replicas take over": lambda: self._lose_primary(ValkeyServer.kill, ValkeyServer.start),
            "primaries hang, replicas take over": lambda: self._lose_primary(ValkeyServer.pause, ValkeyServer.resume),
            "primaries killed and empty": self._empty,
            "failovers by command": self._fail_over,
        }

    def freeze_and_replace(self, seconds: float) -> None:
        self._lose_primary(ValkeyServer.pause, partial(freeze, seconds=seconds))

    @contextmanager
    def _without_failover(self) -> Iterator[None]:
        """Also keep the cluster up, so that clients get timeouts instead of CLUSTERDOWN."""
        self.cluster.set_node_timeout(60)
        yield
        self.cluster.set_node_timeout(1)
        self._wait_until_healthy()

    def _move(self) -> None:
        """Migrate a stream's slot to another primary, pausing between steps."""
        stream = self._random_stream()
        source = self.cluster.owner(stream)
        target = self._rng.choice([number for number in self.cluster.primaries() if number != source])
        for _ in self.cluster.move(key_slot(stream.encode()), source, target):
            time.sleep(self._rng.uniform(0, 0.3))

    def _lose_primary(self, stop: Callable[[ValkeyServer], object], restart: Callable[[ValkeyServer], object]) -> None:
        with self._another_owner() as number:
            replica = self.cluster.clients[self.cluster.replica_of(number)]
            replica.config_set("cluster-replica-no-failover", "no")
            stop(self.cluster.nodes[number])
        replica.config_set("cluster-replica-no-failover", "yes")
        restart(self.cluster.nodes[number])
        self._wait_until_healthy()

    def _empty(self) -> None:
        server = self._random_primary()
        server.kill()
        server.start()
        self._wait_until_healthy()

    def _fail_over(self) -> None:
        with self._another_owner() as number:
            self.cluster.clients[self.cluster.replica_of(number)].execute_command("CLUSTER", "FAILOVER")
        self._wait_until_healthy()

    @contextmanager
    def _another_owner(self) -> Iterator[int]:
        """Yield the primary of a random stream, then wait until another node owns the stream."""
        stream = self._random_stream()
        number = self.cluster.owner(stream)
        yield number
        errors = (LookupError, redis.RedisError)
        eventually(lambda: self.cluster.owner(stream) != number, 60, "the replica takes over", ignoring=errors)

    def _wait_until_healthy(self) -> None:
        eventually(self.cluster.well, 60, "the cluster is healthy", ignoring=(redis.RedisError,))
