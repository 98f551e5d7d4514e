"""Relays and consumers recover from each kind of Redis outage without a restart, on every supported server."""

from __future__ import annotations

import os
import re
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import pytest
import redis

from outbox.diagnostics.monitoring import status
from outbox.embedded import ValkeyServer, redis_servers
from pytest_outbox import missing
from tests.faults.outages import CONSUMER, RELAY, RETRYING, SHORT_TIMEOUTS, start_logged
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("recovery")]  # one set of servers

_COMMANDS = {"relay": RELAY, "consumer": CONSUMER}


class Deployment:
    """A Redis server behind a proxy, an outbox, a relay process and a consumer process."""

    def __init__(self, name: str, database_url: str, folder: Path, stack: ExitStack) -> None:
        self.name, self.stack, self.ids = name, stack, list[str]()
        self.server = stack.enter_context(ValkeyServer(program=redis_servers()[name], settings={"appendonly": "yes"}))
        self.proxy = stack.enter_context(Proxy(port_of(self.server.url)))
        self.harness = stack.enter_context(RelayHarness(database_url, self.server.url))
        self.harness.make_tables()
        self.logs = [folder / f"{name}-{side}" for side in _COMMANDS]
        address = {"REDIS_URL": through(self.proxy, self.server.url)}
        for command, log in zip(_COMMANDS.values(), self.logs, strict=True):
            start_logged(self.harness, log, *command, "--log-level", "debug", **SHORT_TIMEOUTS, **address)
        self.write()

    def write(self) -> None:
        self.ids += self.harness.write(3)

    def wait_for_delivery(self) -> None:
        """Wait until all events are published and applied exactly once."""
        newest = set(self.ids[-3:])  # older ones may be trimmed
        eventually(lambda: newest <= set(self.harness.ids()), message="published", ignoring=(redis.RedisError,))
        eventually(lambda: self.harness.effects().keys() >= newest, message="applied")
        assert self.harness.effects() == Counter(dict.fromkeys(self.ids, 1))
        assert [process.poll() for process in self.harness.processes] == [None, None]


@contextmanager
def killed(deployment: Deployment) -> Iterator[str]:
    deployment.server.kill()
    yield RETRYING
    deployment.server.start()


@contextmanager
def paused(deployment: Deployment) -> Iterator[str]:
    deployment.server.pause()
    yield RETRYING
    deployment.server.resume()


@contextmanager
def memory_full(deployment: Deployment) -> Iterator[str]:
    """The relay pauses before Redis rejects writes. The consumer is unaffected."""
    info = deployment.harness.redis.info("memory")
    deployment.harness.redis.set("ballast", bytes(32 << 20))
    deployment.harness.redis.config_set("maxmemory", int(info["used_memory"]) + (33 << 20))
    eventually(lambda: "OUTBOX_MAX_MEMORY_SHARE" in deployment.logs[0].read_text())
    eventually(lambda: status(deployment.harness.settings()).streams[0].paused == "memory", poll_seconds=0.1)
    yield ""
    deployment.harness.redis.delete("ballast")
    deployment.harness.redis.config_set("maxmemory", 0)


@contextmanager
def read_only(deployment: Deployment) -> Iterator[str]:
    with socket.socket() as primary:  # bound but not listening, so replication never starts
        primary.bind(("127.0.0.1", 0))
        deployment.harness.redis.replicaof(*primary.getsockname())
        yield "a read only replica"
        deployment.harness.redis.replicaof("NO", "ONE")


@contextmanager
def snapshot_failed(deployment: Deployment) -> Iterator[str]:
    """A directory blocks the snapshot's path, which fails the save as a full disk would."""
    snapshot_path = deployment.server.data_dir / "data" / "dump.rdb"
    snapshot_path.mkdir()
    deployment.harness.redis.config_set("save", "3600 1")
    deployment.harness.redis.bgsave()
    eventually(lambda: deployment.harness.redis.info("persistence")["rdb_last_bgsave_status"] == "err")
    yield "MISCONF"
    snapshot_path.rmdir()
    deployment.harness.redis.bgsave()
    eventually(lambda: deployment.harness.redis.info("persistence")["rdb_last_bgsave_status"] == "ok")
    deployment.harness.redis.config_set("save", "")


@contextmanager
def without_replicas(deployment: Deployment) -> Iterator[str]:
    deployment.harness.redis.config_set("min-replicas-to-write", 1)
    yield "NOREPLICAS"
    deployment.harness.redis.config_set("min-replicas-to-write", 0)


@contextmanager
def half_open(deployment: Deployment) -> Iterator[str]:
    """All traffic is dropped. Afterwards, only new connections work."""
    deployment.proxy.deaf = True
    yield RETRYING
    deployment.proxy.forget()
    deployment.proxy.deaf = False


@contextmanager
def loading(deployment: Deployment) -> Iterator[str]:
    """The server restarts and loads slowly until both processes have noticed."""
    client = deployment.harness.redis
    client.mset({str(number): os.urandom(1024) for number in range(2000)})
    client.bgrewriteaof()
    eventually(lambda: not client.info("persistence")["aof_rewrite_in_progress"])
    deployment.server.kill()
    slow = {"key-load-delay": "20000", "loading-process-events-interval-bytes": "1024"}  # 20 ms per key
    deployment.server.settings |= slow
    with ThreadPoolExecutor(1) as pool:
        starting = pool.submit(deployment.server.start)
        yield "(?i)loading"
        client.config_set("key-load-delay", 0)
        starting.result()
    for name in slow:
        del deployment.server.settings[name]


@contextmanager
def failed_over(deployment: Deployment) -> Iterator[str]:
    """The primary is killed and its replica is promoted."""
    replica = deployment.stack.enter_context(ValkeyServer(program=redis_servers()[deployment.name]))
    client = deployment.stack.enter_context(redis.Redis.from_url(replica.url))
    deployment.harness.redis.config_set("repl-diskless-sync-delay", 0)
    client.replicaof("127.0.0.1", port_of(deployment.server.url))
    eventually(lambda: client.info("replication")["master_link_status"] == "up")
    deployment.server.kill()
    yield RETRYING
    client.replicaof("NO", "ONE")
    deployment.server, deployment.harness.redis = replica, client
    deployment.proxy.redirect(port_of(replica.url))


@pytest.fixture(
    scope="module",
    params=["valkey9", *(pytest.param(name, marks=pytest.mark.extended) for name in ("redis8", "redis7"))],
)
def deployment(
    request: pytest.FixtureRequest, new_database_url: Callable[[], str], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Deployment]:
    if request.param not in redis_servers():
        missing(f"no {request.param}")
    with ExitStack() as stack:
        started = Deployment(request.param, new_database_url(), tmp_path_factory.mktemp("logs"), stack)
        started.wait_for_delivery()
        yield started


#: Yields a pattern that both processes must log during the outage.
Outage = Callable[[Deployment], AbstractContextManager[str]]
OUTAGES = [killed, paused, memory_full, read_only, snapshot_failed, without_replicas, half_open, loading, failed_over]
CI_OUTAGES = [killed, memory_full, read_only, failed_over]


@pytest.mark.core
@pytest.mark.parametrize(
    "outage", [pytest.param(each, marks=() if each in CI_OUTAGES else pytest.mark.extended) for each in OUTAGES]
)
def test_delivery_resumes_after_outage(outage: Outage, deployment: Deployment) -> None:
    offsets = {log: len(log.read_text()) for log in deployment.logs}
    with outage(deployment) as pattern:
        deployment.write()
        if pattern:
            eventually(
                lambda: all(len(re.findall(pattern, log.read_text()[start:])) >= 2 for log, start in offsets.items()),
                message=f"both processes log {pattern} repeatedly",
            )
    deployment.wait_for_delivery()
