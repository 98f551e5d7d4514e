"""The claim renewal thread: lifetime, error handling and logging."""

import logging
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from consumer import Consumer
from consumer.worker.deliveries import Deliveries
from outbox.errors import StreamUnusable, TransportUnavailable
from outbox.transport import Claim
from tests.support import loop_clock
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually
from tests.support.wallet import TOPIC, entry

GROUP, NAME, THREAD = "ledger", "me", "renew-claims"


class FlakyTransport(MemoryTransport):
    """Records the receipts of each renewal, and fails it on demand."""

    def __init__(self):
        super().__init__()
        self.failure, self.requests = None, []

    def renew(self, group, consumer, deliveries):
        self.requests.append([delivery.receipt for delivery in deliveries])
        if self.failure:
            raise self.failure
        return super().renew(group, consumer, deliveries)


class BusyWorker:
    """A worker whose handler runs until the test lets it finish."""

    def __init__(self, start, executor):
        self._start, self._executor = start, executor
        self._entered, self.may_finish = threading.Event(), threading.Event()
        self.transport, self.worker = FlakyTransport(), None
        self._other_threads = set(threading.enumerate())

    def _handle(self, event, session):
        self._entered.set()
        self.may_finish.wait()

    def begin(self, **settings):
        """Fetch three new deliveries, and return them once the handler runs."""
        if self.worker is None:
            consumer = Consumer(GROUP, topics=[TOPIC])
            consumer.on("credited")(self._handle)
            self.worker = self._start(consumer, self.transport, process_name=NAME, **settings)
        self._entered.clear()
        self.may_finish.clear()
        for _ in range(3):
            self.transport.add(TOPIC, entry())
        self._iteration = self._executor.submit(self.worker.run_once)
        eventually(self._entered.is_set)
        return self.transport.left(GROUP, NAME, TOPIC, 10)

    def finish(self):
        self.may_finish.set()
        return self._iteration.result(60)

    def next_renewal(self):
        """Wait for a complete renewal attempt that starts after this call, and return its receipts."""
        before = len(self.transport.requests)
        eventually(lambda: len(self.transport.requests) > before + 2)
        return self.transport.requests[before + 1]

    def threads(self):
        return [thread for thread in set(threading.enumerate()) - self._other_threads if thread.name == THREAD]


@pytest.fixture
def busy(start):
    with ThreadPoolExecutor(1) as executor:
        created = BusyWorker(start, executor)
        yield created
        created.may_finish.set()


@pytest.fixture
def one_per_fetch(monkeypatch):
    """One delivery runs, and the others wait for a later iteration."""
    monkeypatch.setattr("consumer.worker.batch_size.FETCH_BYTES", 0)


@pytest.fixture
def no_idle_threads(monkeypatch):
    monkeypatch.setattr("consumer.worker.renewal._IDLE_SECONDS", 0)


def logged_losses(caplog):
    return [record.lost for record in caplog.records if getattr(record, "action", None) == "claim_lost"]


@pytest.mark.long
def test_idle_renewal_thread_blocks_and_serves_the_next_deliveries(busy, monkeypatch):
    def has(deliveries, *states):
        is_owned = original(deliveries, *states)
        if threading.current_thread() in threads:
            checks.append(is_owned)
        return is_owned

    checks, original = [], Deliveries.has
    monkeypatch.setattr("consumer.worker.renewal._IDLE_SECONDS", 3600)
    busy.begin()
    threads = busy.threads()
    monkeypatch.setattr(Deliveries, "has", has)
    for idle_periods in range(1, 4):
        assert busy.finish() == {"applied": 3}
        eventually(lambda count=idle_periods: checks.count(False) == count)
        owned = busy.begin()
        assert busy.next_renewal() == [delivery.receipt for delivery in owned]
        assert busy.threads() == threads
    assert checks.count(False) == 3
    busy.finish()
    eventually(lambda: checks.count(False) == 4)
    busy.worker.close()
    eventually(lambda: not busy.threads())


@pytest.mark.long
def test_renewal_thread_ends_after_a_long_idle_time_and_starts_again(busy, no_idle_threads):
    for _ in range(3):
        owned = busy.begin()
        assert busy.next_renewal() == [delivery.receipt for delivery in owned]
        (thread,) = busy.threads()
        assert thread.daemon
        assert busy.finish() == {"applied": 3}
        eventually(lambda: not busy.threads())


@pytest.mark.long
def test_later_iterations_share_the_renewal_thread(busy, one_per_fetch):
    busy.begin()
    busy.finish()
    threads = busy.threads()
    assert busy.worker.run_once() == {"applied": 1}
    assert busy.threads() == threads
    assert busy.next_renewal() == ["3"]


@pytest.mark.long
def test_claim_outlasts_one_missed_renewal(busy):
    busy.begin(claim_seconds=3600)
    interval = busy.worker._parts.renewal._redis._scheduler.due_at - time.monotonic()
    assert 0 < interval <= 0.45 * 3600  # two such periods are shorter than the claim


@pytest.mark.long
def test_renewal_resumes_after_an_outage(busy, caplog):
    owned = busy.begin()
    busy.transport.failure = TransportUnavailable("unavailable", "ConnectionError")
    busy.next_renewal()
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
    busy.transport.failure = RuntimeError("unexpected")
    busy.next_renewal()
    assert {record.action for record in caplog.records if record.levelno == logging.ERROR} == {"not_renewed"}
    busy.transport.hand_back(GROUP, NAME, owned)  # expires the claims
    busy.transport.failure = None
    busy.next_renewal()
    assert busy.transport.claim(GROUP, "other", TOPIC, 3600, 10).deliveries == []
    assert logged_losses(caplog) == []


@pytest.mark.long
def test_lost_claims_are_logged_once_and_not_retaken(busy, caplog):
    owned, transport = busy.begin(), busy.transport
    transport.claim(GROUP, "other", TOPIC, 0, 1)
    busy.next_renewal()
    assert logged_losses(caplog) == [1]
    assert [delivery.receipt for delivery in transport.left(GROUP, "other", TOPIC, 10)] == [owned[0].receipt]
    transport.claim(GROUP, "other", TOPIC, 0, 10)
    eventually(lambda: logged_losses(caplog) == [1, 2])
    transport.claim(GROUP, NAME, TOPIC, 0, 1)  # regain one claim
    busy.next_renewal()
    transport.claim(GROUP, "other", TOPIC, 0, 1)
    eventually(lambda: logged_losses(caplog) == [1, 2, 1])


def test_delivery_acknowledged_during_a_renewal_is_no_lost_claim(busy, caplog, monkeypatch, no_idle_threads):
    def finish_first(*_):
        finished.append(busy.finish())
        return []

    finished = []
    busy.begin()
    monkeypatch.setattr(busy.transport, "renew", finish_first)
    eventually(lambda: not busy.threads())
    assert (finished, logged_losses(caplog)) == ([{"applied": 3}], [])


@pytest.mark.long
def test_released_deliveries_are_not_renewed(busy, one_per_fetch):
    busy.begin()
    assert busy.next_renewal() == ["1", "2", "3"]
    busy.worker.stop()
    busy.worker.hand_back_unstarted()
    assert busy.next_renewal() == ["1"]
    assert [each.receipt for each in busy.transport.claim(GROUP, "other", TOPIC, 3600, 10).deliveries] == ["2", "3"]


@pytest.mark.long
def test_forked_child_has_no_renewal_thread(busy):
    busy.begin()
    busy.next_renewal()
    child = os.fork()
    if not child:
        os._exit(0 if busy.threads() == [] else 1)
    assert os.waitpid(child, 0)[1] == 0
    assert busy.next_renewal()


@pytest.mark.long
def test_close_stops_renewal(busy, one_per_fetch):
    busy.begin(claim_seconds=3600, takeover_seconds=3600)
    busy.finish()
    assert busy.threads()
    busy.worker.close()
    eventually(lambda: not busy.threads())
    assert busy.transport.requests == []


@pytest.mark.long
def test_long_pending_list_is_scanned_in_pages(start, monkeypatch):
    """Each stream has its own cursor, and a finished stream waits for the next scan."""
    transport, requests, cursors = MemoryTransport(), [], ["5-0"]

    def claim(group, consumer, stream, idle_seconds, count, cursor=None):
        if stream in ("a", "b"):  # not their replay streams
            requests.append((stream, cursor))
        return Claim([], [], cursors.pop() if cursors else None)

    monkeypatch.setattr(transport, "claim", claim)
    worker = start(Consumer(GROUP, topics=["a", "b"]), transport, claim_seconds=60, check_seconds=60)
    for _ in range(4):
        worker.run_once()
    assert requests == [("a", None), ("b", None), ("a", "5-0")]
    loop_clock.advance(60)
    worker.run_once()
    assert requests[3:] == [("a", None), ("b", None)]


def test_unusable_stream_does_not_end_the_scan(start, monkeypatch):
    transport, scanned = MemoryTransport(), []

    def claim(group, consumer, stream, *_):
        scanned.append(stream)
        if stream == "a":
            raise StreamUnusable("its node is down", "ECONN")
        return Claim([], [], None)

    monkeypatch.setattr(transport, "claim", claim)
    start(Consumer(GROUP, topics=["a", "b"]), transport).run_once()
    assert scanned[:2] == ["a", "b"]
