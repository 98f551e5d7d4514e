"""Persisted pauses and their status."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from outbox.diagnostics.models import StreamStatus
from outbox.diagnostics.monitoring import status
from outbox.embedded import ValkeyServer
from tests.outbox.operations.status import GROUP, command
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


def first_stream(harness: RelayHarness) -> StreamStatus:
    """Return the stream's status without using the relay's settings."""
    return status(harness.settings()).streams[0]


def paused(harness: RelayHarness) -> str | None:
    return first_stream(harness).paused


def acknowledge(harness: RelayHarness, count: int) -> None:
    """Read and acknowledge `count` events."""
    transport = harness.transport()
    while count:
        found = transport.read(GROUP, "one", [TOPIC], count, 0.01)
        transport.ack(GROUP, found)
        count -= len(found)


def unacknowledged(harness: RelayHarness) -> int:
    """Count published but unacknowledged events."""
    found = first_stream(harness)
    return found.groups[0].unacknowledged - (found.unpublished or 0)


def published(harness: RelayHarness) -> int:
    """Entries ever added to the stream."""
    return int(harness.redis.xinfo_stream(harness.key())["entries-added"])


def wait_for_inspection(harness: RelayHarness) -> None:
    """Wait until a relay has inspected the groups twice."""

    def checks() -> int:
        stats = harness.redis.info("commandstats")
        return int(stats.get("cmdstat_xinfo|groups", {"calls": 0})["calls"])

    before = checks()
    eventually(lambda: checks() >= before + 4)


LONG: dict[str, Any] = {"batch_rows": 5, "max_stream_length": 100, "trim_seconds": 0.001, "check_seconds": 0.001}


@pytest.mark.long
def test_pause_survives_a_relay_restart(harness: RelayHarness) -> None:
    """The relay is killed while paused, and its replacement keeps the pause."""
    harness.transport().open(GROUP, [TOPIC])
    harness.write(200)
    limits = {"OUTBOX_MAX_STREAM_LENGTH": "100", "OUTBOX_BATCH_ROWS": "5", "OUTBOX_TRIM_SECONDS": "0.05"}
    first = harness.start(**limits)
    eventually(lambda: harness.length() > 100 and paused(harness) == "length")
    assert first_stream(harness).unpublished
    acknowledge(harness, harness.length() - 95)
    eventually(lambda: unacknowledged(harness) <= 95)
    written = harness.one("SELECT since FROM public.outbox_pause")
    first.kill()
    first.wait()
    harness.write(1, topic="other")
    harness.start(**limits)
    eventually(lambda: harness.length("other") == 1)
    wait_for_inspection(harness)
    assert (paused(harness), unacknowledged(harness)) == ("length", 95), "between nine tenths and all of the limit"
    assert harness.one("SELECT since FROM public.outbox_pause") == written
    assert (first_stream(harness).paused_seconds or 0) > 0
    assert "PAUSED (length) for " in command(harness, "status").stdout
    for _ in range(6):
        acknowledge(harness, harness.redis.xinfo_groups(harness.key())[0]["lag"] or 0)
        wait_for_inspection(harness)
    eventually(lambda: paused(harness) is None)


@pytest.mark.long
def test_relays_share_persisted_pauses(harness: RelayHarness) -> None:
    """Applies to standby relays too, and to resuming."""
    harness.transport().open(GROUP, [TOPIC])
    harness.write(5)
    stand_by, relay = harness.relay(**LONG), harness.relay(**LONG)
    drain(stand_by)
    harness.write(195)
    drain(relay)
    relay.run_once()
    assert paused(harness) == "length"
    acknowledge(harness, harness.length() - 95)
    for each in (relay, stand_by, harness.relay(**LONG)):
        before = published(harness)
        for _ in range(3):
            each.run_once()
        assert (published(harness), paused(harness)) == (before, "length"), "no relay resumes at 95%"
    acknowledge(harness, 95)
    eventually(lambda: stand_by.run_once() is not None and not paused(harness))
    relay.run_once()
    assert relay._streams[TOPIC].paused is None, "it noticed that the other relay resumed"


@pytest.mark.long
def test_pause_applies_even_if_persisting_it_fails(harness: RelayHarness) -> None:
    harness.transport().open(GROUP, [TOPIC])
    harness.write(200)
    relay = harness.relay(**LONG)
    harness.db.execute("ALTER TABLE public.outbox_pause ADD CONSTRAINT full_disk CHECK (reason = '')")
    with pytest.raises(psycopg.errors.CheckViolation):
        drain(relay)
    before = published(harness)
    for _ in range(5):
        with pytest.raises(psycopg.errors.CheckViolation):
            drain(relay)
    assert published(harness) == before
    harness.db.execute("ALTER TABLE public.outbox_pause DROP CONSTRAINT full_disk")
    drain(relay)
    assert (paused(harness), published(harness)) == ("length", before)
    acknowledge(harness, before)
    drain(relay)
    drain(relay)
    assert published(harness) > before


@pytest.mark.long
def test_status_reports_a_memory_pause(database_url: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey(settings={"maxmemory": "64mb", "maxmemory-policy": "noeviction"})
    with RelayHarness(database_url, server.url) as harness:
        fillers: list[str] = []
        size = (16 << 10) - 64  # fills an allocation; SETRANGE would reserve twice its length in Redis 7.0

        def fill(share: float) -> None:
            """Add or delete unrelated keys until this share of memory is used."""
            rest = int(share * (64 << 20)) - int(harness.redis.info("memory")["used_memory"])
            for _ in range(abs(rest) // size):
                if rest > 0:
                    harness.redis.set(f"filler {len(fillers)}", bytes(size))
                    fillers.append(f"filler {len(fillers)}")
                else:
                    harness.redis.delete(fillers.pop())

        def wait_for_memory_check() -> None:
            """Wait until the relay has checked memory again."""
            checks = harness.redis.info("commandstats")["cmdstat_info"]["calls"]
            eventually(lambda: harness.redis.info("commandstats")["cmdstat_info"]["calls"] >= checks + 12)

        harness.write(1)
        harness.start(OUTBOX_MAX_MEMORY_SHARE="0.5", OUTBOX_CHECK_SECONDS="0.05")
        eventually(lambda: harness.length() == 1)
        assert paused(harness) is None
        fill(0.55)
        eventually(lambda: paused(harness) == "memory")
        harness.write(1)
        fill(0.475)
        wait_for_memory_check()
        assert (paused(harness), harness.length()) == ("memory", 1), "it resumes 5% below the limit"
        found = status(harness.settings())
        assert 0.45 < (found.memory_share or 0) < 0.5
        fill(0.3)
        eventually(lambda: (paused(harness), harness.length()) == (None, 2))
