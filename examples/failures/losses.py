"""Redis loses data through eviction, SIGKILL or a power failure."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from examples.failures.harness import Sandbox, Scenario
from examples.failures.system import STREAM, PaymentSystem, payments, wait_for
from outbox.embedded import ValkeyServer

CACHE = {"maxmemory": "10mb", "maxmemory_policy": "allkeys-lru"}


def naive_eviction(sandbox: Sandbox) -> str:
    """allkeys-lru evicts an idle stream like any other key."""
    system = sandbox.system_on(sandbox.start(**CACHE))
    system.add(payments(100))
    fill_cache(system)
    empty_cache(system)
    system.drain()
    return system.outcome(100)


def outbox_eviction(sandbox: Sandbox) -> str:
    """Once memory is available, the relay republishes the evicted, unacknowledged events."""
    system = sandbox.system_on(sandbox.start(**CACHE))
    with system.relay() as publish:
        system.record(payments(100))
        publish()
        fill_cache(system)
        empty_cache(system)
        publish()
    system.consume()
    return system.outcome(100)


def fill_cache(system: PaymentSystem) -> None:
    """Write cache entries until the stream is evicted."""
    pages = iter(range(1_000_000))

    def evicted() -> bool:
        for page in (next(pages) for _ in range(100)):
            system.redis.set(f"page:{page}", "x" * 10_000)
        return not system.redis.exists(STREAM)

    wait_for("the stream to be evicted", evicted)


def empty_cache(system: PaymentSystem) -> None:
    """Delete the cache entries, as if they had expired."""
    system.redis.unlink(*system.redis.scan_iter("page:*", count=1000))


def naive_no_aof(sandbox: Sandbox) -> str:
    """Without an append-only file (AOF), the stream exists only in memory."""
    server = sandbox.start()
    system = sandbox.system_on(server)
    system.add(payments(5000))
    server.kill()
    server.start()
    system.drain()
    return system.outcome(5000)


def outbox_no_aof(sandbox: Sandbox) -> str:
    """The relay detects the missing stream and republishes unacknowledged events."""
    server = sandbox.start()
    system = sandbox.system_on(server)
    with system.relay() as publish:
        system.record(payments(5000))
        publish()
        server.kill()
        server.start()
        system.expect_length(0)
        publish()
    system.consume()
    return system.outcome(5000)


EVERYSEC = {"appendonly": "yes", "appendfsync": "everysec"}


def naive_power_cut(sandbox: Sandbox) -> str:
    """A power failure loses the writes since the last fsync. After SIGKILL alone, the kernel would retain them."""
    server = sandbox.start(**EVERYSEC)
    system = sandbox.system_on(server)
    system.add(payments(400))
    with power_cut(server, system):
        system.add(payments(100, first=401))
    system.drain()
    return system.outcome(500)


def outbox_power_cut(sandbox: Sandbox) -> str:
    """The publish marker reverts with the stream, and the relay republishes from there."""
    server = sandbox.start(**EVERYSEC)
    system = sandbox.system_on(server)
    with system.relay() as publish:
        system.record(payments(400))
        publish()
        with power_cut(server, system):
            system.record(payments(100, first=401))
            publish()
        system.expect_length(400)
        publish()
    system.consume()
    return system.outcome(500)


@contextmanager
def power_cut(server: ValkeyServer, system: PaymentSystem) -> Iterator[None]:
    """Simulate a power failure that loses the block's writes, by restarting from an earlier copy of the AOF."""
    system.redis.config_set("appendfsync", "always")
    system.redis.set("synced", 1)  # returns once the AOF is flushed to disk
    system.redis.config_set("appendfsync", "everysec")
    files, disk = server.data_dir / "data" / "appendonlydir", server.data_dir / "disk"
    shutil.copytree(files, disk)
    yield
    server.kill()
    shutil.rmtree(files)
    disk.rename(files)
    server.start()


SCENARIOS = (
    Scenario(
        "eviction",
        "allkeys-lru, and a cache on the same server fills the memory",
        naive_eviction,
        "100 of 100 lost",
        outbox_eviction,
        "all 100 once",
    ),
    Scenario(
        "no-aof",
        "SIGKILL of a server without an AOF",
        naive_no_aof,
        "5,000 of 5,000 lost",
        outbox_no_aof,
        "all 5,000 once",
    ),
    Scenario(
        "power-cut",
        "power cut with appendfsync everysec; 100 payments since the last fsync",
        naive_power_cut,
        "100 of 500 lost",
        outbox_power_cut,
        "all 500 once",
    ),
)
