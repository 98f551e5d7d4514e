"""The cluster client: failures of single nodes, migrating slots, blocking reads and diagnostics."""

from __future__ import annotations

import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import pytest
from redis.crc import key_slot

from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, doctor
from outbox.embedded import redis_servers
from outbox.errors import StreamUnusable, TransportUnavailable
from outbox.transport import Delivery, ListTransport, StreamTransport, streams_of
from tests.outbox.transport.transports import marker, part
from tests.support.cluster import Cluster
from tests.support.relay_harness import TOPIC, RelayHarness, drain, ledger
from tests.support.versions import DEFAULT_SERVER
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

LANES = 8
STREAMS = streams_of(TOPIC, LANES)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as found:
        yield found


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
    assert all(subject.claim("wallet", "two", stream, 0, 10).deliveries for stream in [*by_node[1], *by_node[2]])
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


def test_node_that_cannot_list_lost_events_stops_only_its_streams(
    stack: ExitStack, primaries: Cluster, database_url: str
) -> None:
    harness = stack.enter_context(RelayHarness(database_url, primaries.url, client=primaries.raw(protocol=2)))
    relay = harness.relay(lanes={TOPIC: LANES})
    harness.fill(60, keys=60)
    drain(relay)
    position, seq = harness.one("SELECT max(position), (SELECT max(seq) FROM outbox_batch) FROM outbox")
    harness.fill(60, keys=60)
    drain(relay)
    relay.close()
    harness.db.execute("DELETE FROM outbox WHERE position > %s", (position,))
    harness.db.execute("DELETE FROM outbox_stream WHERE seq > %s", (seq,))
    harness.db.execute("DELETE FROM outbox_batch WHERE seq > %s", (seq,))
    by_node = streams_by_node(primaries)
    node = next(number for number in by_node if not primaries.clients[number].keys("*lease*"))
    others = [stream for number in by_node if number != node for stream in by_node[number]]
    before = sum(map(harness.length, others))
    primaries.clients[node].config_set("min-replicas-to-write", 1)
    relay = harness.relay(lanes={TOPIC: LANES})
    harness.fill(60, keys=60)
    eventually(lambda: relay.run_once().sealed and sum(map(harness.length, others)) > before)
    assert primaries.clients[node].keys("*:lost") == []
    primaries.clients[node].config_set("min-replicas-to-write", 0)
    eventually(lambda: relay.run_once() and primaries.clients[node].keys("*:lost"))


def test_migrating_slot(stack: ExitStack, primaries: Cluster) -> None:
    """Keys are found on either node. Scripts wait until the new node owns the slot, because ``:late`` is missing."""
    subject, reader = transport(stack, primaries), transport(stack, primaries)
    subject.publish([part(1, stream=stream) for stream in STREAMS])
    reader.open("wallet", STREAMS)
    stream, other = streams_by_node(primaries)[0][0], streams_by_node(primaries)[1][0]
    slot, seq, read = key_slot(f"{{{stream}}}".encode()), 1, 0
    for step in primaries.move(slot, 0, 1):
        migrating, others = subject.publish([part(seq + 1, marker(seq), stream=s) for s in (stream, other)])
        assert others == marker(seq + 1), step
        if step.startswith(("migrating", "moved")):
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


@pytest.mark.parametrize("last", ["", ":relay", ":late"])
def test_late_publication_does_not_abort_a_slot_migration(stack: ExitStack, primaries: Cluster, last: str) -> None:
    """If the target created a key that the source still has, `MIGRATE` would fail with BUSYKEY."""
    subject, stream = transport(stack, primaries), streams_by_node(primaries)[0][0]
    subject.publish([replace(part(1, stream=stream), delay_ms=5)])
    second = replace(part(2, marker(1), stream=stream), delay_ms=5)
    key = f"{{{stream}}}"
    early = [f"{key}{suffix}" for suffix in ("", ":relay", ":late") if suffix != last]
    for step in primaries.move(key_slot(key.encode()), 0, 1):
        if step == "migrating":
            target = ("127.0.0.1", primaries.nodes[1].port)
            primaries.clients[0].execute_command("MIGRATE", *target, "", 0, 5000, "KEYS", *early)
            subject.publish([second])
    assert subject.publish([second]) == [marker(2)]
    assert [primaries.clients[1].xlen(name) for name in (key, f"{key}:late")] == [2, 2]


def test_queue_waits_for_slot_migration(stack: ExitStack, primaries: Cluster) -> None:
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
