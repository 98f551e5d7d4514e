"""A topic or queue that fills Redis pauses alone."""

from __future__ import annotations

import logging
import threading
import uuid
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta

import pytest

from consumer import Order
from outbox import Job, record
from outbox.operations.replay import Selection, replay
from outbox.retry import Stop
from outbox.store import Store
from outbox.transport import replay_stream, topic_of
from outbox.transport.redis import acl
from outbox.transport.redis.backfill import BackfillRequest
from tests.outbox.operations.status import command
from tests.outbox.relay.groups import ManualGroup, eager_relay
from tests.support.cluster import Cluster
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.shards import Shards
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

SMALL = {"maxmemory": "20mb"}
#: A hundred events with this payload take 1 MB.
PAYLOAD = "x" * 10_000


@pytest.fixture
def harness(database_url, own_valkey):
    with RelayHarness(database_url, own_valkey(settings=SMALL).url) as created:
        yield created


def write(harness, megabytes, topic=TOPIC, payload=PAYLOAD):
    count = megabytes * 1_000_000 // len(payload)
    events = [harness.event(topic=topic, key=f"k{n % 50}", payload=payload) for n in range(count)]
    with harness.db.transaction():
        for start in range(0, count, 1000):
            record(harness.db, *events[start : start + 1000])
    return [str(event.id) for event in events]


def paused(harness):
    return {topic_of(stream) for (stream,) in harness.db.execute("SELECT stream FROM outbox_pause")}


def logged(caplog, action):
    return [line for line in caplog.records if getattr(line, "action", None) == action]


def assert_others_flow(harness, relay):
    harness.write(3, topic="orders")
    harness.write(3, topic="queue/orders")
    counts = relay()
    assert counts.published + counts.repaired >= 6
    assert not paused(harness) & {"orders", "queue/orders"}


@pytest.mark.core
def test_stopped_topics_and_queues_pause_one_after_another(harness):
    relay = eager_relay(harness, lanes={"clicks": 8})
    ManualGroup(harness)
    megabytes = {TOPIC: 16, "clicks": 6, "queue/mail": 4, "audit": 3}
    for topic, size in megabytes.items():
        write(harness, size, topic)
        relay()
        assert_others_flow(harness, relay)
    assert paused(harness) == set(megabytes)

    length = harness.length()
    assert_others_flow(harness, eager_relay(harness, lanes={"clicks": 8}))
    assert (paused(harness), harness.length()) == (set(megabytes), length), "another relay keeps the pauses"

    report = " ".join(command(harness, "status").stdout.split())
    assert f"outbox drop-group wallet --topic {TOPIC}" in report
    for source in ("topic clicks", "queue mail", "topic audit"):
        assert report.count(f"publishing to {source}") == 1


def test_returning_consumer_drains_the_backlog_with_one_warning(harness, caplog):
    caplog.set_level(logging.INFO, "outbox.streams")
    relay = eager_relay(harness)
    group = ManualGroup(harness)
    ids = write(harness, 20)
    relay()
    received = []

    def is_drained():
        received.extend(group.take(200))
        relay()
        return len(received) >= len(ids)

    eventually(is_drained)
    assert received == ids
    assert len(logged(caplog, "stream_paused")) == len(logged(caplog, "stream_resumed")) == 1
    assert not logged(caplog, "memory_usage_denied")


def test_acknowledged_entries_and_foreign_keys_pause_nothing(harness, caplog):
    for number in range(600):
        harness.redis.set(f"cache:{number}", PAYLOAD)
    relay = eager_relay(harness)
    group = ManualGroup(harness)
    for _ in range(10):
        ids = write(harness, 1)
        relay()
        assert group.take() == ids
    assert not logged(caplog, "stream_paused")


def test_nothing_is_measured_while_memory_is_plentiful(harness):
    write(harness, 1)
    eager_relay(harness)()
    assert "cmdstat_memory|usage" not in harness.redis.info("commandstats")


def test_delayed_jobs_pause_their_queue_only_near_the_limit(harness):
    relay = eager_relay(harness)
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    for expected in (set(), {"queue/mail"}):
        with harness.db.transaction():
            record(harness.db, *(Job(queue="mail", type="send", payload=PAYLOAD, run_at=tomorrow) for _ in range(750)))
        relay()
        assert paused(harness) == expected
    assert_others_flow(harness, relay)


def test_sizes_are_estimated_if_memory_usage_is_denied(harness, caplog):
    harness.redis.execute_command(*acl.users()[0].split(), "-memory|usage", ">secret")
    relay = eager_relay(harness, redis_url=harness.redis_url.replace("://", "://outbox_relay:secret@"))
    write(harness, 10)
    write(harness, 7, "queue/mail")
    relay()
    assert paused(harness) == {TOPIC, "queue/mail"}
    assert_others_flow(harness, relay)
    assert len(logged(caplog, "memory_usage_denied")) == 1


def test_only_an_unread_paused_topic_expires(harness, caplog):
    ManualGroup(harness)
    relay = harness.relay(batch_rows=5, max_stream_length=5, check_seconds=0.001, trim_seconds=0.001)
    for topic in ("audit", TOPIC, "queue/mail"):
        harness.write(40, topic=topic)
    drain(relay)
    assert paused(harness) == {"audit", TOPIC, "queue/mail"}
    published = harness.ids("audit")
    eager_relay(harness, max_stream_length=5)()
    assert harness.ids("audit") == published
    recorded = harness.outbox("audit")
    harness.db.execute("UPDATE outbox SET created_at = now() - interval '30 days'")
    harness.db.execute(
        "UPDATE outbox_batch SET sealed_at = now() - interval '30 days', sealed_by = pg_current_xact_id()"
    )
    recent = harness.write(2, topic="audit")

    def has_expired():
        eager_relay(harness, max_stream_length=5)()  # a new relay applies retention at once
        return harness.outbox("audit") == recent

    eventually(has_expired)
    assert {line.stream for line in logged(caplog, "unread_events_expire")} == {"audit"}
    assert len(harness.outbox()) == len(harness.outbox("queue/mail")) == 40
    relay = eager_relay(harness)
    eventually(lambda: relay() and harness.ids("audit")[-2:] == recent)
    remaining = harness.ids("audit")
    assert set(remaining).isdisjoint(published)
    assert remaining == (recorded + recent)[-len(remaining) :], "a first consumer finds no hole"
    assert not logged(caplog, "entries_missing")


def test_a_full_cluster_node_pauses_only_its_streams(database_url):
    with (
        Cluster(2, replicas=False, settings=SMALL) as cluster,
        RelayHarness(database_url, cluster.url, client=cluster.raw()) as harness,
    ):
        for topic in ("a", "b"):  # slots 15495 and 3300
            harness.write(topic=topic)
        relay = eager_relay(harness)
        relay()
        client = cluster.clients[0]
        for number in range(1600):
            client.set(f"{{b}}:cache:{number}", PAYLOAD)
        relay()
        assert paused(harness) == {"b"}

        transport = harness.transport()
        for name in ("search", "mail"):  # their replay streams have the slots 612 and 8970
            transport.open(name, ["a"])
            transport.ack(name, transport.read(name, "one", ["a"], 10, 0.01))
        relay()
        for name in ("search", "mail"):
            transport.backfills.send(name, "a", BackfillRequest(uuid.uuid4(), "publish"))
        eventually(lambda: relay() and harness.ids(replay_stream("a", "mail")), 15)
        assert not harness.ids(replay_stream("a", "search"))

        stopping = Stop()
        deadline = threading.Timer(30, stopping.set)
        deadline.start()
        try:
            steps = replay(Store(), harness.db, transport, harness.settings(), Selection(topic="a"), stopping=stopping)
            assert list(steps)
        finally:
            deadline.cancel()
        assert not stopping.is_set(), "a replay does not wait for another node"


@pytest.mark.parametrize(
    ("deployment", "megabytes"),
    [
        ("two outboxes", 20),
        *(pytest.param(name, 200, marks=pytest.mark.extended) for name in ("standalone", "cluster", "two outboxes")),
    ],
)
def test_stopped_consumer_delays_no_other_and_misses_nothing(
    deployment, megabytes, other_databases, own_valkey, monkeypatch, caplog
):
    with ExitStack() as stack:
        if deployment == "cluster":
            cluster = stack.enter_context(Cluster(replicas=False, settings=SMALL))
            url = cluster.url
            monkeypatch.setattr(
                "tests.support.shards.Shard.__init__",
                lambda *arguments: RelayHarness.__init__(*arguments, client=cluster.raw()),
            )
        else:
            url = own_valkey(settings=SMALL).url
        shards = Shards(stack, other_databases, url, "")
        lanes = {TOPIC: 4 if deployment == "cluster" else 1}
        for name in ("eu", "us") if deployment == "two outboxes" else (None,):
            shards.publish(shards.add(name, lanes=lanes, check_seconds=1, trim_seconds=5))
        with closing(shards.worker(order=Order.KEY, lanes=lanes)) as worker:
            shards.apply(worker)

        for shard in shards.all:
            for _ in range(megabytes // len(shards.all) // 10):
                shards.ids += write(shard, 10, payload=PAYLOAD * 5)
            drain(shard.running)
            assert paused(shard) == {TOPIC}
            for each in shards.all:
                assert_others_flow(each, lambda each=each: drain(each.running))

        worker = shards.worker(order=Order.KEY, lanes=lanes)
        for count in range(0, len(shards.ids), 200):  # each step has its own deadline
            shards.run(worker, until=lambda count=count: len(shards.origins) > count)
        shards.apply(worker)
        versions = {}
        for event_id, key, version in shards.own.db.execute(
            "SELECT event_id::text, key, version FROM effects ORDER BY number"
        ):
            versions.setdefault((shards.origins[event_id], key), []).append(version)
        assert all(each == sorted(each) for each in versions.values())
        assert {topic_of(line.stream) for line in logged(caplog, "stream_paused")} == {TOPIC}
