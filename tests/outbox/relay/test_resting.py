"""A relay without work checks rarely, yet repairs data loss and keeps its lease."""

from __future__ import annotations

import threading

import psycopg
import pytest

from outbox.errors import RelayRefused
from outbox.scheduler import QUIET_SECONDS
from tests.outbox.installations import install_outbox
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


def _run(relay, seconds):
    for _ in range(round(seconds)):
        loop_clock.advance(1)
        relay.run_once()


def _rested(harness, *, acknowledged):
    harness.write(2)
    drain(relay := harness.relay())
    key = f"{harness.prefix}{{{TOPIC}}}"
    harness.redis.xgroup_create(key, "ledger", "0")
    if acknowledged:
        harness.redis.xreadgroup("ledger", "worker", {key: ">"}, noack=True)
    _run(relay, QUIET_SECONDS + 6)
    return relay, key


def _lose_data(harness):
    harness.redis.delete(*harness.redis.scan_iter(f"{harness.prefix}*"))


@pytest.mark.long
def test_resting_relay_renews_its_lease_every_ten_seconds(harness):
    relay, _ = _rested(harness, acknowledged=True)
    stamps = set()
    for _ in range(30):
        _run(relay, 1)
        stamps.add(harness.db.execute("SELECT stamp FROM outbox_lease").fetchone())
    assert 3 <= len(stamps) <= 5


@pytest.mark.long
def test_resting_relay_checks_its_partitions_rarely_until_an_event_arrives(harness, monkeypatch):
    relay, _ = _rested(harness, acknowledged=True)
    checks = []
    monkeypatch.setattr(relay._context.store.partitions, "create", lambda *arguments: checks.append(arguments))
    _run(relay, 30)
    assert not checks
    harness.write()
    _run(relay, 2)
    assert checks


@pytest.mark.long
def test_unacknowledged_events_are_republished_within_a_second(harness):
    relay, key = _rested(harness, acknowledged=False)
    _lose_data(harness)
    _run(relay, 1)
    assert harness.redis.xlen(key) == 2


@pytest.mark.long
def test_data_loss_ends_the_rest_at_the_next_renewal(harness):
    relay, key = _rested(harness, acknowledged=True)
    _lose_data(harness)
    _run(relay, 11)
    assert harness.redis.hexists(f"{key}:relay", "keep")


@pytest.mark.long
@pytest.mark.parametrize("holder", ["stops", "continues"])
def test_restart_of_postgresql_is_told_from_a_snapshot(own_postgres, redis_url, prefix, monkeypatch, holder):
    server = own_postgres(setup=install_outbox)
    monkeypatch.setattr("outbox.scheduler.QUIET_SECONDS", 0.05)
    with RelayHarness(server.url, redis_url, prefix) as harness:
        relay = harness.relay()
        [key] = eventually(lambda: relay.run_once() and harness.redis.keys(f"{prefix}*lease*"))
        eventually(lambda: relay.run_once() and harness.redis.hget(key, "rested") != b"0")
        monkeypatch.setattr("outbox.scheduler.QUIET_SECONDS", 300)  # once woken, it stays awake
        monkeypatch.setattr("outbox.relay.recovery.succession.EXPIRY_SECONDS", 300)
        if holder == "stops":
            threading.Timer(0.1, relay.stop).start()
            relay.run()
        server.kill()
        server.start()
        if holder == "continues":  # a new relay cannot know that this is no snapshot
            with pytest.raises(RelayRefused):
                harness.relay().run_once()
        successor = harness.relay() if holder == "stops" else relay
        eventually(successor.run_once, 5, ignoring=(psycopg.OperationalError,))
