"""Every source of deliveries stops at a size, however small the earlier events were."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import psycopg
import pytest
import redis

from consumer import Consumer
from consumer.ledger import Ledger
from consumer.ledger.retries import LEASED_BYTES, ScheduledRetry
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.batch_size import FETCH_BYTES
from outbox import Job
from outbox.envelope import uuid7
from outbox.transport import Delivery, Router, streams_of
from outbox.transport.types import READ_BYTES, bytes_of
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually

LARGE = b'"%b"' % (b"x" * 1_000_000)
LIMIT = READ_BYTES + 17 * len(LARGE)


def fields(data: bytes) -> Any:
    return {b"id": str(uuid7()).encode(), b"type": b"e", b"data": data}


@pytest.fixture
def client(redis_url: str, prefix: str) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(redis_url) as client:
        yield client
        client.delete(prefix, *client.scan_iter(f"{prefix}*", count=1000))


@pytest.mark.long
@pytest.mark.parametrize("number", [pytest.param(1, marks=pytest.mark.extended), 4])
@pytest.mark.parametrize("kind", ["stream", "queue"])
def test_reads_and_claims(client, redis_url, prefix, start, kind, number):
    streams = [f"queue/q{n}" if kind == "queue" else f"t{n}" for n in range(number)]
    with closing(Router.from_url(redis_url, prefix=prefix, timeout_seconds=60)) as router:
        router.open("group", streams)
        sent: dict[str, list[bytes]] = {stream: [] for stream in streams}
        for n, data in enumerate([b"1"] * 80 + [LARGE] * 48 + [b"1"] * 8):
            stream, entry = streams[n % number], fields(data)
            if kind == "queue":
                job = Job(queue=stream.removeprefix("queue/"), type="e", payload=data, content_type="text/plain")
                entry[b"id"] = str(job.id).encode()
                router.lists.enqueue([job])
            else:
                client.xadd(f"{prefix}{{{stream}}}", entry)
            sent[stream].append(entry[b"id"])
        received: dict[str, list[bytes]] = {stream: [] for stream in streams}
        while found := router.read("group", "dead", streams, 2000, 0):
            assert kind == "stream" or bytes_of(found) <= LIMIT  # the worker reads streams in pages
            for delivery in found:
                received[delivery.stream].append(delivery.fields[b"id"])
        assert received == sent
        names = [stream.removeprefix("queue/") for stream in streams]
        consumer = Consumer("group", **{"queues" if kind == "queue" else "topics": names})
        consumer.ignore("e")
        claim, claimed = router.claim, list[Delivery]()

        def claim_all(group, name, stream, _idle_seconds, _count, cursor):
            """Claim at once, and as many as if the worker had seen only small events."""
            found = claim(group, name, stream, 0, 2000, cursor)
            assert found.missing == []
            claimed.extend(found.deliveries)
            return found

        def run_once():
            before = len(claimed)
            done.update(worker.run_once())
            assert bytes_of(claimed[before:]) <= LIMIT
            return done.total() >= 136

        router.claim = claim_all
        worker, done = start(consumer, router, claim_seconds=600), Counter()
        eventually(run_once)
        worker.close()
        assert len({delivery.fields[b"id"] for delivery in claimed}) == len(claimed) == 136


@pytest.mark.long
@pytest.mark.parametrize("count", [1, pytest.param(8, marks=pytest.mark.extended), 100])
def test_worker_reads_in_pages(database_url: str, redis_url: str, count: int) -> None:
    consumer, batches, transport = Consumer("group", topics=["t"]), [], MemoryTransport()
    consumer.on_batch("e")(lambda events, session: batches.append(sum(len(event.data) for event in events)))
    lanes = streams_of("t", count)
    given: Any = {"database_url": database_url, "redis_url": redis_url, "lanes": {"t": count}, "block_seconds": 0.01}
    with closing(Worker(consumer, ConsumerSettings(**given), transport=transport)) as worker:
        for data, events, most in ((b"1", 400, 400), (LARGE, 200, 17 + 96)):  # small events raise the read count
            for n in range(events):
                transport.add(lanes[n % count], fields(data))
            applied = 0
            while done := worker.run_once().total():
                applied += done
                eventually(lambda: "read-ahead" not in {thread.name for thread in threading.enumerate()})
                assert done + sum(transport.pending("group", lane) for lane in lanes) <= most
            assert applied == events
    assert max(batches) <= FETCH_BYTES


def test_crash_recovery_reads_only_the_dead_workers_entries(client: redis.Redis, redis_url: str, prefix: str) -> None:
    with closing(Router.from_url(redis_url, prefix=prefix)) as router:
        router.open("group", ["t"])
        for owner, data in (("dead", b"1"), ("live", LARGE), ("dead", b"2")):
            client.xadd(f"{prefix}{{t}}", fields(data))
            router.read("group", owner, ["t"], 1, 0)
        assert [delivery.fields[b"data"] for delivery in router.left("group", "dead", "t", 10)] == [b"1", b"2"]


@pytest.mark.long
def test_retries_are_leased_by_uncompressed_size(database_url: str) -> None:
    retries = Ledger("group").retries
    with psycopg.connect(database_url, autocommit=True) as connection:
        deliveries = [Delivery("t", f"{n}-0", fields(LARGE)) for n in range(20)]
        retries.schedule(connection, [ScheduledRetry(each, each.event(), "failed", 0) for each in deliveries])
        first, second = (retries.lease(connection, 60, 2000)[0] for _ in range(2))
    assert LEASED_BYTES <= bytes_of(first) < LEASED_BYTES + len(LARGE)
    assert [row.receipt for row in first + second] == [each.receipt for each in deliveries]


@pytest.mark.long
def test_concurrent_worker_reads_one_fetch_of_large_events_at_a_time(start, monkeypatch) -> None:
    consumer = Consumer("group", topics=["t"])
    consumer.on_batch("e")(lambda events, session: None)
    transport = MemoryTransport()
    read = transport.read
    sizes = []

    def measured_read(*arguments: Any) -> list[Delivery]:
        found = read(*arguments)
        sizes.append(bytes_of(found))
        return found

    monkeypatch.setattr(transport, "read", measured_read)
    worker = start(consumer, transport, concurrency=2, claim_seconds=600)
    for _ in range(30):
        transport.add("t", fields(LARGE))
    done = Counter()
    eventually(lambda: done.update(worker.run_once()) or done.total() == 30)
    assert 0 < max(sizes) <= FETCH_BYTES
