"""Serialization failures that the application catches or wraps."""

import contextlib

import pytest
import tenacity
from sqlalchemy import exc, text

from consumer import Reject, Retry
from tests.consumer.processing.application import Application, processor
from tests.support.bank import delivery


def with_tenacity(function):
    tenacity.retry(stop=tenacity.stop_after_attempt(3))(function)()


def with_own_exception(function):
    try:
        function()
    except exc.DBAPIError as error:
        raise RuntimeError("the stock has changed") from error


def with_unrelated_exception(function):
    with contextlib.suppress(exc.DBAPIError):
        return function()
    raise RuntimeError("the stock has changed")


def with_rejection(function):
    try:
        function()
    except exc.DBAPIError as error:
        raise Reject("the stock has changed") from error


def run_with_conflicts(app, wrap, conflicts):
    """Process an event that has one attempt, while another connection updates its row `conflicts` times."""
    bank = app.bank
    strict = Application(bank, app.driver, isolation_level="REPEATABLE READ")
    bank.connection.execute("INSERT INTO notes (body) VALUES ('')")
    remaining = [None] * conflicts

    def reserve():
        with strict.Session.begin() as session:
            session.execute(text("SELECT * FROM notes"))
            if remaining:
                remaining.pop()
                bank.connection.execute("UPDATE notes SET body = body")
            session.execute(text("UPDATE notes SET body = body || 'reserved'"))

    return strict.run(lambda event: wrap(reserve), retry=Retry(attempts=1))


@pytest.mark.parametrize("wrap", [with_tenacity, with_own_exception, with_unrelated_exception])
def test_wrapped_conflict_runs_the_event_again(app, bank, wrap):
    assert run_with_conflicts(app, wrap, 1) == ["applied"]
    assert bank.notes == ["reserved"]


@pytest.mark.long
def test_lasting_conflict_uses_no_attempt(app, bank):
    assert run_with_conflicts(app, with_tenacity, 100) == ["retry"]
    assert bank.column("SELECT attempts FROM message_failures") == [0]


def test_handler_can_still_reject_after_a_conflict(app):
    assert run_with_conflicts(app, with_rejection, 1) == ["dead"]


@pytest.mark.parametrize(("retry_on", "level"), [((ZeroDivisionError,), "WARNING"), ((), "ERROR")])
def test_only_a_retry_that_uses_an_attempt_is_logged_as_an_error(bank, caplog, retry_on, level):
    consumer = Application(bank, "psycopg").consumer(retry=Retry(retry_on=retry_on))
    consumer.on("e")(lambda event: 1 / 0)
    started = processor(bank, consumer)
    started.process([delivery("e") for _ in range(5)])
    started.reporter.summarize(immediately=True)
    assert [record.levelname for record in caplog.records] == [level] * 4
