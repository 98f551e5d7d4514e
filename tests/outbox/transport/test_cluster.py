"""Relay and consumer processes survive slot migration and failover (case O-91)."""

from __future__ import annotations

import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.crc import key_slot

from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.claims import PendingScanner
from outbox import Job, doctor
from outbox.embedded import redis_servers
from outbox.errors import StreamUnusable, TransportUnavailable
from outbox.transport import Delivery, ListTransport, StreamTransport, streams_of
from pytest_outbox import missing
from tests.support.cluster import Cluster
from tests.support.relay_harness import TOPIC, RelayHarness, drain, ledger
from tests.support.transports import marker, part
from tests.support.versions import DEFAULT_SERVER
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
def test_o_91_slots_migrate_under_load(deployment: Deployment) -> None:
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
def test_o_91_a_primary_is_killed(deployment: Deployment, behind: bool) -> None:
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


def test_o_91_manual_failover(deployment: Deployment) -> None:
    cluster = deployment.cluster
    for primary in range(cluster.size):
        replacement = cluster.replica_of(primary)
        eventually(partial(_fail_over, cluster, replacement), 120, "the replica takes over", ignoring=(AssertionError,))
        deployment.wait_for_progress()
    eventually(cluster.well)
    deployment.check()


# --- single-node failures ---


@pytest.fixture
def primaries(stack: ExitStack) -> Cluster:
    """Three primaries without replicas, each of which keeps serving if another fails."""
    cluster = stack.enter_context(Cluster(replicas=False, settings={"cluster-require-full-coverage": "no"}))
    cluster.set_node_timeout(120)  # a stalled node must not count as failed
    return cluster


@pytest.fixture
def shared(clusters: Callable[[str], Cluster]) -> Iterator[Cluster]:
    """The session's cluster, for tests that stop no node and move no slot."""
    cluster = clusters(DEFAULT_SERVER)
    yield cluster
    for client in cluster.clients:
        client.flushall()
        client.config_set("maxmemory", 0, "maxmemory-policy", "noeviction")


def transport(stack: ExitStack, cluster: Cluster, **options: Any) -> StreamTransport:
    return close_on_exit(stack, StreamTransport.from_url(cluster.url, **({"timeout_seconds": 30} | options)))


def close_on_exit(stack: ExitStack, created: Any) -> Any:
    stack.callback(created.close)
    return created


def streams_by_node(cluster: Cluster) -> dict[int, list[str]]:
    found: dict[int, list[str]] = {number: [] for number in range(cluster.size)}
    for stream in STREAMS:
        found[cluster.owner(f"{{{stream}}}")].append(stream)
    assert all(found.values())
    return found


def test_unavailable_node_stops_only_its_streams(stack: ExitStack, primaries: Cluster, database_url: str) -> None:
    """A node is killed and restarts empty. Other streams continue throughout, and its own streams recover."""
    lost = set(streams_by_node(primaries)[0])
    harness = stack.enter_context(RelayHarness(database_url, primaries.url, client=primaries.raw(protocol=2)))
    harness.make_tables()
    relay = harness.relay(lanes={TOPIC: LANES}, check_seconds=0.01)
    settings = ConsumerSettings(
        database_url=database_url,
        redis_url=primaries.url,
        lanes={TOPIC: LANES},
        block_seconds=0.05,
        check_seconds=0.05,
    )
    worker = close_on_exit(stack, Worker(ledger, settings))

    def write() -> set[str]:
        return {event for key in range(60) for event in harness.write(1, key=f"k{key}")}

    def consumed() -> set[str]:
        worker.run_once()
        return set(harness.effects())

    all_ids = write()
    drain(relay)
    eventually(lambda: consumed() == all_ids)
    primaries.nodes[0].kill()
    more = write()
    relay.run_once()
    elsewhere = {event for stream in set(STREAMS) - lost for event in map(bytes.decode, _ids(harness, stream))}
    assert len(elsewhere & more) > 10
    eventually(lambda: consumed() >= elsewhere, ignoring=(TransportUnavailable,))
    assert harness.effects().keys() == all_ids | elsewhere
    primaries.nodes[0].start()
    eventually(lambda: relay.run_once().behind == 0, ignoring=(TransportUnavailable,))
    eventually(lambda: consumed() == all_ids | more, ignoring=(TransportUnavailable,))
    assert harness.effects() == Counter(dict.fromkeys(all_ids | more, 1))


def _ids(harness: RelayHarness, stream: str) -> list[bytes]:
    return [fields[b"id"] for _, fields in harness.redis.xrange(harness.key(stream))]


def test_node_failure_is_reported_per_stream(stack: ExitStack, primaries: Cluster) -> None:
    subject, by_node = transport(stack, primaries), streams_by_node(primaries)
    subject.publish([part(1, stream=stream) for stream in STREAMS])
    subject.open("wallet", STREAMS)
    unavailable, healthy = by_node[0][0], by_node[1][0]
    while sum(subject.inspect(stream).groups[0].pending for stream in STREAMS) < LANES:
        subject.read("wallet", "one", STREAMS, 10, 0)
    primaries.nodes[0].kill()
    found, _, _ = PendingScanner(subject, "wallet", "two", 0).claim(STREAMS, 10)
    assert {delivery.stream for delivery in found} == {*by_node[1], *by_node[2]}
    replies = subject.markers(STREAMS)
    assert {stream for stream, reply in replies.items() if reply == marker(1)} == {*by_node[1], *by_node[2]}
    assert all(isinstance(replies[stream], StreamUnusable) for stream in by_node[0])
    assert set(subject.open("wallet", STREAMS)) == set(by_node[0])
    for call in (subject.info, subject.inspect, lambda stream: subject.claim("wallet", "one", stream, 0, 10)):
        call(healthy)
        with pytest.raises(StreamUnusable):
            call(unavailable)
    assert subject.memory_share() is None
    for node in primaries.nodes[1:]:
        node.kill()
    with pytest.raises(TransportUnavailable):
        subject.markers(STREAMS)
    with pytest.raises(TransportUnavailable):
        subject.read("wallet", "one", STREAMS, 10, 0.1)
    for node in primaries.nodes:
        node.start()
    eventually(lambda: subject.markers(STREAMS) == dict.fromkeys(STREAMS), ignoring=(TransportUnavailable,))


def test_cluster_without_full_coverage_is_unavailable(stack: ExitStack) -> None:
    """With cluster-require-full-coverage, losing a primary without a replica stops all nodes."""
    cluster = stack.enter_context(Cluster(replicas=False))
    cluster.set_node_timeout(120)
    subject = transport(stack, cluster)
    subject.publish([part(1, stream=stream) for stream in STREAMS])
    healthy = streams_by_node(cluster)[1][0]
    cluster.set_node_timeout(1)
    cluster.nodes[0].kill()
    eventually(lambda: "cluster_state:fail" in cluster.clients[1].execute_command("CLUSTER", "INFO"))
    with pytest.raises(TransportUnavailable) as raised:
        subject.markers([healthy])
    assert raised.value.code == "CLUSTERDOWN"
    cluster.nodes[0].start()
    eventually(lambda: subject.markers([healthy]) == {healthy: marker(1)}, ignoring=(TransportUnavailable,))


def test_unresponsive_node_enters_cooldown(
    stack: ExitStack, primaries: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.transport.redis.cluster._COOLDOWN_SECONDS", 3600)
    subject, by_node = transport(stack, primaries, block_seconds=0), streams_by_node(primaries)
    subject.publish([part(1, stream=stream) for stream in STREAMS])
    # Only the paused node gets a short timeout, because one timeout of another node would start its cooldown too.
    nodes, host = subject._servers, ("127.0.0.1", primaries.nodes[0].port)
    nodes._servers.pop(host).close()
    with monkeypatch.context() as patch:
        patch.setitem(nodes._options, "socket_timeout", 0.2)
        nodes._server(host)
    primaries.nodes[0].pause()
    stack.callback(primaries.nodes[0].resume)
    for _ in range(5):
        replies = subject.markers(STREAMS)
        assert [replies[stream] for stream in by_node[1]] == [marker(1)] * len(by_node[1])
        assert isinstance(replies[by_node[0][0]], StreamUnusable)
        primaries.nodes[0].resume()  # the node would now respond, so further errors show that it is skipped


def test_migrating_slot(stack: ExitStack, primaries: Cluster) -> None:
    """Keys are found on either node. A stream is unusable only while its two keys are on different nodes."""
    subject, reader = transport(stack, primaries), transport(stack, primaries)
    subject.publish([part(1, stream=stream) for stream in STREAMS])
    reader.open("wallet", STREAMS)
    stream, other = streams_by_node(primaries)[0][0], streams_by_node(primaries)[1][0]
    slot, seq, read = key_slot(f"{{{stream}}}".encode()), 1, 0
    for step in primaries.move(slot, 0, 1):
        key_counts = {
            number: primaries.clients[number].execute_command("CLUSTER", "COUNTKEYSINSLOT", slot) for number in (0, 1)
        }
        migrating, others = subject.publish([part(seq + 1, marker(seq), stream=s) for s in (stream, other)])
        assert others == marker(seq + 1), step
        if key_counts == {0: 1, 1: 1}:
            assert isinstance(migrating, StreamUnusable), step
            assert migrating.code == "TRYAGAIN"
            assert isinstance(subject.markers([stream])[stream], StreamUnusable)
            primaries.clients[0].execute_command("PING")
            subject.publish([part(seq + 1, marker(seq + 1), stream=other, marker=marker(seq))])  # unchanged
        else:
            assert migrating == marker(seq + 1), step
            seq += 1
        read += len(reader.read("wallet", "one", [stream], 100, 0))  # a single key is reachable at every step
        assert read == seq
    assert primaries.owner(f"{{{stream}}}") == 1


def test_o_91_queue_waits_for_slot_migration(stack: ExitStack, primaries: Cluster) -> None:
    """Scripts are rejected while the keys are split between nodes, so every job runs once."""
    subject, stream = close_on_exit(stack, ListTransport.from_url(primaries.url, timeout_seconds=30)), "queue/moved"
    subject.open("mailer", [stream])
    jobs = [Job(queue="moved", type="send", payload=n, priority=p) for n in range(5) for p in ("high", "low", "normal")]
    subject.enqueue(jobs)
    key = f"{{{stream}}}"
    source = primaries.owner(key)
    done, refused, held = Counter[str](), Counter[str](), list[Delivery]()
    for _ in primaries.move(key_slot(key.encode()), source, (source + 1) % 3):
        for step in ("claim", "ack"):
            try:
                if step == "claim":
                    held += subject.read("mailer", "one", [stream], 1, 0)
                elif held:
                    if not subject.renew("mailer", "one", held[:1]):
                        continue
                    subject.ack("mailer", held[:1])
                    if subject.job("moved", uuid.UUID(held[0].fields[b"id"].decode())).status == "completed":  # type: ignore[union-attr]
                        done[held.pop(0).receipt.partition(":")[0]] += 1
            except StreamUnusable as error:
                refused[error.code] += 1
    assert refused.keys() == {"TRYAGAIN"}
    assert refused["TRYAGAIN"] > 15, "throughout the test"
    found = [*subject.read("mailer", "one", [stream], 100, 0), *held]
    subject.ack("mailer", found)
    done.update(delivery.receipt.partition(":")[0] for delivery in found)
    assert done == Counter(str(job.id) for job in jobs)
    state = subject.inspect(stream)
    assert (state.length, state.missing) == (0, 0)


def test_scripts_are_reloaded_on_one_node(stack: ExitStack, shared: Cluster) -> None:
    subject = transport(stack, shared)
    subject.publish([part(1, stream=stream) for stream in STREAMS])
    shared.clients[1].script_flush()
    replies = subject.publish([part(seq, marker(seq - 1), stream=stream) for seq in (2, 3) for stream in STREAMS])
    assert replies == [marker(2)] * LANES + [marker(3)] * LANES


def test_memory_share_reports_fullest_node(stack: ExitStack, shared: Cluster) -> None:
    subject = transport(stack, shared)
    for client, limit in zip(shared.clients, (1 << 30, 64 << 20, 1 << 30), strict=True):
        client.config_set("maxmemory", limit)
    share = subject.memory_share()
    used = int(shared.clients[1].info("memory")["used_memory"])
    assert share == pytest.approx(used / (64 << 20), rel=0.2)


def test_close_releases_prefetched_entries(stack: ExitStack, shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.transport.redis.reads._CLOSE_SECONDS", 60)
    subject, other = transport(stack, shared, block_seconds=3600), transport(stack, shared)
    subject.open("wallet", STREAMS)
    first, *others = STREAMS
    other.publish([part(1, stream=first)])
    (got,) = subject.read("wallet", "one", STREAMS, 10, 3600)
    assert got.stream == first
    other.publish([part(1, stream=stream) for stream in others])  # reads of these streams are still blocked
    eventually(lambda: sum(other.inspect(s).groups[0].pending for s in STREAMS) == LANES)
    subject.close()
    claimed = [d for stream in STREAMS for d in other.claim("wallet", "two", stream, 60, 10).deliveries]
    assert {d.stream for d in claimed} == set(others)
    assert {d.count for d in claimed} == {1}


def test_entry_in_any_stream_wakes_reader(stack: ExitStack, shared: Cluster) -> None:
    """The read returns while the reads of the other streams are still blocked."""
    subject, other = transport(stack, shared, block_seconds=3600), transport(stack, shared)
    subject.open("wallet", STREAMS)
    for seq in range(1, 4):
        for stream in STREAMS:
            batch = [part(seq, marker(seq - 1) if seq > 1 else None, stream=stream)]
            timer = threading.Timer(0.02, other.publish, [batch])
            timer.start()
            (found,) = subject.read("wallet", "one", STREAMS, 10, 3600)
            assert found.stream == stream
            timer.join()


def test_doctor_checks_every_node(stack: ExitStack, shared: Cluster, database_url: str) -> None:
    harness = stack.enter_context(RelayHarness(database_url, shared.url, client=shared.raw(protocol=2)))
    shared.clients[2].config_set("maxmemory-policy", "allkeys-lru")
    findings = doctor.examine(harness.settings())
    (found,) = [each for each in findings if each.code == "redis-eviction"]
    assert found.level == "error"
    assert f"127.0.0.1:{shared.nodes[2].port}" in found.what
    assert "allkeys-lru" in found.what
    (found,) = [each for each in findings if each.code == "redis-cluster"]
    assert found.level == "ok"
    assert [each.level for each in findings if each.code == "redis-rights"] == ["ok"]
    (standalone,) = [
        e for e in doctor.examine(harness.settings(redis_url=shared.nodes[0].url)) if e.code == "redis-cluster"
    ]
    assert "redis+cluster://" in standalone.do


def test_standalone_url_for_cluster_node_is_reported(stack: ExitStack, shared: Cluster) -> None:
    standalone = close_on_exit(stack, StreamTransport.from_url(shared.nodes[0].url))
    replies = standalone.markers(STREAMS)
    assert None in replies.values()
    assert any(isinstance(a, StreamUnusable) and "redis+cluster://" in str(a) for a in replies.values())


@pytest.mark.parametrize("name", sorted(redis_servers()))
def test_cluster_url_for_standalone_server_is_reported(name: str, own_valkey: Callable[..., Any]) -> None:
    subject = StreamTransport.from_url(own_valkey(name).url.replace("redis://", "redis+cluster://"))
    with pytest.raises(TransportUnavailable, match="cluster support disabled"):
        subject.markers(["a"])
    subject.close()
