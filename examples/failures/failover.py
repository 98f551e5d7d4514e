"""Failover to a lagging replica."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from examples.failures.harness import Sandbox, Scenario
from examples.failures.system import payments, wait_for
from outbox.embedded import ValkeyServer


def naive_failover(sandbox: Sandbox) -> str:
    """Replication is asynchronous, so writes that have not reached the replica are lost."""
    primary, replica = sandbox.start(repl_diskless_sync_delay="0"), sandbox.start()
    system, promoted = sandbox.system_on(primary), sandbox.system_on(replica)
    system.add(payments(100))
    with failover(primary, replica, sandbox):
        system.add(payments(50, first=101))
    promoted.drain()
    return promoted.outcome(150)


def outbox_failover(sandbox: Sandbox) -> str:
    """The new primary has an older publish marker, and the relay republishes from there."""
    primary, replica = sandbox.start(repl_diskless_sync_delay="0"), sandbox.start()
    system, promoted = sandbox.system_on(primary), sandbox.system_on(replica)
    with system.relay() as publish:
        system.record(payments(100))
        publish()
        with failover(primary, replica, sandbox):
            system.record(payments(50, first=101))
            publish()
    promoted.expect_length(100)
    with promoted.relay() as publish:  # the URL changed; with Sentinel or a stable host name, one relay suffices
        publish()
    promoted.consume()
    return promoted.outcome(150)


@contextmanager
def failover(primary: ValkeyServer, replica: ValkeyServer, sandbox: Sandbox) -> Iterator[None]:
    """Synchronize the replica, disconnect it during the block, then kill the primary and promote the replica."""
    old, new = sandbox.system_on(primary).redis, sandbox.system_on(replica).redis
    new.replicaof("127.0.0.1", primary.port)
    wait_for("the replica to synchronize", lambda: new.info("replication")["master_link_status"] == "up")
    replica.pause()
    old.client_kill_filter(_type="replica")
    yield
    primary.kill()
    replica.resume()
    new.replicaof("NO", "ONE")


SCENARIOS = (
    Scenario(
        "failover",
        "failover to a replica that was 50 payments behind",
        naive_failover,
        "50 of 150 lost",
        outbox_failover,
        "all 150 once",
    ),
)
