"""Fast handlers run a few at a time, and handlers that wait get the whole concurrency."""

import time

import pytest
from sqlalchemy import text

from consumer import Consumer, Order
from consumer.processing.processor import Processor
from consumer.worker.running.parallelism import Parallelism
from consumer.worker.running.pool import HandlerPool
from tests.support import loop_clock
from tests.support.waiting import eventually


def settled(call_ms, overhead_ms, cpu_ms, maximum=20, parallelism=None):
    """Feed the estimate with the times of a process whose chunks queue for the GIL."""
    parallelism = parallelism or Parallelism(maximum)
    for _ in range(40):
        alone, running = call_ms + overhead_ms, parallelism.limit
        seconds = max(alone, running * cpu_ms / 0.9)
        parallelism.record(seconds, seconds * call_ms / alone, cpu_ms, running - 1)
    return parallelism


@pytest.mark.parametrize("maximum", [4, 20, 200])
def test_fast_handlers_run_a_few_at_a_time_in_longer_chunks(maximum):
    parallelism = settled(0.6, 0.6, 0.9, maximum)
    assert parallelism.limit == 2
    assert parallelism.stretch == min(maximum / 2, 5)


def test_delays_of_a_busy_machine_hardly_raise_the_limit():
    parallelism = settled(0.6, 0.6, 0.9)
    for seconds in (3, 3, 12) * 20:
        parallelism.record(seconds, seconds / 2, 1, 2)
    assert parallelism.limit <= 3


def test_a_distant_database_gets_enough_handlers_to_hide_its_latency():
    assert 10 <= settled(10, 10, 1).limit < 20


@pytest.mark.parametrize(
    ("call_ms", "cpu_ms"), [(50, 1), (50, 4), (50, 50), (0, 1)], ids=["waits", "busy", "computes", "batch or failure"]
)
def test_other_handlers_are_not_limited(call_ms, cpu_ms):
    parallelism = settled(call_ms, 1, cpu_ms, parallelism=settled(0.6, 0.6, 0.9))
    assert (parallelism.limit, parallelism.stretch) == (20, 1)


@pytest.fixture
def limited(monkeypatch):
    """The estimate says that the handlers are fast, whatever the machine."""
    monkeypatch.setattr(Parallelism, "limit", 2)


def crediting(gate):
    consumer = Consumer("ledger", topics=["accounts"])

    @consumer.on("credited", order=Order.ANY)
    def credit(event, session):
        gate.hold(event)
        session.execute(text("INSERT INTO effects (event_id) VALUES (:id)"), {"id": event.id})

    return consumer


@pytest.mark.long
def test_the_limit_holds_while_handlers_make_progress(harness, limited, monkeypatch):
    monkeypatch.setattr("consumer.worker.running.pool._WAITING_SECONDS", 3600)
    gate = harness.gate()
    harness.events(100)
    harness.start(crediting(gate), concurrency=8)
    eventually(lambda: gate.inside >= 2 and harness.pending() == 8)
    gate.open()
    harness.applied(100)
    assert (gate.peak, harness.effects, set(gate.calls.values())) == (2, 100, {1})


@pytest.mark.long
def test_handlers_that_start_to_wait_get_the_whole_concurrency_at_once(harness, limited):
    loop_clock.stop("consumer.worker.running.pool")
    gate = harness.gate()
    harness.events(8)
    harness.start(crediting(gate), concurrency=8)
    eventually(lambda: gate.inside == 2)
    loop_clock.advance(0.2)  # only the first two have waited
    eventually(lambda: gate.inside == 8)
    loop_clock.resume()
    gate.open()
    harness.applied(8)


@pytest.mark.long
def test_the_estimate_gets_the_times_of_each_chunk(harness, monkeypatch):
    recorded = []
    monkeypatch.setattr(Parallelism, "record", lambda _, *times: recorded.append(times))
    consumer = Consumer("ledger", topics=["accounts"])
    consumer.on("credited", order=Order.ANY)(lambda event, session: time.sleep(0.05))
    harness.events(1)
    harness.start(consumer, concurrency=2)
    [(seconds, call_seconds, cpu_seconds, others)] = eventually(lambda: recorded)
    assert 0.05 <= call_seconds < seconds
    assert 0 < cpu_seconds < seconds
    assert others == 0


@pytest.mark.long
@pytest.mark.parametrize(("is_job", "ahead", "chunk"), [(False, 102, 25), (True, 25, 13)], ids=["events", "jobs"])
def test_chunks_grow_but_jobs_are_fetched_no_further_ahead(harness, limited, monkeypatch, is_job, ahead, chunk):
    """Two of eight handlers run 128 items a second each. Chunks last 200 ms; the fetch covers 400 or 100 ms."""
    for name in ("pool._WAITING_SECONDS", "pool._SLOW_SECONDS", "concurrent.RELEASE_SECONDS"):
        monkeypatch.setattr(f"consumer.worker.running.{name}", 3600)
    monkeypatch.setattr(HandlerPool, "item_seconds", property(lambda _: 1 / 128, lambda *_: None), raising=False)
    gate, sizes, run_items = harness.gate(), [], Processor.run_items

    def record_size(processor, items, *arguments):
        sizes.append(len(items))
        run_items(processor, items, *arguments)

    monkeypatch.setattr(Processor, "run_items", record_size)
    if is_job:
        consumer, jobs = Consumer("ledger", queues=["mail"]), harness.jobs(200)
        consumer.job("send")(lambda job, session: gate.hold(job))
    else:
        consumer = crediting(gate)
        harness.events(200)
    harness.start(consumer, concurrency=8)
    eventually(lambda: gate.inside == 2)
    assert (harness.statuses(jobs)["running"] if is_job else harness.pending()) == 8 + ahead
    assert max(sizes) == chunk
    gate.open()
    eventually(lambda: harness.outcomes() == {"applied": 200})
