"""The retry policy classifies an exception group by its leaves."""

from __future__ import annotations

import asyncio
from typing import Any

import anyio
import psycopg
import pytest

from consumer import Consumer, Order, Reject, Retry, RetryLater
from consumer.processing.outcomes import APPLIED, RETRY
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from outbox import Event
from tests.support.bank import Bank, delivery

OUTAGE = Retry(retry_on=(ConnectionError,))
STORED = """
    SELECT 'retry', error_class, attempts, error FROM message_failures
    UNION ALL SELECT reason, error_class, attempts, error FROM dead_letters
"""


def group(*members: Exception) -> ExceptionGroup[Exception]:
    return ExceptionGroup("several", members)


def caused_by_deadlock(error: Exception) -> Exception:
    error.__cause__ = psycopg.errors.DeadlockDetected()
    return error


def stored_after(bank: Bank, handler: Any, retry: Retry) -> tuple[Any, ...]:
    bank.run(handler, retry=retry)
    [row] = bank.rows(STORED)
    bank.connection.execute("DELETE FROM message_failures; DELETE FROM dead_letters")
    return row


@pytest.mark.parametrize(
    ("error", "retry", "expected"),
    [
        (ConnectionError, OUTAGE, ("retry", "ConnectionError", 0)),
        (ValueError, OUTAGE, ("retry", "ValueError", 1)),
        (Reject, OUTAGE, ("rejected", "Reject", 1)),
        (KeyError, Retry(reject_on=(LookupError,)), ("rejected", "KeyError", 1)),
        (TimeoutError, Retry(only_on=(TimeoutError,)), ("retry", "TimeoutError", 1)),
        (ValueError, Retry(only_on=(TimeoutError,)), ("rejected", "ValueError", 1)),
        (psycopg.errors.LockNotAvailable, Retry(), ("retry", "LockNotAvailable", 0)),
        (psycopg.errors.AdminShutdown, Retry(), ("retry", "AdminShutdown", 0)),
    ],
)
@pytest.mark.long
def test_task_groups_are_stored_as_their_only_leaf(bank: Bank, error: Any, retry: Retry, expected: Any) -> None:
    async def call() -> None:
        raise error("failed")

    async def direct(event: Any, session: Any) -> None:
        await call()

    async def with_asyncio(event: Any, session: Any) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(call())

    async def nested_in_anyio(event: Any, session: Any) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(with_asyncio, event, session)

    rows = [stored_after(bank, handler, retry) for handler in (direct, with_asyncio, nested_in_anyio)]
    assert rows[0][:3] == expected
    assert rows == [rows[0]] * 3


@pytest.mark.parametrize(
    ("error", "retry", "expected"),
    [
        (group(Reject("no"), group(ValueError(), ConnectionError())), OUTAGE, ("retry", "ConnectionError", 0)),
        (group(Reject("no"), ValueError()), OUTAGE, ("retry", "ValueError", 1)),
        (group(KeyError(), Reject("no")), Retry(reject_on=(KeyError,)), ("rejected", "KeyError", 1)),
        (group(Reject("no"), ConnectionError(), RetryLater(5)), OUTAGE, ("retry", "RetryLater", 0)),
        (group(KeyError(), OSError()), Retry(only_on=(OSError,)), ("retry", "OSError", 1)),
        (group(caused_by_deadlock(Reject("no"))), Retry(), ("rejected", "Reject", 1)),
        (caused_by_deadlock(group(ValueError())), Retry(), ("retry", "ExceptionGroup", 0)),
        # Exception is a base class of the group, but does not name it.
        (group(OSError()), Retry(retry_on=(OSError,), reject_on=(Exception,)), ("retry", "OSError", 0)),
        (group(Reject("no")), Retry(only_on=(Exception,)), ("rejected", "Reject", 1)),
        # The policy names the group.
        (group(ValueError()), Retry(retry_on=(ExceptionGroup,)), ("retry", "ExceptionGroup", 0)),
        (group(ValueError()), Retry(reject_on=(ExceptionGroup,)), ("rejected", "ExceptionGroup", 1)),
        (group(ValueError()), Retry(only_on=(ExceptionGroup,)), ("retry", "ExceptionGroup", 1)),
        (group(OSError()), Retry(retry_on=(OSError,), only_on=(ExceptionGroup,)), ("retry", "OSError", 0)),
    ],
)
def test_precedence(bank: Bank, error: Exception, retry: Retry, expected: Any) -> None:
    def handle(event: Any, session: Any) -> None:
        raise error

    assert stored_after(bank, handle, retry)[:3] == expected


def test_other_leaves_are_stored_and_the_log_names_the_deciding_one(bank: Bank, caplog: Any) -> None:
    def handle(event: Any, session: Any) -> None:
        raise group(ValueError("a bug"), ConnectionError("down"))

    bank.run(handle, retry=OUTAGE)
    [row] = bank.column("SELECT message_failures::text FROM message_failures")
    assert "ValueError: a bug" in row
    assert any(message.endswith("ConnectionError: down") for message in caplog.messages)


def test_outage_does_not_split_a_batch(bank: Bank) -> None:
    app = Consumer("bank", topics=["bank"], retry=OUTAGE)
    sizes = []

    @app.on_batch("pay", order=Order.ANY)
    def handle(events: Any, session: Any) -> None:
        sizes.append(len(events))
        raise group(psycopg.errors.LockNotAvailable(), ConnectionError())

    assert Processor(app, bank.engine()).process([delivery("pay", n) for n in range(8)]) == [RETRY] * 8
    assert sizes == [8, 1]
    assert bank.failures == [("ConnectionError", 0)] * 8


def test_deadlock_is_rerun_at_once(bank: Bank) -> None:
    errors = [group(ValueError(), psycopg.errors.DeadlockDetected())]

    def handle(event: Any, session: Any) -> None:
        if errors:
            raise errors.pop()

    assert bank.run(handle) == [APPLIED]


@pytest.mark.parametrize("is_async", [False, True])
def test_task_without_a_session_outlasts_an_outage(is_async: bool) -> None:
    app = Consumer("bank", queues=["work"], retry=Retry(attempts=1, retry_on=(ConnectionError,)))
    errors = [group(ConnectionError())]

    def send() -> None:
        if errors:
            raise errors.pop()

    async def send_async() -> None:
        send()

    task = app.task(send_async if is_async else send)
    assert Rehearsal(app).deliver(task.job(), strict=False).outcomes == {"applied": 1}


def test_rehearsal_rejects_and_reports_the_group_that_was_raised() -> None:
    app = Consumer("bank", topics=["bank"])
    error = group(Reject("no"))

    @app.on("pay")
    def handle(event: Any, session: Any) -> None:
        raise error

    result = Rehearsal(app).deliver(Event(topic="bank", type="pay", payload=1), strict=False)
    assert [each.reason for each in result.dead] == ["rejected"]
    assert [each.error for each in result.failures] == [error]
