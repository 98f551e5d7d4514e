"""Publishing: wire format, lanes and key names."""

from __future__ import annotations

import re
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import ClassVar

import pytest
import redis

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, InvalidEvent, Writer, record
from outbox.embedded import ValkeyServer
from outbox.errors import SettingsError, TransportError, TransportUnavailable
from outbox.postgres import schema as schemas
from outbox.relay import Counts
from outbox.store import Store
from outbox.telemetry import Measurement, Published
from outbox.transport import Marker, Part, StreamTransport, stream_of
from tests.support.relay_harness import TOPIC, RelayHarness, drain, version_order
from tests.support.waiting import eventually

_AUXILIARY_KEY = re.compile(r"\{:lease:|\{@consumers\}|\}:backfill$|\}:checkpoints:")
TOPICS = ["a", "a.processing", "a/delayed", "a-dead", "relay", "0", "a/0"]

SEPARATED = ["a:processing", "a:0", "a:@reports", "a:relay", "b{x}", "{a}", " ", "a b", "", "\n", "a\x00"]


@pytest.mark.long
def test_all_event_fields_are_published_unchanged(harness: RelayHarness) -> None:
    raw = bytes(range(256))
    full = harness.event(
        key="é:{}",
        version=2**63 - 1,
        id=uuid.UUID(int=7),
        payload=raw,
        content_type="application/octet-stream",
        time=datetime(2026, 2, 3, 4, 5, 6, 789012, UTC),
        source="/bank/é",
        headers={"traceparent": "00-1", "tenant": "ü"},
    )
    plain = harness.event(key=None, version=None, payload={"amount": 10**30, "text": "é\u0000"})
    with harness.db.transaction():
        record(harness.db, full, plain)
    drain(harness.relay())
    first, second = (fields for _, fields in harness.redis.xrange(harness.key()))
    assert first == {
        b"data": raw,
        b"id": str(uuid.UUID(int=7)).encode(),
        b"type": b"credited",
        b"subject": "é:{}".encode(),
        b"version": b"9223372036854775807",
        b"datacontenttype": b"application/octet-stream",
        b"time": b"2026-02-03T04:05:06.789012Z",
        b"source": "/bank/é".encode(),
        b"traceparent": b"00-1",
        b"tenant": "ü".encode(),
    }
    label = harness.transport().markers([TOPIC])[TOPIC].label.encode()  # type: ignore[union-attr]
    assert second == {b"data": plain.data, b"id": str(plain.id).encode(), b"type": b"credited", b"batch": label}
    assert label.startswith(b"1:")


@pytest.mark.long
def test_publishing_continues_after_a_script_flush(own_valkey: Callable[..., ValkeyServer], database_url: str) -> None:
    server = own_valkey()
    with RelayHarness(database_url, server.url) as harness:
        relay = harness.relay()
        for number in range(6):
            harness.write(3)
            harness.redis.script_flush()
            drain(relay)
            assert harness.length() == 3 * (number + 1)
        server.kill()
        server.start()  # loses all data and cached scripts
        harness.write(2)
        eventually(lambda: drain(relay) and harness.length() == 20, ignoring=(TransportUnavailable,))
        assert harness.ids() == harness.outbox()


@pytest.mark.long
def test_lanes_keep_each_key_in_order_and_cannot_be_changed(harness: RelayHarness) -> None:
    for number in range(40):
        harness.write(key=f"k{number % 8}", topic="pay")
    drain(harness.relay(lanes={"pay": 3}, batch_rows=7))
    lanes = {f"pay:{lane}": harness.entries(f"pay:{lane}") for lane in range(3)}
    assert sum(map(len, lanes.values())) == 40
    for stream, entries in lanes.items():
        for key, versions in version_order(entries).items():
            assert stream_of("pay", key, 3) == stream
            assert versions == sorted(versions)
    harness.redis.delete(*map(harness.key, lanes))
    harness.write(key="k1", topic="pay")
    for changed in ({"pay": 2}, {}):
        with pytest.raises(SettingsError, match=r"OUTBOX_LANES.*pay.*3"):
            harness.relay(lanes=changed).run_once()
    drain(harness.relay(lanes={"pay": 3}))
    for stream, entries in lanes.items():
        assert [e["id"] for e in harness.entries(stream)][: len(entries)] == [e["id"] for e in entries]
    assert sum(harness.length(f"pay:{lane}") for lane in range(3)) == 41
    assert {harness.redis.hget(harness.key(stream) + ":relay", "lanes") for stream in lanes} == {b"3"}


@pytest.mark.long
@pytest.mark.usefixtures("slow_publishing")
def test_published_batches_are_measured(harness: RelayHarness) -> None:
    seen: list[Measurement] = []
    relay = harness.relay(observer=seen.append, batch_rows=3)
    harness.write(5)
    relay.run_once()
    harness.redis.delete(harness.key())
    relay._context.marker_check.trigger()
    relay.run_once()
    published = [m for m in seen if isinstance(m, Published)]
    assert [(m.stream, m.batch, m.events, m.repair) for m in published] == [
        (TOPIC, 1, 3, False),
        (TOPIC, 2, 2, False),
        (TOPIC, 1, 3, True),
        (TOPIC, 2, 2, True),
    ]
    assert all(m.seconds > 0 for m in published)


@pytest.mark.long
def test_marker_matches_the_newest_published_batch(harness: RelayHarness) -> None:
    relay = harness.relay()
    harness.write(3)
    drain(relay)
    marker = harness.transport().markers([TOPIC])[TOPIC]
    newest = Store().batches.newest(harness.db)
    assert newest is not None
    assert marker == Marker(1, newest.seq, newest.token)


@pytest.mark.long
@pytest.mark.parametrize("refused", [0, 1], ids=["the first", "the second"])
def test_pipelined_batch_never_overtakes_a_rejected_one(
    database_url: str, own_valkey: Callable[..., ValkeyServer], refused: int
) -> None:
    """Redis is out of memory for one batch. Later batches are rejected too, and the iteration fails."""
    server = own_valkey()

    class Full(StreamTransport):
        together: ClassVar[list[int]] = []

        def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
            self.together.append(len(parts))
            if len(parts) != 2 or self.together.count(2) > 1:
                return super().publish(parts)
            replies = super().publish(parts[:refused])
            harness.redis.config_set("maxmemory", 1)
            try:
                return replies + super().publish(parts[refused:])
            finally:
                harness.redis.config_set("maxmemory", 0)

    with RelayHarness(database_url, server.url) as harness:
        relay = harness.relay(transport=Full(redis.Redis.from_url(server.url)), batch_rows=3)
        ids = harness.write(30)
        with pytest.raises(TransportUnavailable, match="OOM|memory"):
            relay.run_once()
        assert harness.ids() == ids[: 3 + 3 * refused]
        eventually(lambda: relay.run_once() == Counts())
        assert harness.ids() == ids
        assert 2 in Full.together


@pytest.mark.parametrize("name", SEPARATED)
def test_names_that_resemble_internal_keys_are_rejected(harness: RelayHarness, name: str) -> None:
    with pytest.raises(InvalidEvent, match="topic"):
        Event(topic=name, type="t", payload=None)
    with pytest.raises(SettingsError, match="name"):
        Consumer(name, topics=["a"])
    with pytest.raises(SettingsError, match="topics"):
        Consumer("c", topics=[name])
    with pytest.raises(SettingsError, match="OUTBOX_LANES"):
        harness.settings(lanes={name: 2})


@pytest.mark.long
def test_similar_topics_and_prefixes_do_not_collide(harness: RelayHarness, prefix: str) -> None:
    """Prefixes overlap, and topics resemble the lane and metadata keys of other topics."""
    prefixes, expected = [f"{prefix}t1", f"{prefix}t1:", f"{prefix}t1:a"], {}
    for number, own in enumerate(prefixes):
        schema, events = f"tenant{number}", Counter[str]()
        for branch in ("outbox", "consumer"):
            schemas.upgrade(harness.database_url, branch, schema=schema)  # type: ignore[arg-type]
        for index, topic in enumerate(TOPICS):
            events[topic] = 10 * number + index + 20
            batch = [Event(topic=topic, type="t", key=f"{n}", payload=n) for n in range(events[topic])]
            with harness.db.transaction():
                Writer(schema=schema).record(harness.db, *batch)
        drain(harness.relay(schema_name=schema, key_prefix=own, lanes={"a": 2}))
        expected[own] = events
    for number, (own, events) in enumerate(expected.items()):
        seen, reader = Counter[str](), Consumer("a/0", topics=TOPICS)
        reader.on("t")(lambda event, _session, seen=seen: seen.update([event.topic]))  # type: ignore[misc]
        settings = ConsumerSettings(
            database_url=harness.database_url,
            redis_url=harness.redis_url,
            key_prefix=own,
            lanes={"a": 2},
            schema_name=f"tenant{number}",
            block_seconds=0.01,
        )
        worker = Worker(reader, settings)
        while worker.run_once():
            pass
        worker.close()
        assert seen == events
        streams = ["{a:0}", "{a:1}", *(f"{{{topic}}}" for topic in TOPICS[1:])]
        side = [f"{{{topic}:@a/0}}" for topic in TOPICS]
        keys = {own + key for stream in streams for key in (stream, f"{stream}:relay")} | {own + key for key in side}
        found = {key.decode() for key in harness.redis.scan_iter(match=f"{own}{{*", count=1000)}
        assert {key for key in found if not _AUXILIARY_KEY.search(key)} == keys
    everything = [key.decode() for key in harness.redis.scan_iter(match=f"*{prefix[:-1]}*", count=1000)]
    assert {key.count(prefix) for key in everything} == {1}
    assert sum(not _AUXILIARY_KEY.search(key) for key in everything) == 3 * (2 * 8 + 7)
