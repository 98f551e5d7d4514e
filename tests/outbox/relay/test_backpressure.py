"""Pausing and resuming streams."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from outbox.embedded import ValkeyServer
from outbox.relay import Counts
from outbox.telemetry import Measurement, StreamPaused
from outbox.transport import StreamTransport
from tests.outbox.relay.groups import ManualGroup, acked, eager_relay
from tests.support.relay_harness import TOPIC, RelayHarness
from tests.support.waiting import eventually


@pytest.mark.long
def test_long_stream_pauses_and_resumes(harness: RelayHarness) -> None:
    seen: list[Measurement] = []
    relay = eager_relay(harness, batch_rows=10, max_stream_length=50, observer=seen.append)
    group = ManualGroup(harness)
    ids = harness.write(200)
    harness.write(3, topic="other")
    relay()
    assert 50 < harness.length() <= 70, "batches in flight are still published"
    assert harness.length("other") == 3, "other streams are unaffected"
    assert harness.one("SELECT sum(events) FROM public.outbox_batch") == 203
    assert [(m.stream, m.reason) for m in seen if isinstance(m, StreamPaused)] == [(TOPIC, "length")]
    assert relay().behind == 1
    received: list[str] = []
    waited = []

    def all_received() -> bool:
        received.extend(group.take(30))
        relay()
        (info,) = harness.redis.xinfo_groups(harness.key())  # type: ignore[misc]
        waited.append(info["lag"])
        return len(received) >= 200

    eventually(all_received)
    assert received == ids
    assert max(waited) <= 70, "the limit also applies after resuming"
    assert [m.reason for m in seen if isinstance(m, StreamPaused)][-1] is None
    assert relay() == Counts()


@pytest.mark.long
def test_full_memory_pauses_publishing_until_trimmed(
    database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    server = own_valkey(settings={"maxmemory": "30mb", "maxmemory-policy": "noeviction"})
    with RelayHarness(database_url, server.url) as harness:
        seen: list[Measurement] = []
        relay = eager_relay(harness, batch_rows=100, max_memory_share=0.5, stream_keep_seconds=0, observer=seen.append)
        group = ManualGroup(harness)
        ids = [event_id for _ in range(60) for event_id in harness.write(100, payload={"x": "x" * 3000})]
        relay()
        share = StreamTransport.from_url(server.url).memory_share()
        assert share is not None
        assert share < 0.8
        assert harness.length() < len(ids)
        assert StreamPaused(TOPIC, "memory") in seen
        received: list[str] = []
        eventually(lambda: (received.extend(group.take(500)), relay(), len(received) >= len(ids))[2])
        assert received == ids
        assert relay() == Counts()


@pytest.mark.long
def test_entries_deleted_during_a_pause_are_republished_on_resume(
    database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    """This holds even if Redis is too full to record the missing count."""
    server = own_valkey()
    with RelayHarness(database_url, server.url) as harness:
        relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
        ids = harness.write(10)
        relay()
        assert group.take(4) == ids[:4]
        harness.redis.config_set("maxmemory", 1)
        harness.redis.xdel(harness.key(), *[entry for entry, _ in harness.redis.xrange(harness.key())][4:7])
        for _ in range(3):
            assert relay().behind == 1
        assert group.take() == ids[7:]
        assert relay().behind == 1
        assert acked(harness) < 5, "three events were never delivered"
        harness.redis.config_set("maxmemory", 0)
        eventually(lambda: relay() == Counts())
        assert set(group.take()) >= set(ids[4:7])
        relay()
        assert acked(harness) == 5
