"""Topics and retries share a worker's time, and postponed events do not stop its reading."""

import math
import time
from contextlib import suppress
from itertools import product
from types import SimpleNamespace

import pytest

from consumer import Consumer, Order, Retry, RetryLater
from consumer.ledger import LeasedRetry
from consumer.processing.outcomes import APPLIED, Item
from consumer.worker.batch_size import BatchSizer
from consumer.worker.deliveries import FETCHED, PREFETCHED
from consumer.worker.fetching.turns import Turns
from outbox import clock
from outbox.envelope import uuid7
from outbox.errors import DatabaseUnavailable
from outbox.transport import Delivery
from tests.support import loop_clock
from tests.support.clocks import age_redis
from tests.support.stream_harness import drain
from tests.support.waiting import eventually

IMPORT = Delivery("imports:3", "1-0", {})
PAYMENT = Delivery("payments", "1-0", {})
RETRY = LeasedRetry("payments", "1-0", {})
each_slow_source = pytest.mark.parametrize(
    ("source", "order"), list(product(["topic", "retries"], [Order.ANY, Order.KEY]))
)


@pytest.fixture(autouse=True)
def _no_time_limits():
    """Replace the fixture that removes the limits, because they are the subject of these tests."""


@pytest.fixture
def turns():
    loop_clock.stop()
    return Turns()


def run(turns, delivery, seconds, slots=1):
    turns.charge([Item(delivery, seconds=seconds)], slots)


@pytest.mark.parametrize(("other_call", "allowance"), [(0.01, 0.25), (0.5, 0.5), (3600, 1.0)])
def test_allowance_is_the_longest_call_of_another_source_within_limits(turns, other_call, allowance):
    run(turns, RETRY, other_call)
    turns.start_round()
    assert turns.seconds_left({"payments"}) == allowance
    turns.start_round()
    assert turns.seconds_left({"payments", "imports"}) == 0.25


def test_turn_includes_overhead_but_no_waiting(turns):
    run(turns, IMPORT, 0)
    with turns.waiting():
        loop_clock.advance(10)
    run(turns, PAYMENT, 0)
    assert turns.spent == set()
    loop_clock.advance(0.25)
    run(turns, PAYMENT, 0)
    assert turns.spent == {"payments"}


def test_turn_lasts_for_every_slot_unless_one_call_exceeds_it(turns):
    run(turns, IMPORT, 1, slots=20)
    for _ in range(159):
        run(turns, PAYMENT, 0.125, slots=20)
    assert turns.spent == {"imports"}


def test_lone_source_is_neither_cut_short_nor_asked_separately(turns):
    run(turns, PAYMENT, 0.5)
    turns.start_round()
    assert turns.seconds_left({"payments"}) == math.inf
    assert turns.next_due(()) is None


def test_fetched_work_waits_for_a_source_that_has_waited_longer(turns):
    run(turns, PAYMENT, 2)
    run(turns, IMPORT, 2)
    turns.start_round()
    assert turns.in_order({"imports"}) == []
    turns.pass_over("payments")
    assert turns.in_order({"imports"}) == ["imports"]


def test_slow_calls_do_not_shrink_the_pages_of_another_source():
    sizer = BatchSizer(100, lambda: 2, after_crash=False, jobs=True)
    handler = SimpleNamespace(batch=False)
    for _ in range(4):
        for delivery, seconds in [(PAYMENT, 0.0001), (IMPORT, 2)]:
            sizer.record_read([delivery])
            sizer.end([Item(delivery, handler=handler, outcome=APPLIED, seconds=seconds)])
    assert sizer.count("payments") == 100
    assert sizer.count("imports") == 1


def add(harness, topic, type, numbers, key=None):
    """Add events, which have a key each unless one is given."""
    with harness.redis.pipeline() as pipeline:
        for n in numbers:
            subject = key or f"{type}{n}"
            pipeline.xadd(harness.key(topic), {"id": str(uuid7()), "type": type, "subject": subject, "data": n})
        pipeline.execute()


def start_slow_source(harness, source, order, wait, **options):
    """Start a worker on 100 slow calls. Return the payloads of the slow and of the quick calls, as they start."""
    consumer = Consumer("ledger", topics=["imports", "payments"], retry=Retry(first_seconds=600, longest_seconds=600))
    slow, quick = [], []

    @consumer.on("imported", order=order)
    def imported(event, session):
        if source == "retries" and event.attempt == 1:
            raise TimeoutError
        slow.append(event.payload)
        wait()

    consumer.on("paid", order=order)(lambda event, session: quick.append(event.payload))
    harness.start(consumer, **options)
    add(harness, "payments", "paid", range(30))  # the worker now expects quick events, and reads many at once
    eventually(lambda: len(quick) == 30)
    add(harness, "imports", "imported", range(100))
    if source == "retries":
        eventually(lambda: harness.count("SELECT count(*) FROM message_failures") == 100)
        harness.sql.execute("UPDATE message_failures SET next_attempt_at = now()")
    eventually(lambda: slow)
    add(harness, "payments", "paid", range(30, 130))
    return slow, quick


@pytest.mark.core
@pytest.mark.long
@each_slow_source
def test_quick_topic_runs_between_two_slow_calls(harness, monkeypatch, source, order):
    calls = []
    skewed = SimpleNamespace(monotonic=lambda: clock.monotonic() + 1000 * len(calls))
    monkeypatch.setattr("consumer.processing.runner.clock", skewed)
    monkeypatch.setattr("consumer.worker.batch_size.clock", skewed)
    monkeypatch.setattr("consumer.worker.fetching.turns._MAX_TURN_SECONDS", 500)
    gate = harness.gate()

    def take_1000_seconds():
        gate.hold(None)
        calls.append(harness.outcomes()["applied"])

    slow, quick = start_slow_source(harness, source, order, take_1000_seconds)
    gate.open()
    eventually(lambda: len(calls) >= 20)
    assert calls[1] == 131
    assert quick == list(range(130))
    assert source == "retries" or slow[:20] == list(range(20))


@pytest.mark.long
@each_slow_source
def test_slow_source_does_not_keep_every_handler(harness, source, order):
    seconds = iter([0.4] * 60 + [2.0] * 40)  # the later calls leave a busy machine time for the quick events
    slow, quick = start_slow_source(harness, source, order, lambda: time.sleep(next(seconds)), concurrency=2)
    eventually(lambda: len(quick) == 130)
    calls = len(slow)
    assert calls < 80
    eventually(lambda: len(slow) > calls + 2)


@pytest.mark.long
def test_suspect_lock_lets_no_event_overtake_one_that_waits_for_its_turn(harness, monkeypatch):
    monkeypatch.setattr("consumer.worker.batch_size._OVERRUN_SECONDS", 0)
    monkeypatch.setattr("consumer.worker.fetching.turns._TURN_SECONDS", 1e-9)
    monkeypatch.setattr("consumer.worker.fetching.reader._PREFETCH_ABOVE", 1)
    consumer = Consumer("ledger", topics=["imports", "payments"])
    applied = []
    consumer.on("imported")(lambda event, session: applied.append(event.payload))
    add(harness, "imports", "imported", range(8))
    worker = harness.worker(consumer, batch_size=4, claim_seconds=600)
    eventually(worker.run_once)
    worker._fetcher.wait_for_prefetch()
    assert worker._deliveries.has(FETCHED)
    assert worker._deliveries.has(PREFETCHED)
    worker._suspect_lock.acquire()  # as when an outage interrupts a poll for suspects
    drain(worker, 7)
    assert applied == list(range(8))


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.ANY, Order.KEY])
@pytest.mark.parametrize("fault", ["stop", "death", "lost connections"])
def test_events_that_wait_for_their_turn_survive_a_fault(harness, monkeypatch, order, fault):
    monkeypatch.setattr("consumer.worker.batch_size._OVERRUN_SECONDS", 0)
    monkeypatch.setattr("consumer.worker.fetching.turns._TURN_SECONDS", 1e-9)
    consumer = Consumer("ledger", topics=["imports", "payments"])
    applied = []
    for type in ("imported", "paid"):
        consumer.on(type, order=order)(lambda event, session: applied.append(event.payload))
    add(harness, "imports", "imported", range(8), key="import")
    add(harness, "payments", "paid", range(8, 16), key="account")
    worker = harness.worker(consumer, batch_size=8, claim_seconds=60)
    eventually(worker.run_once)
    worker._fetcher.wait_for_prefetch()
    assert len(worker._fetcher.in_turn()) < len(worker._deliveries.of(FETCHED))
    if fault == "lost connections":
        harness.sql.execute(
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity "
            "WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
    else:
        if fault == "death":  # nothing is handed back
            monkeypatch.setattr(worker, "_leave_groups", lambda: None)
        worker.close()
        age_redis(harness.redis, 60)
        worker = harness.worker(consumer, claim_seconds=60)

    def is_finished():
        with suppress(DatabaseUnavailable):
            worker.run_once()
        return len(applied) >= 16 and not (harness.pending(stream="imports") or harness.pending(stream="payments"))

    eventually(is_finished)
    assert sorted(applied) == list(range(16))
    assert harness.outcomes() == {"applied": 16}
    if order is Order.KEY:
        assert [n for n in applied if n < 8] == list(range(8))
        assert [n for n in applied if n >= 8] == list(range(8, 16))


@pytest.mark.long
def test_postponed_events_do_not_stop_reading(harness, monkeypatch):
    monkeypatch.setattr("consumer.worker.pausing.limits.LIMITS_SECONDS", 0)
    consumer = Consumer("ledger", topics=["shop"])
    customers = []

    @consumer.on("ordered")
    def ordered(event, session):
        if not customers:
            raise RetryLater(0.1)

    consumer.on("registered")(lambda event, session: customers.append(event.key))
    harness.start(consumer, max_waiting=3)
    add(harness, "shop", "ordered", range(5))
    eventually(lambda: harness.outcomes() == {"waiting": 5})
    add(harness, "shop", "ordered", range(5, 40))
    add(harness, "shop", "registered", [0])
    eventually(lambda: harness.outcomes() == {"applied": 41})
