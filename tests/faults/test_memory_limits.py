"""Delivery with large payloads and limited memory."""

from __future__ import annotations

import re
import signal
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest
import redis

from outbox import InvalidEvent, record
from outbox.diagnostics.monitoring import status
from outbox.embedded import ValkeyServer
from tests.faults.outages import (
    CONSUMER,
    SHORT_INTERVALS,
    open_harness,
    wait_until_applied,
)
from tests.support.relay_harness import TOPIC, QueueBench, RelayHarness, drain
from tests.support.waiting import eventually, fault_seconds


@pytest.mark.long
@pytest.mark.parametrize("kind", [RelayHarness, QueueBench], ids=["events", "jobs"])
@pytest.mark.parametrize(
    "server", ["valkey9", *(pytest.param(name, marks=pytest.mark.extended) for name in ("redis8", "redis7"))]
)
def test_consumers_drain_a_server_over_maxmemory_and_the_relay_waits(
    database_url: str, stack: ExitStack, own_valkey: Callable[..., ValkeyServer], kind: type[RelayHarness], server: str
) -> None:
    """maxmemory is lowered below current usage while messages are unread."""
    harness = open_harness(stack, database_url, own_valkey(server).url, kind)

    def pause_and_backlog() -> tuple[str | None, int]:
        report = status(harness.settings())
        (stream,) = report.streams
        return stream.paused, stream.unpublished + report.unsealed.get(harness.topic, (0, 0))[0]

    processes = [harness.start(**SHORT_INTERVALS), harness.start(*harness.consumer, **SHORT_INTERVALS)]
    wait_until_applied(harness, ids := harness.write(1))  # the group cannot be created once memory is full
    processes[1].send_signal(signal.SIGSTOP)
    ids += harness.write(round(fault_seconds(100, 500)))
    eventually(lambda: set(harness.ids()) >= set(ids))
    harness.redis.config_set("maxmemory", harness.redis.info("memory")["used_memory"] // 2)
    with pytest.raises(redis.OutOfMemoryError):
        harness.redis.set("x", "x")
    eventually(lambda: pause_and_backlog() == ("memory", 0), poll_seconds=0.1)
    late = harness.write(20)
    processes[1].send_signal(signal.SIGCONT)
    wait_until_applied(harness, ids)
    eventually(lambda: pause_and_backlog() == ("memory", len(late)), poll_seconds=0.1)
    assert set(late).isdisjoint(harness.ids())
    harness.redis.config_set("maxmemory", 0)
    wait_until_applied(harness, ids + late)
    assert harness.dead() == 0
    assert [process.poll() for process in processes] == [None, None]


@pytest.mark.long
def test_entries_acknowledged_by_all_groups_are_trimmed(harness: RelayHarness) -> None:
    transport = harness.transport()
    for group in ("one", "two"):
        transport.open(group, [TOPIC])
    harness.fill(5000)
    relay = harness.relay(stream_keep_seconds=0, trim_seconds=0.001)
    drain(relay)
    full = int(harness.redis.memory_usage(harness.key()) or 0)
    for group in ("one", "two"):
        found = transport.read(group, "c", [TOPIC], 4750, 0.01)
        transport.ack(group, found)
    drain(relay)
    relay.run_once()
    assert 250 <= harness.length() <= 351
    assert int(harness.redis.memory_usage(harness.key()) or 0) < full / 5
    unread = transport.read("one", "c", [TOPIC], 5000, 0.01)
    assert len(unread) == 250


@pytest.mark.long
@pytest.mark.parametrize("payload", ["x" * 7_990, "x" * 8_100, "x" * 200_000, "😀" * 3_000], ids=len)
def test_payloads_of_any_length_are_delivered_byte_equal(harness: RelayHarness, payload: str) -> None:
    event = harness.event(payload=payload)
    with psycopg.connect(harness.database_url) as connection:
        record(connection, event)
    drain(harness.relay())
    ((_, fields),) = harness.redis.xrange(harness.key())
    assert fields[b"data"] == event.data


@pytest.mark.long
@pytest.mark.parametrize("reclaimed", [pytest.param(False, marks=pytest.mark.extended), True], ids=["new", "reclaimed"])
def test_large_events_are_processed_in_bounded_memory(harness: RelayHarness, tmp_path: Path, reclaimed: bool) -> None:
    """A batch of 100 events of 1 MB fits in 256 MB. An oversized event is rejected without aborting the transaction."""
    harness.make_tables()
    with psycopg.connect(harness.database_url) as connection:
        for _ in range(100):
            harness.write(1, connection, payload="x" * 1_000_000)
        with pytest.raises(InvalidEvent, match=r"payload.*1048578.*1048576"):
            harness.write(1, connection, payload="x" * 1_048_576)
    assert len(harness.outbox()) == 100
    drain(harness.relay())
    if reclaimed:  # a crashed consumer holds every entry
        harness.redis.xgroup_create(harness.key(), "ledger", "0")
        assert len(harness.redis.xreadgroup("ledger", "dead", {harness.key(): ">"})[0][1]) == 100
    process = harness.start(*CONSUMER, **SHORT_INTERVALS, CONSUMER_BATCH_SIZE="100")
    eventually(lambda: len(harness.effects()) == 100)
    memory = Path(f"/proc/{process.pid}/status").read_text()
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 0
    peak = int(re.search(r"VmHWM:\s+(\d+) kB", memory)[1]) // 1024  # type: ignore[index]
    assert peak < 256, f"{peak} MB"
    assert harness.redis.xpending(harness.key(), "ledger")["pending"] == 0
