"""`RetryLater` postpones an event without counting a failure."""

from __future__ import annotations

import asyncio
import logging
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from typing import Any

import pytest

from consumer import Consumer, Order, Retry, RetryLater
from consumer.ledger.operator.inspection import summarize_failures
from consumer.processing.outcomes import APPLIED, DUPLICATE, RETRY
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from outbox import Event
from outbox.errors import HandlerMisuse
from tests.support.bank import ADD_NOTE, Bank, delivery

DELAYS = "SELECT extract(epoch FROM next_attempt_at - last_failed_at)::float8 FROM message_failures"


@pytest.mark.parametrize("given", [120, 120.0, timedelta(minutes=2), "120", " 120 "])
def test_delay_forms(given: Any) -> None:
    assert RetryLater(given).seconds == 120


def test_http_dates() -> None:
    date = datetime.now(UTC) + timedelta(hours=2)
    for text in (format_datetime(date, usegmt=True), date.ctime()):
        assert 7000 < RetryLater(text).seconds <= 7200
    assert RetryLater("Sunday, 06-Nov-94 08:49:37 GMT").seconds == 0


@pytest.mark.parametrize(
    "given",
    [86_401, "172800", timedelta(days=2), timedelta.max, "1 Jan 2999 0:0:0 GMT", float("inf"), 10**400, "9" * 400],
    ids=lambda given: f"{given!s:.20}",
)
def test_delay_is_capped_at_a_day(given: Any) -> None:
    assert RetryLater(given).seconds == 86_400


@pytest.mark.parametrize("given", [-1, "-1", timedelta(seconds=-1), float("nan"), None, True, "", "soon"])
def test_invalid_delays_are_refused(given: Any) -> None:
    with pytest.raises(HandlerMisuse):
        RetryLater(given)


def test_invalid_delay_is_an_ordinary_failure(bank: Bank) -> None:
    def handle(event: Any, session: Any) -> None:
        raise RetryLater(-1)

    assert bank.run(handle) == [RETRY]
    assert bank.failures == [("HandlerMisuse", 1)]


@pytest.mark.parametrize("policy", [{}, {"reject_on": (Exception,)}, {"retry_on": (Exception,)}])
def test_uses_no_attempt_and_is_not_an_error(bank: Bank, caplog: pytest.LogCaptureFixture, policy: Any) -> None:
    app, delays = Consumer("bank", topics=["bank"], retry=Retry(attempts=1, **policy)), [900, 800, 700]

    @app.on("pay")
    def handle(event: Any, session: Any) -> None:
        session.execute(ADD_NOTE, {"body": "paid"})
        if delays:
            raise RetryLater(delays.pop())

    processor = Processor(app, bank.engine())
    assert processor.process([delivery("pay")]) == [RETRY]
    assert bank.column(DELAYS) == [pytest.approx(700, abs=5)]
    assert [each.state for each in processor.gateway.query(summarize_failures, "public", "bank")] == ["postponed"]
    assert [bank.retry(processor) for _ in range(2)] == [[RETRY], [RETRY]]
    assert bank.rows("SELECT attempts, tries, starts FROM message_failures") == [(0, 0, 0)]
    assert bank.retry(processor) == [APPLIED]
    assert bank.notes == ["paid"]
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("order", [Order.ANY, Order.LATEST])
def test_batch_is_postponed_with_one_call(bank: Bank, order: Order) -> None:
    app, calls = Consumer("bank", topics=["bank"]), []

    @app.on_batch("pay", order=order)
    def handle(events: Any, session: Any) -> None:
        calls.append(events)
        if len(calls) > 1:
            raise RetryLater(600)

    processor, applied = Processor(app, bank.engine()), delivery("pay", key="other", version=1)
    processor.process([applied])
    batch = [delivery("pay", key=f"k{n % 2}", version=n + 1) for n in range(8)]
    assert processor.process([applied, *batch]) == [DUPLICATE] + [RETRY] * 8
    assert len(calls) == 2
    assert bank.column(DELAYS) == [pytest.approx(600, abs=5)] * 8


def test_task_group_uses_the_longest_delay(bank: Bank) -> None:
    async def call(seconds: int) -> None:
        raise RetryLater(seconds)

    async def handle(event: Any, session: Any) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(call(100))
            group.create_task(call(500))

    assert bank.run(handle) == [RETRY]
    assert bank.column(DELAYS) == [pytest.approx(500, abs=5)]


def test_rehearsal_retries_without_failing() -> None:
    app, delays = Consumer("bank", topics=["bank"]), [30]

    @app.on("*")
    def handle(event: Any, session: Any) -> None:
        if event.type == "never" or delays:
            raise RetryLater(delays.pop() if delays else 5)

    result = Rehearsal(app).deliver(Event(topic="bank", type="pay", payload=1))
    assert (result.outcomes, [delay for _, delay in result.postponed], result.failures) == ({"applied": 1}, [30], [])
    result = Rehearsal(app).deliver(Event(topic="bank", type="never", payload=1))
    assert [each.reason for each in result.waiting] == ["postponed"]
