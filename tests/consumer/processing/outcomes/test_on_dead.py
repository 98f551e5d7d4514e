"""The `on_dead` callback commits with the dead letter, and cannot prevent it."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import text

from consumer import Consumer, Envelope, FailureDetails, Order, Reject, Retry, RetryLater
from consumer.ledger import dead_letters
from consumer.processing.failures import policy
from consumer.processing.failures.policy import MAX_CALLBACK_STARTS, ProcessingLimits
from consumer.processing.outcomes import DEAD, DUPLICATE
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from outbox import Event
from outbox.errors import SettingsError
from outbox.transport import Delivery
from tests.support.bank import ADD_NOTE, ADD_ORPHAN, Bank, delivery

LETTERS = "SELECT reason, error_class, attempts FROM dead_letters ORDER BY id"


@dataclass
class Payment:
    amount: int


def rejecting(calls: list[Any] | None = None) -> Consumer:
    app = Consumer("bank", topics=["bank"], retry=Retry(attempts=2))

    @app.on("pay")
    def pay(event: Envelope[Payment], session: Any) -> None:
        session.execute(ADD_NOTE, {"body": "paid"})
        if calls is not None:
            calls.append(event)
        raise Reject("card declined") if event.payload.amount else ValueError("zero")

    return app


def drain(processor: Processor, bank: Bank) -> None:
    for _ in range(10):
        bank.retry(processor)
    assert bank.failures == []


def actions(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.__dict__.get("action", "") for record in caplog.records]


@pytest.mark.long
def test_runs_once_for_every_reason_with_an_event(bank: Bank, caplog: pytest.LogCaptureFixture) -> None:
    app, seen = rejecting(), {}
    app.on("state", order=Order.NEXT)(lambda event, session: None)

    @app.on_dead
    def mark_failed(event: Envelope, failure: FailureDetails, session: Any) -> None:
        seen[failure.reason] = event.payload, failure
        this_transaction = "xmin = pg_current_xact_id()::xid"
        query = f"SELECT reason FROM dead_letters WHERE event_id = :id AND {this_transaction}"  # noqa: S608 - a constant
        own = session.scalar(text(query), {"id": event.id})
        session.execute(ADD_NOTE, {"body": own})

    crashed = delivery("pay", {"amount": 1})
    crashed.count = 99
    events = [
        delivery("pay", {"amount": 5}), delivery("pay", {"amount": 0}), delivery("pay", {"amount": "x"}), crashed,
        delivery("state", key=None), delivery("state"), delivery("state", version=2), delivery("unknown"),
        Delivery("bank", "2-0", {b"junk": b""}),
    ]  # fmt: skip
    processor = Processor(app, bank.engine(), limits=ProcessingLimits(no_handler_seconds=0, gap_seconds=0))
    processor.process(events)
    drain(processor, bank)
    assert processor.process(events[:-1]) == [DUPLICATE] * 8

    reasons = ["attempts", "gap", "no_handler", "no_key", "no_version", "payload", "process_died", "rejected"]
    assert sorted(bank.notes) == reasons
    assert sorted(bank.column(LETTERS)) == [*reasons, "undecodable"]
    assert bank.column("SELECT DISTINCT outcome FROM processed_messages") == ["dead"]
    assert seen["payload"][0] == {"amount": "x"}
    payload, failure = seen["rejected"]
    assert (payload, failure.error_class, failure.attempts) == ({"amount": 5}, "Reject", 1)
    assert "card declined" in failure.error
    assert actions(caplog).count("dead_letter") == 9


def raises(session: Any) -> None:
    raise RuntimeError("no")


def postpones(session: Any) -> None:
    raise RetryLater(1)


def hangs(session: Any) -> None:
    while True:
        time.sleep(0.01)


def aborts(session: Any) -> None:
    with suppress(sqlalchemy.exc.DBAPIError):
        session.execute(text("SELECT 1 / 0"))


FAULTS: dict[str, Callable[[Any], object]] = {
    "raises": raises,
    "postpones": postpones,
    "hangs": hangs,
    "aborts": aborts,
    "deferred constraint": lambda session: session.execute(ADD_ORPHAN),
    "loses its connection": lambda session: session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())")),
}


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
def test_failing_callback_keeps_the_dead_letter(bank: Bank, caplog: pytest.LogCaptureFixture, fault: str) -> None:
    calls: list[Any] = []
    app = rejecting(calls)

    @app.on_dead(timeout_seconds=0.2 if fault == "hangs" else 60)
    def mark_failed(event: Any, failure: Any, session: Any) -> None:
        session.execute(ADD_NOTE, {"body": "failed"})
        FAULTS[fault](session)

    processor = Processor(app, bank.engine())
    processor.process([delivery("pay", {"amount": 5})])
    drain(processor, bank)
    assert (bank.rows(LETTERS), bank.notes, len(calls)) == ([("rejected", "Reject", 1)], [], 1)
    assert "on_dead" in bank.column("SELECT traceback FROM dead_letters")[0]
    assert "on_dead_failed" in actions(caplog)


@pytest.mark.long
@pytest.mark.parametrize("supervised", [True, False])
@pytest.mark.parametrize("crashes", [1, MAX_CALLBACK_STARTS])
def test_crashes_in_the_callback(bank: Bank, caplog: pytest.LogCaptureFixture, crashes: int, supervised: bool) -> None:
    app = rejecting()
    app.on_dead(lambda event, failure, session: session.execute(ADD_NOTE, {"body": "failed"}))
    processor = Processor(app, bank.engine())
    processor.process([delivery("pay", {"amount": 5})])
    for _ in range(crashes):  # a lease without an outcome is all that a crash leaves
        bank.connection.execute("UPDATE message_failures SET next_attempt_at = now()")
        [leased], _ = processor.gateway.lease(60, 10)
        if supervised:
            processor.record_crash(leased)
    drain(processor, bank)
    assert bank.rows(LETTERS) == [("rejected", "Reject", 1)]
    assert bank.notes == (["failed"] if crashes == 1 else [])
    assert crashes == 1 or "on_dead_failed" in actions(caplog)


def test_async_callback_of_a_job(bank: Bank) -> None:
    app = Consumer("bank", queues=["bank"], retry=Retry(attempts=1))
    app.job("pay")(lambda job, session: 1 / 0)

    @app.on_dead
    async def mark_failed(job: Any, failure: FailureDetails, session: Any) -> None:
        await session.execute(ADD_NOTE, {"body": failure.error_class})

    processor = Processor(app, bank.engine())
    processor.process([Delivery("queue/bank", "1", delivery("pay").fields)])
    [item] = processor.run(processor.gateway.lease(60, 10)[0])
    assert (item.outcome, item.settled.status, bank.notes) == (DEAD, "failed", ["ZeroDivisionError"])


@pytest.mark.parametrize("wrapper_first", [True, False])
def test_wrapper_surrounds_the_callback(wrapper_first: bool) -> None:
    app, steps = Consumer("bank", topics=["bank"]), []
    app.on("state", order=Order.LATEST)(lambda event, session: None)

    def wrapper(event: Any, session: Any) -> Any:
        steps.append("before")
        yield
        steps.append("after")

    registrations = [(app.around, wrapper), (app.on_dead, lambda event, failure, session: steps.append("callback"))]
    for register, function in registrations[:: 1 if wrapper_first else -1]:
        register(function)
    Rehearsal(app).deliver(Event(topic="bank", type="state", payload=1), strict=False)
    assert steps == ["before", "callback", "after"]


@pytest.mark.long
def test_oversized_event_has_no_payload(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (dead_letters, policy):
        monkeypatch.setattr(module, "MAX_EVENT_BYTES", 1000)
    app, seen = rejecting(), []
    app.on_dead(lambda event, failure, session: seen.append((event.payload, failure.reason)))
    processor = Processor(app, bank.engine())
    processor.process([delivery("pay", {"amount": 5, "text": "x" * 2000})])
    drain(processor, bank)
    assert (seen, bank.column("SELECT cut FROM dead_letters")) == ([(None, "too_large")], [True])


def test_version_without_the_callback_stores_the_dead_letter(bank: Bank) -> None:
    app = rejecting()
    app.on_dead(lambda event, failure, session: None)
    Processor(app, bank.engine()).process([delivery("pay", {"amount": 5})])
    assert bank.retry(Processor(rejecting(), bank.engine())) == [DEAD]
    assert bank.rows(LETTERS) == [("rejected", "Reject", 1)]


def test_rehearsal_runs_the_callback() -> None:
    app, seen = rejecting(), []

    @app.on_dead
    def mark_failed(event: Any, failure: FailureDetails, session: Any) -> None:
        seen.append(failure.reason)
        raise KeyError("order")

    result = Rehearsal(app).deliver(Event(topic="bank", type="pay", payload="no amount"), strict=False)
    assert seen == [each.reason for each in result.dead] == ["payload"]
    assert [type(each.error) for each in result.failures] == [KeyError]
    assert (result.outcomes, result.waiting) == ({"dead": 1}, [])


def test_invalid_registrations() -> None:
    app: Any = rejecting()
    for function in (lambda event: None, "pay"):
        with pytest.raises(SettingsError):
            app.on_dead(function)
    with pytest.raises(SettingsError):
        app.on_dead(timeout_seconds=None)
    app.on_dead(lambda event, failure, session: None)
    with pytest.raises(SettingsError):
        app.on_dead(lambda event, failure, session: None)
