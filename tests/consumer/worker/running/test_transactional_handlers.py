"""Transactional handlers with a concurrency above 1."""

import itertools
import threading
import time
from unittest import mock

import pytest
from sqlalchemy import text

from consumer import Consumer, Order, Retry
from consumer.settings import ConsumerSettings
from outbox.errors import SettingsError
from outbox.telemetry.health import Health
from outbox.transport import Router
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

INSERT = text("INSERT INTO effects (event_id) VALUES (:id)")


def gated(gate, **options):
    consumer = Consumer("ledger", topics=["accounts"], retry=Retry(first_seconds=0.01))

    @consumer.on("credited", **options)
    def credit(event, session):
        gate.hold(event)
        session.execute(INSERT, {"id": event.id})

    consumer.on("quick", order=Order.ANY)(lambda event, session: None)
    return consumer


@pytest.mark.long
def test_handlers_run_at_once_and_fetch_no_more_than_they_can_start(harness):
    gate = harness.gate()
    harness.events(30)
    harness.start(gated(gate), concurrency=5)
    eventually(lambda: gate.inside == 5)
    assert harness.pending() == 5
    gate.open()
    harness.applied(30)
    assert (gate.peak, harness.effects, set(gate.calls.values())) == (5, 30, {1})


@pytest.mark.long
def test_connections_are_bounded(harness):
    gate = harness.gate()
    harness.events(30)
    harness.start(gated(gate), concurrency=20, max_connections=3)
    eventually(lambda: gate.inside == 3)
    eventually(lambda: harness.connections("idle in transaction") == 3)  # the reader has short transactions too
    gate.open()
    harness.applied(30)
    assert gate.peak == 3
    assert harness.connections() <= 4


@pytest.mark.long
def test_slow_handler_delays_no_other_event(harness):
    gate = harness.gate()
    harness.events(1)
    harness.start(gated(gate), concurrency=2)
    eventually(lambda: gate.inside == 1)
    harness.events(50, type="quick")
    eventually(lambda: harness.outcomes() == {"applied": 50} and harness.pending() == 1)


@pytest.mark.long
def test_burst_after_quick_events_is_shared_among_threads_and_workers(harness, monkeypatch):
    monkeypatch.setattr("consumer.worker.running.concurrent.RELEASE_SECONDS", 0.05)
    gate = harness.gate()
    harness.events(50, type="quick")
    harness.start(gated(gate), concurrency=4)
    harness.applied(50)
    harness.events(40)
    eventually(lambda: gate.inside == 4)
    harness.start(gated(gate), concurrency=4)
    eventually(lambda: gate.inside == 8)
    gate.open()
    harness.applied(90)
    assert set(gate.calls.values()) == {1}


@pytest.mark.long
def test_versions_of_one_key_run_in_order_without_being_parked(harness):
    consumer, seen = Consumer("ledger", topics=["accounts"]), []
    consumer.on("credited", order=Order.NEXT)(lambda event, session: seen.append((event.version, event.delivery_count)))
    harness.events(40, key="A", versions=True)
    harness.start(consumer, concurrency=8)
    harness.applied(40)
    assert seen == [(version, 1) for version in range(1, 41)]
    assert harness.count("SELECT is_called FROM message_failures_id_seq") is False


@pytest.mark.long
def test_batch_handlers_get_batches(harness):
    consumer, sizes = Consumer("ledger", topics=["accounts"]), []
    consumer.on_batch("credited", order=Order.ANY)(lambda events, session: sizes.append(len(events)))
    harness.events(1000)
    harness.start(consumer, concurrency=2)
    harness.applied(1000)
    assert sum(sizes) == 1000
    assert max(sizes) > 100


@pytest.mark.long
def test_failures_are_retried_and_each_effect_commits_once(harness):
    consumer, failed = Consumer("ledger", topics=["accounts"], retry=Retry(first_seconds=0.01)), set()

    @consumer.on("credited", order=Order.ANY)
    def credit(event, session):
        session.execute(INSERT, {"id": event.id})
        if event.payload % 3 == 0 and event.id not in failed:
            failed.add(event.id)
            raise ValueError

    harness.events(60)
    harness.start(consumer, concurrency=4)
    harness.applied(60)
    assert (len(failed), harness.effects) == (20, 60)


@pytest.mark.long
def test_retry_that_outlasts_its_lease_causes_no_busy_loop(harness):
    gate, consumer = harness.gate(), Consumer("ledger", topics=["accounts"], retry=Retry(first_seconds=0.01))
    calls = itertools.count()
    consumer.on("credited", order=Order.ANY)(lambda event, session: gate.hold(event) if next(calls) else 1 / 0)
    harness.events(1)
    transport = Router.from_url(harness.addresses["redis_url"], prefix=harness.addresses["key_prefix"])
    transport.read = read = mock.Mock(wraps=transport.read)
    harness.start(consumer, transport, concurrency=2, claim_seconds=0.5, check_seconds=0.1)
    eventually(lambda: gate.inside)
    eventually(lambda: harness.count("SELECT next_attempt_at < now() - interval '0.1 s' FROM message_failures"))
    before = len(read.call_args_list)
    # A read blocks only while no poll is due. The first few may precede the poll that finds the overdue row.
    eventually(lambda: sum(call.args[-1] > 0 for call in read.call_args_list[before:]) > 20)


@pytest.mark.long
@pytest.mark.parametrize("when", ["before", "after"])
def test_lost_commits_and_replies_apply_each_event_once(harness, when):
    url = harness.addresses["database_url"]
    with Proxy(port_of(url)) as proxy:
        proxy.cut_at(b"COMMIT", lambda number: when if number % 9 == 0 and number < 90 else None)
        harness.events(100)
        worker = harness.start(gated(harness.gate(is_open=True)), concurrency=4, database_url=through(proxy, url))
        harness.applied(100)
        worker.stop()
        harness.join(worker)
    assert proxy.cuts > 5
    assert harness.count("SELECT count(*), count(DISTINCT event_id) FROM effects") == (100, 100)


@pytest.mark.long
def test_stop_finishes_running_handlers_and_starts_no_other(harness):
    gate, earlier = harness.gate(), set(threading.enumerate())
    harness.events(20, type="quick")
    worker = harness.start(gated(gate), concurrency=3)
    harness.applied(20)
    harness.events(3)
    eventually(lambda: gate.inside == 3)
    harness.events(10)
    worker.stop()
    worker.hand_back_unstarted()
    gate.open()
    harness.join(worker)
    assert harness.effects == 3
    eventually(lambda: harness.connections() == 0)
    eventually(lambda: not any(thread.name.startswith("worker-") for thread in set(threading.enumerate()) - earlier))
    harness.start(gated(gate), concurrency=3)  # its claim period outlasts the test
    harness.applied(33)


@pytest.mark.long
def test_abandon_rolls_back_every_running_handler(harness):
    gate = harness.gate()
    harness.events(3)
    worker = harness.start(gated(gate), concurrency=3)
    eventually(lambda: gate.inside == 3)
    worker.stop()
    worker.abandon()
    harness.start(gated(harness.gate(is_open=True)))
    harness.applied(3)
    gate.open()
    harness.join(worker)
    assert harness.effects == 3


@pytest.mark.long
def test_slow_handlers_fail_readiness_only_when_they_fill_every_slot(harness):
    gate = harness.gate()
    harness.events(1)
    worker = harness.start(gated(gate), concurrency=2, standstill_seconds=0.2)
    health = Health(worker.heartbeats, 3600)  # so that only the handler's own limit can be exceeded
    eventually(lambda: health.operation_seconds()["worker-0"] > 0.5)
    assert [(loop.status, "credit" in loop.why) for loop in health.loops()] == [("ok", True)]
    harness.events(1)
    eventually(lambda: health.loops()[0].status == "waits")
    gate.open()
    eventually(lambda: health.loops()[0].status == "ok")


@pytest.mark.long
def test_suspected_poison_message_runs_alone(harness):
    consumer, running, company = Consumer("ledger", topics=["accounts"]), {}, []

    @consumer.on("credited", order=Order.ANY)
    def credit(event, session):
        running[event.id] = event.delivery_count
        if event.delivery_count > 2:
            harness.events(2)
            time.sleep(0.2)  # time for the new events to start, if they were allowed to
        if max(running.copy().values()) > 2:
            company.append(len(running))
        del running[event.id]

    harness.events(3)
    harness.redis.xgroup_create(harness.key(), "ledger", "0")
    ((_, entries),) = harness.redis.xreadgroup("ledger", "dead", {harness.key(): ">"})
    harness.redis.xclaim(harness.key(), "ledger", "dead", 0, [id for id, _ in entries], idle=100_000, retrycount=2)
    harness.events(20)
    harness.start(consumer, concurrency=4)
    harness.applied(29)
    assert company == [1, 1, 1]


@pytest.mark.parametrize("name", ["concurrency", "max_connections"])
@pytest.mark.parametrize("value", [0, -1, "many"])
def test_invalid_limit_is_refused(name, value):
    with pytest.raises(SettingsError, match=f"CONSUMER_{name.upper()}"):
        ConsumerSettings(database_url="postgresql://unused/db", redis_url="redis://unused", **{name: value})


@pytest.mark.long
def test_retries_that_wait_behind_a_slow_one_keep_their_leases_without_concurrency(harness, monkeypatch):
    monkeypatch.setattr("consumer.worker.renewal._RENEWALS", 12_000)  # every 50 ms
    gate, consumer = harness.gate(), Consumer("ledger", topics=["accounts"])
    failing = Consumer("ledger", topics=["accounts"], retry=Retry(first_seconds=3600, longest_seconds=3600))
    failing.on("credited", order=Order.ANY)(lambda event, session: 1 / 0)
    consumer.on("credited", order=Order.ANY)(lambda event, session: gate.hold(event))
    harness.events(2)
    worker = harness.worker(failing)
    eventually(lambda: (worker.run_once(), harness.count("SELECT count(*) FROM message_failures") == 2)[1])
    harness.sql.execute("UPDATE message_failures SET next_attempt_at = now()")
    harness.start(consumer, claim_seconds=600)
    eventually(lambda: gate.inside)
    latest = "SELECT max(next_attempt_at) FROM message_failures WHERE lease IS NOT NULL"
    expiry = harness.count(latest)
    eventually(lambda: harness.count(latest) > expiry)
    gate.open()
    harness.applied(2)
