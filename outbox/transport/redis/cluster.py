"""Slot routing and failover for Redis and Valkey clusters.

redis-py's `RedisCluster` (checked against 8.2) is not used. Its constructor loads the slot map, whereas a transport
must connect lazily, and it cannot block on streams of several slots in one read. INTERNALS.md compares the failure
handling. Here, each node is a separate `Server`.

* The slot map is loaded from any node (CLUSTER SLOTS) at first use and after a failure. MOVED and ASK are followed.
* A node failure or slot migration gives `NodeUnavailable` for the affected streams. The transport is unavailable only
  if no node reports a healthy cluster.
* A command is resent only after MOVED or ASK, which guarantee that it did not run.
* A command can address only one slot, so streams are read with `ParallelReads`.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis
from redis.crc import key_slot

from outbox import clock
from outbox.errors import NodeUnavailable, TransportError, TransportUnavailable
from outbox.posix import register_at_fork
from outbox.settings.redis_url import Host
from outbox.transport.redis.reads import ParallelReads, ReadBuilder
from outbox.transport.redis.servers import Call, Command, Server

_MAX_NODE_THREADS = 64
#: Maximum attempts for a redirected call. Nodes can learn of a slot migration at different times.
_MAX_ATTEMPTS = 5
#: Cooldown after a node times out, so that it does not keep delaying streams on other nodes.
_COOLDOWN_SECONDS = 5.0

_STATE: tuple[Call, ...] = (("", (b"CLUSTER", b"INFO")), ("", (b"CLUSTER", b"SLOTS")))


class Cluster:
    """The nodes of a cluster.

    Args:
        seeds: Initial nodes for discovery.
        options: redis-py connection options for every node.
    """

    def __init__(self, seeds: Sequence[Host], options: Mapping[str, Any]) -> None:
        self._seeds = list(seeds)
        self._options = {"max_connections": 1 << 20, **options}
        self._closed = False
        self._reads = ParallelReads(lambda key, command: self.run([(key, command)])[0])
        self._reset()
        _clusters.add(self)

    def _reset(self) -> None:
        """Reset the state. A forked child inherits no threads and must not use its parent's connections."""
        self._servers: dict[Host, Server] = {}
        self._owners: dict[int, Host] = {}
        self._current = threading.Event()  # set while the slot map is presumed current
        self._lock = threading.Lock()
        self._node_pool = ThreadPoolExecutor(_MAX_NODE_THREADS, thread_name_prefix="outbox-node")

    # --- calls ---

    def run(self, calls: Sequence[Call], then: Sequence[Command] = ()) -> list[Any]:
        replies: list[Any] = [None] * len(calls)
        trailing: list[Any] = []
        remaining, asking = list(range(len(calls))), dict[int, Host]()
        for _ in range(_MAX_ATTEMPTS):
            self._refresh_slots()
            by_node: dict[tuple[Host | None, bool], list[int]] = {}
            for number in remaining:
                owner = asking.get(number) or self._owners.get(key_slot(calls[number][0].encode()))
                by_node.setdefault((owner, number in asking), []).append(number)
            asking, remaining = {}, []
            for host, numbers, found in self._run_on_nodes(by_node, calls, then):
                trailing += found[len(numbers) :]
                for number, reply in zip(numbers, found, strict=False):
                    replies[number] = reply
                    if host is None or not isinstance(reply, TransportError) or reply.code not in ("MOVED", "ASK"):
                        continue
                    remaining.append(number)
                    slot, target = _redirection(reply, host)
                    if reply.code == "MOVED":
                        self._owners[slot] = target
                    else:
                        asking[number] = target
            if not remaining:
                break
        for number in remaining:
            replies[number] = TransportUnavailable("Redis: cluster nodes disagree about the slot owner", "MOVED")
        failed = [number for number, reply in enumerate(replies) if isinstance(reply, TransportUnavailable)]
        if failed:
            self._current.clear()
            self._refresh_slots()
            for number in failed:
                replies[number] = _as_node_error(replies[number])
        return [*replies, *trailing]

    def _run_on_nodes(
        self, by_node: Mapping[tuple[Host | None, bool], list[int]], calls: Sequence[Call], then: Sequence[Command]
    ) -> list[tuple[Host | None, list[int], list[Any]]]:
        """Run each node's calls concurrently. Return (node, call indexes, replies) tuples."""
        tasks = [(host, asking, numbers) for (host, asking), numbers in by_node.items()]
        *others, (host, asking, numbers) = tasks
        futures = [
            self._node_pool.submit(self._run_on_node, host, [calls[number] for number in numbers], asking, then)
            for host, asking, numbers in others
        ]
        inline = (host, numbers, self._run_on_node(host, [calls[number] for number in numbers], asking, then))
        return [
            *((host, numbers, future.result()) for (host, _, numbers), future in zip(others, futures, strict=True)),
            inline,
        ]

    def _run_on_node(
        self, host: Host | None, calls: Sequence[Call], asking: bool = False, then: Sequence[Command] = ()
    ) -> list[Any]:
        """Run calls on one node, each after ASKING if `asking` is set. A node failure becomes every call's reply."""
        if host is None:
            return [TransportUnavailable("Redis: no node of the cluster serves the slot", "CLUSTERDOWN")] * len(calls)
        if self._closed:
            return [TransportUnavailable("Redis: the transport was closed", "ConnectionError")] * len(calls)
        sent = [each for call in calls for each in (("", (b"ASKING",)), call)] if asking else calls
        try:
            replies = self._server(host).run(sent, then)
        except TransportUnavailable as error:
            return [error] * len(calls)
        return [*replies[1 : len(sent) : 2], *replies[len(sent) :]] if asking else replies

    def _server(self, host: Host) -> Server:
        if (known := self._servers.get(host)) is not None:
            return known
        pool = redis.ConnectionPool(host=host[0], port=host[1], **self._options)
        return self._servers.setdefault(host, _Node(redis.Redis.from_pool(pool)))

    # --- slot map ---

    def _refresh_slots(self) -> None:
        """Reload the slot map if it may be stale.

        Raises:
            TransportUnavailable: No node reports a healthy cluster.
        """
        if self._current.is_set():
            return
        with self._lock:
            if self._current.is_set():
                return
            last: object = "no node was queried"
            for host in dict.fromkeys([*self._owners.values(), *self._seeds]):
                state, slots = self._run_on_node(host, _STATE)
                error = next((reply for reply in (state, slots) if isinstance(reply, TransportError)), None)
                if error is None and b"cluster_state:ok" in state:
                    self._owners = _owners(slots, host)
                    self._current.set()
                    for removed in self._servers.keys() - {*self._owners.values(), *self._seeds}:
                        del self._servers[removed]  # its connections close once unreferenced
                    return
                last = error or f"{_name(host)} reports that the cluster is down"
            code = last.code if isinstance(last, TransportError) else "CLUSTERDOWN"
            hint = "; for a single endpoint that blocks CLUSTER, use redis://" if code in ("NOPERM", "ERR") else ""
            raise TransportUnavailable(f"no node reports a healthy cluster; last reply: {last}{hint}", code)

    def nodes(self) -> Mapping[str, Server]:
        self._refresh_slots()
        return {_name(host): self._server(host) for host in sorted(set(self._owners.values()))}

    def node_of(self, key: str) -> str:
        owner = self._owners.get(key_slot(key.encode()))
        return _name(owner) if owner else ""

    # --- blocking reads ---

    def read(
        self, reader: tuple[str, str], keys: Sequence[str], command: ReadBuilder, block_seconds: float
    ) -> list[Any]:
        return self._reads.read(reader, keys, command, block_seconds)

    @property
    def reads_together(self) -> bool:
        return False

    def unread(self) -> Mapping[tuple[str, str], list[Any]]:
        return self._reads.unread()

    def close(self) -> None:
        self._closed = True
        self._node_pool.shutdown(wait=False, cancel_futures=True)
        self._reads.close()
        for server in self._servers.values():
            server.close()


_clusters: weakref.WeakSet[Cluster] = weakref.WeakSet()


def _after_fork() -> None:
    for cluster in _clusters:
        cluster._reset()


register_at_fork(after_in_child=_after_fork)


class _Node(Server):
    """A cluster node that enters a cooldown after a timeout."""

    _cooldown_until = 0.0

    def run(self, calls: Sequence[Call], then: Sequence[Command] = ()) -> list[Any]:
        if clock.monotonic() < self._cooldown_until:
            raise TransportUnavailable("Redis: node skipped after a recent timeout", "TimeoutError")
        try:
            return super().run(calls, then)
        except TransportUnavailable as error:
            if error.code == "TimeoutError":
                self._cooldown_until = clock.monotonic() + _COOLDOWN_SECONDS
            raise


def _owners(slots: Sequence[Any], queried: Host) -> dict[int, Host]:
    """Parse a CLUSTER SLOTS reply. A missing host defaults to that of the queried node."""
    owners: dict[int, Host] = {}
    for first, last, primary, *_ in slots:
        host, port = primary[:2]
        known = host not in (None, b"", b"?")
        owners |= dict.fromkeys(range(first, last + 1), (host.decode() if known else queried[0], int(port)))
    return owners


def _redirection(error: TransportError, queried: Host) -> tuple[int, Host]:
    """Parse MOVED or ASK (``… 3999 127.0.0.1:6381``). A missing host defaults to that of the queried node."""
    *_, slot, address = str(error.__cause__).split()
    host, _, port = address.rpartition(":")
    return int(slot), (host or queried[0], int(port))


def _as_node_error(error: TransportUnavailable) -> NodeUnavailable:
    found = NodeUnavailable(str(error), error.code)
    found.__cause__ = error
    return found


def _name(host: Host) -> str:
    return f"{host[0]}:{host[1]}"
