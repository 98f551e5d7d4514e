"""Relay and consumer processes survive slot migration and failover."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import pytest
import redis
from redis.crc import key_slot

from outbox.embedded import redis_servers
from outbox.transport import streams_of
from pytest_outbox import missing
from tests.support.cluster import Cluster
from tests.support.relay_harness import TOPIC, RelayHarness
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

LANES = 8
KEYS = 24
#: The writer pauses at this many unapplied events, so that a slow machine does not accumulate a backlog.
MAX_BACKLOG = 8 * KEYS
STREAMS = streams_of(TOPIC, LANES)
SHORT_INTERVALS = {
    "OUTBOX_LANES": f"{TOPIC}={LANES}",
    "OUTBOX_REDIS_TIMEOUT_SECONDS": "2",
    "OUTBOX_TRIM_SECONDS": "0.5",
    "OUTBOX_STREAM_KEEP_SECONDS": "600",
    "CONSUMER_CLAIM_SECONDS": "1",
    "CONSUMER_CHECK_SECONDS": "0.2",
    "CONSUMER_BLOCK_SECONDS": "0.5",
    "CONSUMER_REDIS_TIMEOUT_SECONDS": "2",
    "CONSUMER_BACKOFF_MAX_SECONDS": "0.3",
}


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as found:
        yield found


class Load:
    """A thread that records up to 150 events per second. `ids` lists the committed events."""

    def __init__(self, harness: RelayHarness) -> None:
        self._harness, self._stop, self.ids = harness, threading.Event(), list[str]()
        self._db = harness.connect(autocommit=True)
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        keys = cycle(range(KEYS))
        while not self._stop.wait(0.04):
            ((applied,),) = self._db.execute("SELECT count(*) FROM public.processed_messages")
            if len(self.ids) - applied >= MAX_BACKLOG:
                continue
            ids = []
            with self._db.transaction():
                for key in islice(keys, 3):
                    for kind in ("credited", "limited"):
                        ids += self._harness.write(1, self._db, key=f"k{key}", type=kind)
            self.ids += ids

    def end(self) -> list[str]:
        self._stop.set()
        self._thread.join()
        return self.ids


class Deployment:
    """A cluster and an outbox, with one relay process and two consumer processes."""

    def __init__(self, stack: ExitStack, database_url: str, cluster: Cluster, log: Path) -> None:
        self.cluster, self._log = cluster, log
        cluster.set_node_timeout(10)  # a stalled node must not cause a failover
        client = cluster.raw(protocol=2, socket_timeout=30)
        self.harness = stack.enter_context(RelayHarness(database_url, cluster.url, client=client))
        self.harness.make_tables()
        self.relay = self.harness.start(log=log, **SHORT_INTERVALS)
        self.consumers = [self.harness.start(*self.harness.consumer, log=log, **SHORT_INTERVALS) for _ in range(2)]
        self.load = Load(self.harness)
        stack.callback(self.load.end)
        self.wait_for_progress()

    def wait_for_progress(self) -> None:
        """Wait until new events are recorded for every key and all events so far are applied."""
        before = len(self.load.ids)
        eventually(lambda: len(self.load.ids) >= before + 2 * KEYS)
        self._have_applied(set(self.load.ids))

    def _have_applied(self, ids: set[str]) -> None:
        try:
            eventually(lambda: self._applied() >= ids, message="recorded events are applied", poll_seconds=0.1)
        except AssertionError:
            print(self._log.read_text()[-20_000:])
            raise

    def _applied(self) -> set[str]:
        """Events count as applied if the other consumer superseded them with a later version of the key."""
        rows = self.harness.db.execute(
            "SELECT event_id::text FROM public.processed_messages WHERE outcome IN ('applied', 'stale')"
        )
        return {row[0] for row in rows}

    def check(self) -> None:
        """Check that each event was applied once, in key order, and that no process exited."""
        ids = set(self.load.end())
        self._have_applied(ids)
        assert self._applied() == ids
        found = self.harness.violations(*STREAMS)
        found.pop("unpublished", None)  # acknowledged entries lost with a primary are not republished
        assert found == {}
        assert self.harness.dead() == 0
        for stream in STREAMS:
            eventually(lambda s=stream: self.harness.redis.xpending(self.harness.key(s), "ledger")["pending"] == 0)
        assert [process.poll() for process in (self.relay, *self.consumers)] == [None] * 3

    def slots(self, *streams: str) -> list[int]:
        return [key_slot(self.harness.key(stream).encode()) for stream in streams]


@pytest.fixture
def deployment(request: pytest.FixtureRequest, database_url: str, stack: ExitStack, tmp_path: Path) -> Deployment:
    """Use the bundled Valkey, or the server in `redis_servers` that the test names."""
    name = getattr(request, "param", "valkey9")
    program = redis_servers().get(name) or missing(f"no {name}")
    return Deployment(stack, database_url, stack.enter_context(Cluster(program=program)), tmp_path / "log")


@pytest.mark.parametrize("deployment", ["valkey9", pytest.param("redis8", marks=pytest.mark.extended)], indirect=True)
def test_delivery_survives_slot_migration_under_load(deployment: Deployment) -> None:
    """Every lane's slot migrates, and one migration pauses halfway."""
    cluster = deployment.cluster
    for stream, slot in zip(STREAMS, deployment.slots(*STREAMS), strict=True):
        source = cluster.owner(deployment.harness.key(stream))
        for step in cluster.move(slot, source, (source + 1) % cluster.size):
            if stream == STREAMS[0] and step.startswith("moved"):
                time.sleep(0.5)  # the other key of the slot is still at the old node
        assert cluster.owner(deployment.harness.key(stream)) != source
    deployment.wait_for_progress()
    deployment.check()


@pytest.mark.parametrize(
    ("deployment", "behind"),
    [
        pytest.param("valkey9", False, id="valkey9-replica-current", marks=pytest.mark.extended),
        pytest.param("valkey9", True, id="valkey9-replica-behind"),
        pytest.param("redis8", True, id="redis8-replica-behind", marks=pytest.mark.extended),
    ],
    indirect=["deployment"],
)
def test_delivery_survives_a_killed_primary(deployment: Deployment, behind: bool) -> None:
    cluster = deployment.cluster
    victim = cluster.owner(deployment.harness.key(STREAMS[0]))
    replacement = cluster.replica_of(victim)
    if behind:  # replication may have stopped; the markers reveal the loss
        cluster.clients[replacement].execute_command("CONFIG", "SET", "masteruser", "nobody", "masterauth", "wrong")
        cluster.clients[victim].execute_command("CLIENT", "KILL", "TYPE", "replica")
        eventually(lambda: cluster.clients[replacement].role()[3] != "connected")
        deployment.wait_for_progress()
        assert (
            0
            < _length(cluster, replacement, deployment)
            < cluster.clients[victim].xlen(deployment.harness.key(STREAMS[0]))
        )
    cluster.set_node_timeout(1)
    cluster.nodes[victim].kill()
    eventually(lambda: replacement in cluster.primaries(), message="the replica takes over")
    deployment.wait_for_progress()
    deployment.check()


def _length(cluster: Cluster, node: int, deployment: Deployment) -> int:
    """Return the number of entries of lane 0 on a replica."""
    with redis.Redis.from_url(cluster.nodes[node].url, protocol=2) as client:
        client.execute_command("READONLY")
        return int(client.xlen(deployment.harness.key(STREAMS[0])))


def _fail_over(cluster: Cluster, replica: int) -> bool:
    """Attempt a manual failover, which the server abandons after five seconds."""
    if replica not in cluster.primaries():
        cluster.clients[replica].execute_command("CLUSTER", "FAILOVER")
    return eventually(lambda: replica in cluster.primaries(), 10)


def test_delivery_survives_a_manual_failover(deployment: Deployment) -> None:
    cluster = deployment.cluster
    for primary in range(cluster.size):
        replacement = cluster.replica_of(primary)
        eventually(partial(_fail_over, cluster, replacement), 120, "the replica takes over", ignoring=(AssertionError,))
        deployment.wait_for_progress()
    eventually(cluster.well)
    deployment.check()
