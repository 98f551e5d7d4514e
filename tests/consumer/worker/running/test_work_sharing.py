"""What a worker leaves to others after a slow handler or a crash."""

import pytest

from consumer import Consumer, Order
from consumer.ledger import LeasedRetry
from consumer.worker.shared_state import WorkerState, crash_records
from outbox.transport import Delivery, StreamTransport
from tests.support.stream_harness import drain
from tests.support.waiting import eventually


@pytest.mark.long
@pytest.mark.parametrize(
    ("processes", "order", "released"), [(2, Order.ANY, 9), (1, Order.ANY, 0), (2, Order.KEY, 0)], ids=str
)
def test_slow_event_releases_the_rest_only_if_order_allows(harness, monkeypatch, processes, order, released):
    monkeypatch.setattr("consumer.worker.batch_size._OVERRUN_SECONDS", 0)  # every handler is slow
    consumer = Consumer("ledger", topics=["accounts"])
    consumer.on("credited", order=order)(lambda event, session: None)
    harness.events(10)
    eventually(harness.worker(consumer, processes=processes, claim_seconds=600).run_once)
    assert harness.pending() == 9
    assert len(harness.redis.xpending_range(harness.key(), "ledger", "-", "+", 10, idle=600_000)) == released


@pytest.mark.long
@pytest.mark.parametrize(("earlier_crashes", "expected"), [(0, [[2, 2, 1]]), (1, [[2], [3], [3]])])
def test_concurrent_calls_are_isolated_only_after_a_second_crash(harness, earlier_crashes, expected):
    transport = StreamTransport(harness.redis, harness.addresses["key_prefix"])
    harness.events(3)
    transport.open("ledger", ["accounts"])
    held = transport.read("ledger", "dead", ["accounts"], 3, 0)
    harness.redis.xclaim(harness.key(), "ledger", "dead", 0, [d.receipt for d in held], retrycount=1 + earlier_crashes)
    state = WorkerState.private()
    state.begin("dead")
    state.running(held[:2], concurrent=True)
    consumer, batches = Consumer("ledger", topics=["accounts"]), []
    consumer.on_batch("credited", order=Order.ANY)(
        lambda events, session: batches.append([event.delivery_count for event in events])
    )
    drain(harness.worker(consumer, crash_records=crash_records([state]), claim_seconds=600), 3)
    assert batches == expected


def test_crash_record_lists_concurrent_deliveries_and_retries():
    state = WorkerState.private()
    state.begin("dead")
    state.running([Delivery("a", "1-0", {}), LeasedRetry("a", "2-0", {}, id=7)], concurrent=True)
    record = state.crash_record()
    assert (record.deliveries, record.rows, record.concurrent) == ({("a", "1-0")}, {7}, True)
