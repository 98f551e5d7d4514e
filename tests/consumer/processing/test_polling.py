"""Pending scans, batch limits and progress reports."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from consumer import Envelope, Order
from consumer.worker import Worker
from outbox.errors import SettingsError
from outbox.transport import Claim, Delivery
from tests.support import loop_clock
from tests.support.failing_handlers import (
    APPLIED,
    RETRY,
    bad,
)
from tests.support.memory_transport import MemoryTransport
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually
from tests.support.wallet import TOPIC, Database, entry, rename, wallet


class CallRecordingTransport(MemoryTransport):
    """Records calls in order. Scanning pending deliveries takes a configurable time."""

    def __init__(self, scan_seconds: float = 0.0) -> None:
        super().__init__()
        self.asked: list[str] = []
        self.scanned_at: list[float] = []
        self._scan_seconds = scan_seconds

    def read(self, *arguments: Any) -> list[Delivery]:
        found = super().read(*arguments)
        self.asked.append(f"read {len(found)}")
        return found

    def claim(self, *arguments: Any) -> Claim:
        loop_clock.advance(self._scan_seconds)
        found = super().claim(*arguments)
        if arguments[2] == TOPIC:  # not the replay stream
            self.asked.append(f"claim {len(found.deliveries)}")
            self.scanned_at.append(loop_clock.now())
        return found


@pytest.mark.long
def test_new_events_do_not_wait_for_a_long_pending_list(database: Database, start: Callable[..., Worker]) -> None:
    transport = CallRecordingTransport()
    for _ in range(8):
        transport.add(TOPIC, entry())
    transport.open("ledger", [TOPIC])
    left = transport.read("ledger", "crashed", [TOPIC], 8, 0)
    transport.hand_back("ledger", "crashed", left)  # so that they are due
    for _ in range(8):
        transport.add(TOPIC, entry())
    transport.asked.clear()
    worker = start(wallet(), transport, batch_size=2, claim_seconds=60)
    for _ in range(8):
        assert worker.run_once() == {APPLIED: 2}
    assert transport.asked == ["claim 2", "read 2"] * 4


@pytest.mark.long
def test_pending_list_is_scanned_at_the_check_interval(database: Database, start: Callable[..., Worker]) -> None:
    transport = CallRecordingTransport()
    worker = start(wallet(), transport, claim_seconds=60)
    eventually(lambda: not worker.run_once() and len(transport.scanned_at) > 10)


@pytest.mark.long
def test_slow_scans_are_repeated_less_often(database: Database, start: Callable[..., Worker]) -> None:
    """A 10 ms scan delays the next one by at least 500 ms instead of 20 ms. Reading continues meanwhile."""
    loop_clock.stop()
    transport = CallRecordingTransport(scan_seconds=0.01)
    worker = start(wallet(), transport, claim_seconds=60)
    eventually(lambda: not worker.run_once() and len(transport.scanned_at) == 2)
    assert transport.scanned_at[1] - transport.scanned_at[0] >= 0.5
    assert transport.asked[:2] == ["claim 0", "read 0"]


@pytest.mark.long
def test_batch_size_limits_a_group_across_lanes(database: Database, start: Callable[..., Worker]) -> None:
    lanes = {TOPIC: 4}
    transport = MemoryTransport()
    for lane in range(4):
        for _ in range(3):
            transport.add(f"{TOPIC}:{lane}", entry())
    worker = start(wallet(), transport, batch_size=3, lanes=lanes)
    assert worker.run_once() == {APPLIED: 3}
    per_transaction = "SELECT count(*) FROM public.effects GROUP BY xmin::text"
    assert worker.run_once() == {APPLIED: 3}
    assert database.all(per_transaction) == [1] * 6
    assert sum(transport.pending("ledger", f"{TOPIC}:{lane}") for lane in range(4)) == 6
    worker.close()  # releases the rest
    other = start(wallet(), transport, batch_size=3, lanes=lanes, claim_seconds=3600)
    assert other.run_once() == {APPLIED: 3}
    assert other.run_once() == {APPLIED: 3}
    assert database.effects == 12


@pytest.mark.long
def test_completed_iteration_counts_as_progress(database: Database, start: Callable[..., Worker]) -> None:
    """Empty iterations count as progress; iterations in which PostgreSQL fails do not."""
    transport, recovered = MemoryTransport(), threading.Event()

    def status() -> str:
        return worker.heartbeats["worker-0"].check("worker-0", 30).status

    with Proxy(port_of(database.url)) as proxy:
        worker = start(wallet(), transport, backoff_max_seconds=0.02, database_url=through(proxy, database.url))
        assert status() == "waits"
        thread = threading.Thread(target=worker.run, daemon=True)
        thread.start()
        eventually(lambda: worker.started.is_set() and status() == "ok")  # no deliveries
        proxy.cut_at(b"processed_messages", lambda _: None if recovered.is_set() else "before")
        transport.add(TOPIC, entry())
        eventually(lambda: status() == "waits")
        before = proxy.cuts
        eventually(lambda: status() != "waits" or proxy.cuts > before + 10)
        assert status() == "waits"
        recovered.set()
        eventually(lambda: status() == "ok")
        worker.stop()
        thread.join(60)


@pytest.mark.long
def test_long_iteration_reports_progress(database: Database, start: Callable[..., Worker]) -> None:
    calls: list[tuple[float, float]] = []  # the age of the last progress, and the time just after reading it

    def slow(event: Envelope, session: Any) -> None:
        loop = worker.heartbeats["worker-0"].check("worker-0", 30)
        assert str(event.id) in loop.why
        calls.append((loop.seconds, time.monotonic()))
        raise RuntimeError

    transport = MemoryTransport()
    for _ in range(3):
        transport.add(TOPIC, entry("bad"))
    worker = start(bad(slow), transport)
    worker.heartbeats["worker-0"].start()
    assert worker.run_once() == {RETRY: 3}
    assert [age <= now - before for (_, before), (age, now) in itertools.pairwise(calls)] == [True, True]


def test_invalid_order_is_rejected() -> None:
    with pytest.raises(SettingsError, match=r"Order.LATEST or Order.NEXT, got 'latest'"):
        wallet().on("moved", order="latest")  # type: ignore[arg-type]
    wallet().on("moved", order=Order.LATEST)(rename)
