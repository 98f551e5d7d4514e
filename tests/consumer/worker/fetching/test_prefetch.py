"""Prefetched deliveries are neither lost nor applied twice."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import pytest

from consumer import Consumer, Envelope, Order
from consumer.processing.outcomes import Outcome
from consumer.worker import Worker
from outbox.errors import TransportUnavailable
from outbox.transport import Delivery, streams_of
from tests.support import loop_clock
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually
from tests.support.wallet import SOON, TOPIC, Database, drain, entry

APPLIED, STALE = Outcome.APPLIED, Outcome.STALE
#: Three iterations read 16, 64 and 256 events. The rest are prefetched during the third.
EVENTS, FIRST = 500, 16 + 64 + 256


def batch_consumer(order: Order = Order.ANY) -> Consumer:
    consumer = Consumer("ledger", topics=[TOPIC], retry=SOON)

    @consumer.on_batch("credited", raw=True, order=order)
    def add(events: Sequence[Envelope], connection: Any) -> None:
        ids = [event.id for event in events]
        connection.execute("INSERT INTO public.effects SELECT 'ledger', id, 1 FROM unnest(%s::uuid[]) AS id", (ids,))

    return consumer


def filled(transport: MemoryTransport, events: int = EVENTS) -> MemoryTransport:
    for number in range(events):
        transport.add(TOPIC, entry(subject=f"{number}", version=2))
    return transport


def run_until_prefetched(worker: Worker, transport: MemoryTransport) -> None:
    """Run until the remaining events are prefetched but not started, regardless of machine speed."""
    found = Counter[Outcome]()
    for _ in range(3):
        found += worker.run_once()
    assert found == {APPLIED: FIRST}
    eventually(lambda: transport.pending("ledger", TOPIC) == EVENTS - FIRST)


@pytest.mark.long
def test_prefetched_deliveries_of_a_killed_worker_are_reclaimed(
    database: Database, start: Callable[..., Worker]
) -> None:
    transport = filled(MemoryTransport())
    killed = start(batch_consumer(), transport, claim_seconds=60)
    run_until_prefetched(killed, transport)
    other = start(batch_consumer(), transport, claim_seconds=0.05)
    assert drain(other, transport, deliveries=EVENTS - FIRST) == {APPLIED: EVENTS - FIRST}
    assert killed.run_once() == {Outcome.DUPLICATE: EVENTS - FIRST}  # it was only frozen
    assert database.effects == EVENTS


@pytest.mark.long
def test_stop_releases_prefetched_deliveries_without_counting_them(
    database: Database, start: Callable[..., Worker]
) -> None:
    transport = filled(MemoryTransport())
    worker = start(batch_consumer(), transport, claim_seconds=60)
    run_until_prefetched(worker, transport)
    worker.stop()
    worker.hand_back_unstarted()
    found = transport.claim("ledger", "another", TOPIC, 60, EVENTS)
    assert [delivery.count for delivery in found.deliveries] == [1] * (EVENTS - FIRST)
    worker.close()
    assert transport.claim("ledger", "third", TOPIC, 60, EVENTS).deliveries == []


@pytest.mark.long
def test_many_streams_are_read_one_fetch_at_a_time_in_turn_and_in_order(start: Callable[..., Worker]) -> None:
    transport, lanes, batches = MemoryTransport(), streams_of(TOPIC, 4), list[list[Envelope]]()
    for lane in lanes:
        for version in range(1, 601):
            transport.add(lane, entry(subject=lane, version=version))
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on_batch("credited", order=Order.ANY, raw=True)(lambda events, _: batches.append(list(events)))
    worker = start(consumer, transport, batch_size=200, lanes={TOPIC: 4}, claim_seconds=60)
    while sum(map(len, batches)) < 1000:
        worker.run_once()
    applied = Counter(event.key for batch in batches for event in batch)
    assert max(applied.values()) - min(applied[lane] for lane in lanes) <= 200
    eventually(lambda: sum(transport.pending("ledger", lane) for lane in lanes) == 200, 10, "one fetch is prefetched")
    drain(worker, transport, deliveries=2400 - applied.total())
    for lane in lanes:
        assert [event.version for batch in batches for event in batch if event.key == lane] == [*range(1, 601)]


@pytest.mark.long
def test_blocking_read_that_returns_one_stream_is_followed_by_the_others(start: Callable[..., Worker]) -> None:
    class FirstReplyTransport(MemoryTransport):  # as in a cluster
        def read(self, group, consumer, streams, count, block_seconds):
            return super().read(group, consumer, streams[:1] if block_seconds else streams, count, block_seconds)

    transport, lanes, keys = FirstReplyTransport(), streams_of(TOPIC, 8), set()
    for lane in lanes:
        for version in range(1, 16):
            transport.add(lane, entry(subject=lane, version=version))
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on_batch("credited", order=Order.ANY, raw=True)(
        lambda events, _: keys.update(event.key for event in events)
    )
    start(consumer, transport, lanes={TOPIC: 8}, block_seconds=0.5, claim_seconds=60, check_seconds=60).run_once()
    assert keys == set(lanes)


class ConcurrentReleaseTransport(MemoryTransport):
    """The shutdown thread is still releasing deliveries when the worker closes."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[str] = []
        self.worker: Worker | None = None
        self.early = threading.Thread(target=self._release)

    def _release(self) -> None:
        assert self.worker
        self.worker.hand_back_unstarted()

    def hand_back(self, *arguments: Any) -> None:
        if threading.current_thread() is self.early:
            self.calls.append("begins")
            time.sleep(0.2)  # simulates the round trip
            self.calls.append("ends")
        super().hand_back(*arguments)

    def close(self) -> None:
        self.calls.append("closed")
        super().close()


@pytest.mark.long
def test_close_waits_for_a_concurrent_release(database: Database, start: Callable[..., Worker]) -> None:
    transport = ConcurrentReleaseTransport()
    worker = start(batch_consumer(), filled(transport), claim_seconds=60)
    run_until_prefetched(worker, transport)
    transport.worker = worker
    worker.stop()
    transport.early.start()
    eventually(lambda: transport.calls)
    worker.close()
    transport.early.join()
    assert transport.calls == ["begins", "ends", "closed"]
    worker.hand_back_unstarted()
    assert transport.calls == ["begins", "ends", "closed"], "a closed worker sends no requests"


@pytest.mark.long
def test_prefetched_deliveries_are_renewed(database: Database, start: Callable[..., Worker]) -> None:
    transport = filled(MemoryTransport())
    worker = start(batch_consumer(), transport, claim_seconds=0.3, process_name="me")
    run_until_prefetched(worker, transport)
    prefetched = transport.left("ledger", "me", TOPIC, EVENTS)
    assert len(prefetched) == EVENTS - FIRST
    with mock.patch.object(transport, "renew", wraps=transport.renew) as renew:
        eventually(lambda: mock.call("ledger", "me", prefetched) in renew.call_args_list)


@pytest.mark.long
def test_worker_reads_on_demand_if_no_thread_can_start(
    database: Database, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = threading.Thread.start

    def refused(thread: threading.Thread) -> None:
        if thread.name == "read-ahead":
            raise RuntimeError("can't start new thread")
        begin(thread)

    monkeypatch.setattr(threading.Thread, "start", refused)
    transport = filled(MemoryTransport())
    worker = start(batch_consumer(), transport)
    assert drain(worker, transport, deliveries=EVENTS) == {APPLIED: EVENTS}
    worker.close()


class LosesReply(MemoryTransport):
    """Loses the first prefetch after marking all remaining entries as delivered."""

    lost = False

    def read(self, *arguments: Any, **options: Any) -> list[Delivery]:
        found = super().read(*arguments, **options)
        if not self.lost and threading.current_thread().name == "read-ahead":
            self.lost = True
            while super().read(*arguments, **options):
                pass
            raise TransportUnavailable("lost", "ConnectionError")
        return found


@pytest.mark.long
def test_lost_prefetch_reply_only_delays_deliveries(database: Database, start: Callable[..., Worker]) -> None:
    transport = LosesReply()
    filled(transport)
    worker = start(batch_consumer(), transport, claim_seconds=0.05)
    run_until_prefetched(worker, transport)
    done = Counter[Outcome]()
    with pytest.raises(TransportUnavailable, match="lost"):
        eventually(lambda: done.update(worker.run_once()))  # reclaiming may precede the error
    eventually(lambda: done.total() >= EVENTS - FIRST or done.update(worker.run_once()))
    assert done == {APPLIED: EVENTS - FIRST}
    assert database.effects == EVENTS


@pytest.mark.long
def test_prefetch_survives_a_deleted_group(database: Database, start: Callable[..., Worker]) -> None:
    transport = filled(MemoryTransport())
    worker = start(batch_consumer(), transport, claim_seconds=60)
    run_until_prefetched(worker, transport)
    transport.drop_group("ledger", TOPIC)
    outcomes = drain(worker, transport, deliveries=2 * EVENTS - FIRST)  # the new group rereads the stream
    assert outcomes == {APPLIED: EVENTS - FIRST, Outcome.DUPLICATE: EVENTS}
    assert database.effects == EVENTS


@pytest.mark.long
def test_prefetched_event_is_stale_after_a_newer_version(database: Database, start: Callable[..., Worker]) -> None:
    transport = filled(MemoryTransport())
    worker = start(batch_consumer(Order.LATEST), transport, claim_seconds=60)
    run_until_prefetched(worker, transport)
    transport.add(TOPIC, entry(subject=f"{EVENTS - 1}", version=3))
    assert start(batch_consumer(Order.LATEST), transport, claim_seconds=60).run_once() == {APPLIED: 1}
    assert worker.run_once() == {APPLIED: EVENTS - FIRST - 1, STALE: 1}


@pytest.mark.long
def test_slow_handlers_reduce_the_fetch_and_read_sizes(database, start, monkeypatch):
    consumer, calls = Consumer("ledger", topics=[TOPIC]), []

    @consumer.on("credited", order=Order.ANY, raw=True)
    def credit(event, connection):
        calls.append(event.id)
        if len(calls) > 16:  # after the first fetch, eight calls fit in a fetch
            loop_clock.advance(1 / 16)

    loop_clock.stop("consumer.processing.runner")
    monkeypatch.setattr("consumer.worker.batch_size._BATCH_SECONDS", 0.5)
    transport = filled(MemoryTransport())
    worker = start(consumer, transport, claim_seconds=60)
    assert [worker.run_once()[APPLIED] for _ in range(3)] == [16, 64, 8]
    assert transport.pending("ledger", TOPIC) == 32 - 8  # the read was for four fetches
    assert [worker.run_once()[APPLIED] for _ in range(4)] == [8] * 4
    assert transport.pending("ledger", TOPIC) == 32 - 8


@pytest.mark.long
def test_batch_ends_early_when_events_become_slow(
    database: Database, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The batch was sized for fast events, so running all of it would hold locks for too long."""
    consumer, done = Consumer("ledger", topics=[TOPIC]), list[str]()

    @consumer.on("credited", order=Order.ANY, raw=True)
    def add(event: Envelope, connection: Any) -> None:
        if len(done) >= 16 + 64:
            time.sleep(delay_seconds)
        connection.execute("INSERT INTO public.effects VALUES ('ledger', %s, 1)", (event.id,))
        done.append(event.key or "")

    transport = filled(MemoryTransport(), 180)
    worker = start(consumer, transport, claim_seconds=60)
    found, delay_seconds = [], 0.0
    for _ in range(2):
        found.append(worker.run_once()[APPLIED])
    monkeypatch.setattr("consumer.worker.batch_size._OVERRUN_SECONDS", 0.2)
    delay_seconds = 0.01
    found.append(worker.run_once()[APPLIED])
    delay_seconds = 0
    assert found[:2] == [16, 64]
    assert 0 < found[2] <= 21
    assert database.effects == sum(found)
    assert drain(worker, transport, deliveries=180 - sum(found)) == {APPLIED: 180 - sum(found)}
    assert len(done) == len({*done}) == 180


@pytest.mark.long
def test_fixed_call_overhead_does_not_shrink_batches(
    database: Database, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Smaller batches would pay the overhead more often, and shrink to one event per call."""
    monkeypatch.setattr("consumer.worker.batch_size._BATCH_SECONDS", 0.05)
    consumer, calls = Consumer("ledger", topics=[TOPIC]), list[int]()

    @consumer.on_batch("credited", order=Order.ANY, raw=True)
    def refresh(events: Sequence[Envelope], connection: Any) -> None:
        connection.execute("SELECT pg_sleep(0.1)")
        calls.append(len(events))

    transport = filled(MemoryTransport())
    drain(start(consumer, transport, claim_seconds=60), transport, deliveries=EVENTS)
    assert calls == [16, 64, 256, EVENTS - FIRST]
