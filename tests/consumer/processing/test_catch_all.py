"""A handler for ``"*"`` receives the types that have no other."""

from __future__ import annotations

import pytest

from consumer import Consumer, Order
from consumer.processing.outcomes import APPLIED, IGNORED, PARKED
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from outbox import Event, Job
from tests.support.bank import Bank, delivery
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually


@pytest.mark.long
def test_own_handlers_and_ignored_types_take_precedence(bank: Bank, caplog: pytest.LogCaptureFixture) -> None:
    app, seen = Consumer("bank", topics=["bank"]), []
    app.on("*")(lambda event, session: seen.append(("other", event.type)))
    app.on("a")(lambda event, session: seen.append(("own", event.type)))
    app.ignore("b")
    assert Processor(app, bank.engine()).process([delivery(kind) for kind in "abc"]) == [APPLIED, IGNORED, APPLIED]
    assert (seen, caplog.records) == ([("own", "a"), ("other", "c")], [])


@pytest.mark.long
def test_wakes_parked_events(bank, start):
    app = Consumer("bank", topics=["bank"])
    assert Processor(app, bank.engine()).process([delivery("a"), delivery("b")]) == [PARKED, PARKED]
    app.on("*")(lambda event, session: None)
    assert eventually(start(app, MemoryTransport()).run_once) == {APPLIED: 2}


@pytest.mark.parametrize(("order", "expected"), [(Order.ANY, ["ab", "x", "c"]), (Order.LATEST, ["a", "b", "x", "c"])])
def test_batches_keep_the_order_of_a_key(order: Order, expected: list[str]) -> None:
    app, calls = Consumer("bank", topics=["bank"]), []
    register = app.on_batch("*", order=order, across_types=False if order is Order.LATEST else None)
    register(lambda events, session: calls.append("".join(event.type for event in events)))
    app.on("x", order=Order.ANY)(lambda event, session: calls.append(event.type))
    events = [Event(topic="bank", type=kind, key="k", version=n, payload=n) for n, kind in enumerate("abxc", 1)]
    Rehearsal(app).deliver(*events, times=1, shuffled=False)
    assert calls == expected


def test_jobs() -> None:
    app, job = Consumer("mailer", queues=["mail"]), Job(queue="mail", type="welcome", payload=1)
    app.job("*")(lambda job, session: job.type)
    assert Rehearsal(app).deliver(job).returned == {job.id: "welcome"}


def test_patterns_are_literal_and_cause_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    app = Consumer("bank", topics=["bank"])
    app.on("order.*")(lambda event, session: None)
    app.ignore("*.paid")
    assert [record.__dict__["action"] for record in caplog.records] == ["type_pattern"] * 2
    events = [Event(topic="bank", type=kind, payload=1) for kind in ("order.*", "order.paid")]
    result = Rehearsal(app).deliver(*events, strict=False)
    assert [result.outcome(event) for event in events] == ["applied", "parked"]
