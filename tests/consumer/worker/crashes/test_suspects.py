"""Suspected poison messages run in isolation, after other deliveries."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any

import pytest

from consumer import Envelope
from consumer.processing.outcomes import Outcome
from consumer.processing.runner import UnitRunner
from consumer.worker import Worker
from outbox.transport import Delivery
from tests.support import loop_clock
from tests.support.failing_handlers import bad
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually, run_steps
from tests.support.wallet import TOPIC, Database, credit, entry, wallet

APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome


@pytest.fixture
def start(start: Callable[..., Worker]) -> Callable[..., Worker]:
    return partial(start, claim_seconds=3600)


def expire_claims(transport: MemoryTransport) -> None:
    """Expire every claim, and keep its delivery count."""
    for receipt, owner, count in transport.pending_entries("ledger", {TOPIC: 1000})[TOPIC]:
        transport.hand_back("ledger", owner, [Delivery(TOPIC, receipt, {}, count + 1)])  # a release subtracts one


def abandon_deliveries(transport: MemoryTransport, times: int) -> None:
    """Deliver every entry `times` times to a crashed worker, and expire the claims."""
    transport.open("ledger", [TOPIC])
    transport.read("ledger", "died", [TOPIC], 1000, 0)
    for _ in range(times - 1):
        transport.claim("ledger", "died", TOPIC, 0, 1000)
    expire_claims(transport)


class SimulatedCrash(BaseException):
    """Simulates the death of the process."""


def run_until_crash(transport: MemoryTransport, worker: Worker) -> None:
    """Run until the simulated crash, then expire the worker's claims without releasing them."""
    with pytest.raises(SimulatedCrash):
        run_steps(worker, 50)
    expire_claims(transport)


@pytest.mark.long
def test_crashing_event_is_isolated_after_two_deliveries(
    database: Database, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    transport = MemoryTransport()
    crashes: list[int] = []

    def kill(event: Envelope, session: Any) -> None:
        crashes.append(event.delivery_count)

    consumer = bad(kill)
    call = UnitRunner._call_handler

    def run(self: UnitRunner, *arguments: Any) -> float:
        before = len(crashes)
        seconds = call(self, *arguments)
        if len(crashes) > before:
            raise SimulatedCrash
        return seconds

    monkeypatch.setattr(UnitRunner, "_call_handler", run)
    for kind in ("credited", "bad", "credited", "credited"):
        transport.add(TOPIC, entry(kind))
    for number in (1, 2):
        run_until_crash(transport, start(consumer, transport))
        assert (crashes, database.effects) == (list(range(1, number + 1)), 1)
    transport.add(TOPIC, entry())
    run_until_crash(transport, start(consumer, transport))
    assert (crashes, database.effects) == ([1, 2, 3], 2)  # the new one and the one before it
    run_until_crash(transport, start(consumer, transport))
    assert (crashes, database.effects) == ([1, 2, 3, 4], 4)
    assert transport.pending("ledger", TOPIC) == 1
    transport.add(TOPIC, entry())
    run_until_crash(transport, start(consumer, transport))
    assert database.effects == 5  # new events still precede the suspect


@pytest.mark.long
def test_suspects_run_in_isolation_and_are_acknowledged_individually(
    database: Database, start: Callable[..., Worker]
) -> None:
    transport = MemoryTransport()
    pending: list[int] = []

    def record_pending(event: Envelope, session: Any) -> None:
        pending.append(transport.pending("ledger", TOPIC))
        credit(event, session)

    for _ in range(3):
        transport.add(TOPIC, entry("bad"))
    abandon_deliveries(transport, 1)
    worker = start(bad(record_pending), transport)
    eventually(lambda: worker.run_once() == {} and database.effects == 3)
    assert pending == [3, 3, 3]
    for _ in range(3):
        transport.add(TOPIC, entry("bad"))
    abandon_deliveries(transport, 2)
    pending.clear()
    eventually(lambda: worker.run_once() == {} and database.effects == 6)
    assert pending == [3, 2, 1]


@pytest.mark.long
def test_suspects_yield_to_new_deliveries_without_starving(database: Database, start: Callable[..., Worker]) -> None:
    transport = MemoryTransport()
    ran: list[str] = []

    def handler(event: Envelope, session: Any) -> None:
        ran.append(event.key or "")

    for _ in range(2):
        transport.add(TOPIC, entry("bad", subject="suspect"))
    abandon_deliveries(transport, 2)
    worker = start(bad(handler), transport, batch_size=2)

    def fresh() -> bool:
        transport.add(TOPIC, entry("bad", subject="new"))
        worker.run_once()
        return ran.count("suspect") == 2

    for _ in range(3):
        fresh()
    assert ran == ["new"] * 3
    loop_clock.advance(3600 / 2)
    eventually(fresh)
    assert ran[3:] == ["suspect", "new", "new", "suspect"]


@pytest.mark.long
def test_suspects_are_released_with_unchanged_counts(database: Database, start: Callable[..., Worker]) -> None:
    transport = MemoryTransport()
    for _ in range(3):
        transport.add(TOPIC, entry())
    abandon_deliveries(transport, 2)
    worker = start(wallet(), transport)
    eventually(lambda: worker.run_once() == {APPLIED: 1})
    worker.close()
    assert [d.count for d in transport.claim("ledger", "next", TOPIC, 60, 10).deliveries] == [3, 3]


@pytest.mark.long
def test_retries_of_a_dead_worker_do_not_wait_for_the_interval_between_suspects(
    database: Database, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.worker.fetching.retries._SUSPECTS_SECONDS", 3600)
    transport = MemoryTransport()
    for _ in range(2):
        transport.add(TOPIC, entry("bad"))
    with closing(start(bad(lambda event, session: 1 / 0), transport)) as failed:
        assert failed.run_once() == {RETRY: 2}
    database.connection.execute("UPDATE public.message_failures SET starts = 1, next_attempt_at = now()")
    worker = start(bad(credit), transport)

    def retries_after_other_work() -> int:
        transport.add(TOPIC, entry())
        worker.run_once()
        return len(database.all("SELECT id FROM public.message_failures"))

    assert [retries_after_other_work() for _ in range(3)] == [2, 2, 2]
    worker._fetcher.expect_suspects()
    eventually(lambda: retries_after_other_work() == 0)
