"""An error in `retry_on` postpones a batch whole, unless a probe shows that only some of its events cause it."""

import pytest

from consumer import Consumer, Order, Retry
from consumer.processing.outcomes import APPLIED, DUPLICATE, RETRY, STALE, Item
from consumer.worker.batch_size import BatchSizer
from tests.consumer.processing.application import Application, processor
from tests.support.bank import delivery
from tests.support.concurrency import harness as harness
from tests.support.waiting import eventually

#: Its delays are so long that they are rounded to multiples of six hours.
DAILY = Retry(attempts=1, first_seconds=86_400, longest_seconds=86_400, retry_on=(TimeoutError,))
DUE_AT = "SELECT DISTINCT extract(epoch FROM next_attempt_at) FROM message_failures"


class Lookup:
    """A batch handler that times out while its service is down, and for the payloads in `bad`."""

    def __init__(self, *, is_down=False, bad=()):
        self.is_down = is_down
        self.bad = set(bad)
        self.calls = []

    def __call__(self, events, session):
        self.calls.append(len(events))
        if self.is_down or self.bad.intersection(event.payload for event in events):
            raise TimeoutError


@pytest.fixture(params=["own", "joined"])
def build(request, bank):
    def create(handler, **options):
        consumer = Consumer("bank", topics=["bank"])
        if request.param == "joined":
            consumer = Application(bank, "psycopg").consumer()
        consumer.on_batch("e", retry=DAILY, **options)(handler)
        return processor(bank, consumer)

    return create


@pytest.fixture
def probes(monkeypatch):
    """The payloads of the events to choose as probes, in order."""
    payloads = []

    def choose(items):
        payload = payloads.pop(0)
        return next(item for item in items if item.event.payload == payload)

    monkeypatch.setattr("consumer.processing.recovery.choice", choose)
    return payloads


def batch(size):
    return [delivery("e", n, key=f"k{n:02}") for n in range(size)]


def test_probe_keeps_the_order_of_a_key(bank, build, monkeypatch):
    monkeypatch.setattr("consumer.processing.recovery.choice", lambda items: items[-1])
    calls = []

    def fail_once(events, session):
        calls.append([event.payload for event in events])
        if len(calls) == 1:
            raise TimeoutError

    events = [delivery("e", n, key=key) for n, key in enumerate("aabb")]
    assert build(fail_once).process(events) == [APPLIED] * 4
    assert calls == [[0, 1, 2, 3], [2], [0], [1, 3]]


def test_slow_single_event_does_not_keep_batches_small():
    consumer = Consumer("bank", topics=["bank"])
    consumer.on("single", order=Order.ANY)(lambda event, session: None)
    consumer.on_batch("e", order=Order.ANY)(lambda events, session: None)
    sizer = BatchSizer(60, lambda: 1, after_crash=False, jobs=False)
    sizes = []
    for type, seconds in [("single", 86_400), ("e", 0), ("e", 0), ("e", 0)]:
        sizer.end([Item(delivery(type, 1), handler=consumer.handler(type), outcome=APPLIED, seconds=seconds)])
        sizes.append(sizer.batch)
    assert sizes == [1, 4, 16, 60]


@pytest.mark.long
def test_batch_stays_whole_through_an_outage(bank, build):
    lookup = Lookup(is_down=True)
    started = build(lookup)
    assert started.process(batch(12)) == [RETRY] * 12
    assert all(due % 21_600 == 0 for due in bank.column(DUE_AT))
    assert bank.retry(started) == [RETRY] * 12
    assert all(due % 21_600 == 0 for due in bank.column(DUE_AT))
    delays = bank.column("SELECT extract(epoch FROM next_attempt_at - now()) / 3600 FROM message_failures")
    assert all(17.9 < hours <= 24 for hours in delays)
    assert bank.failures == [("TimeoutError", 0)] * 12
    lookup.is_down = False
    assert bank.retry(started) == [APPLIED] * 12
    assert lookup.calls == [12, 1, 12, 1, 12]


def test_single_event_handler_keeps_its_jitter(bank):
    def handle(event, session):
        raise TimeoutError

    assert bank.run(*[handle] * 6, retry=DAILY) == [RETRY] * 6
    assert len(bank.column(DUE_AT)) == 6


@pytest.mark.parametrize(("keys", "calls"), [(1, [1, 1]), (2, [2, 1, 2])])
def test_superseded_versions_wait_with_the_batch(bank, build, keys, calls):
    lookup = Lookup(is_down=True)
    started = build(lookup, order=Order.LATEST)
    versions = [delivery("e", n, key=f"k{n % keys}", version=n + 1) for n in range(6)]
    assert started.process(versions) == [RETRY] * 6
    lookup.is_down = False
    assert sorted(bank.retry(started)) == [APPLIED] * keys + [STALE] * (6 - keys)
    assert lookup.calls == calls
    assert sorted(bank.column("SELECT version FROM entity_versions")) == list(range(7 - keys, 7))


def test_duplicate_is_not_postponed(build):
    lookup = Lookup()
    started = build(lookup)
    events = batch(4)
    started.process(events[:1])
    lookup.is_down = True
    assert started.process(events) == [DUPLICATE, RETRY, RETRY, RETRY]


@pytest.mark.long
def test_events_that_always_fail_are_isolated(bank, build, probes):
    bad = {0, 1, 9}
    started = build(Lookup(bad=bad))
    probes += [9, 4]
    assert started.process(batch(12)) == [RETRY] * 12
    assert sorted(bank.retry(started)) == [APPLIED] * 9 + [RETRY] * 3
    assert sorted(bank.column("SELECT key FROM message_failures")) == ["k00", "k01", "k09"]
    assert bank.column("SELECT count(*) FROM dead_letters") == [0]


def test_batch_of_two_is_split(build, probes):
    probes.append(1)
    assert build(Lookup(bad={0})).process(batch(2)) == [RETRY, APPLIED]


def test_slow_probe_keeps_its_batch(build):
    detached = []

    def handle(events, session):
        if len(events) == 1:
            detached.append(started.detach(0))
        raise TimeoutError

    started = build(handle)
    assert started.process(batch(4)) == [RETRY] * 4
    assert detached == [None]


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 2])
def test_slow_batch_is_postponed_although_its_time_is_up(harness, monkeypatch, concurrency):
    monkeypatch.setattr("consumer.worker.running.pool._MAX_CHUNK_SECONDS", 0)
    lookup = Lookup()
    consumer = Consumer("ledger", topics=["accounts"])
    consumer.on_batch("credited", order=Order.ANY, retry=DAILY)(lookup)
    harness.events(1)  # until a call is measured, a concurrent worker fetches one event per connection
    harness.start(consumer, concurrency=concurrency, max_connections=1)
    harness.applied(1)
    lookup.is_down = True
    harness.events(8)
    eventually(lambda: harness.outcomes() == {"applied": 1, "waiting": 8})
    assert len(lookup.calls) <= 4  # a blocked read may return the first event by itself


@pytest.mark.long
def test_overrun_fetch_finishes_its_failed_batch(harness, monkeypatch):
    lookup = Lookup(is_down=True)
    monkeypatch.setattr(BatchSizer, "is_overrun", property(lambda _: len(lookup.calls) == 1))
    consumer = Consumer("ledger", topics=["accounts"])
    consumer.on_batch("credited", order=Order.ANY, retry=DAILY)(lookup)
    harness.events(8)
    harness.start(consumer)
    eventually(lambda: harness.outcomes() == {"waiting": 8})
    assert lookup.calls == [8, 1]
