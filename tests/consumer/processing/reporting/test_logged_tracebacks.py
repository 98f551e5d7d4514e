"""A logged traceback starts at the application's code."""

import asyncio
import json
import logging
import re

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session, sessionmaker

from consumer import Consumer
from consumer.testing import Rehearsal
from outbox import Event, Job
from outbox.logs import JsonFormatter, TextFormatter
from outbox.text.exceptions import SafeError, trim_traceback


def first_functions(text):
    """Return the function at which each traceback in the text starts."""
    return re.findall(r'most recent call last\):\n[ |]*File ".*", line \d+, in (\w+)', text)


def assert_starts_at(caplog, *functions):
    record = next(record for record in caplog.records if record.exc_info)
    texts = json.loads(JsonFormatter().format(record))["exception"], TextFormatter().format(record)
    for text in (*texts, logging.Formatter().format(record), SafeError(record.exc_info[1]).traceback()):
        assert first_functions(text) == list(functions), text
    return record


def plain(event):
    raise ValueError("bad")


async def awaited(event):
    await asyncio.sleep(0)
    raise ValueError("bad")


def in_session(event, session):
    raise ValueError("bad")


async def in_async_session(event, session):
    await asyncio.sleep(0)
    raise ValueError("bad")


def chained(event):
    try:
        plain(event)
    except ValueError as error:
        raise KeyError("worse") from error


async def grouped(event):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.wait_for(awaited(event), 60))


def deliver(consumer, *arguments):
    return Rehearsal(consumer, *arguments).deliver(Event(topic="orders", type="placed", payload={}), strict=False)


@pytest.mark.parametrize("register", ["on", "on_batch"])
@pytest.mark.parametrize("handler", [plain, awaited, in_session, in_async_session])
def test_handler(caplog, register, handler):
    consumer, engine = Consumer("shop", topics=["orders"]), create_engine("sqlite://")
    getattr(consumer, register)("placed")(handler)
    result = deliver(consumer, lambda: Session(engine))
    record = assert_starts_at(caplog, handler.__name__)
    assert record.exc_info[1] is result.failures[0].error  # for error reporters


@pytest.mark.parametrize(
    ("handler", "functions"), [(chained, ["chained", "chained"]), (grouped, ["grouped", "awaited"])]
)
def test_causes_and_group_members(caplog, handler, functions):
    consumer = Consumer("shop", topics=["orders"])
    consumer.on("placed")(handler)
    deliver(consumer)
    assert_starts_at(caplog, *functions)


def test_task_with_a_database(caplog):
    consumer = Consumer("shop", queues=["mail"], database=sessionmaker(create_engine("sqlite://")))

    @consumer.task
    def divide(by: int):
        return 1 / by

    Rehearsal(consumer).deliver(Job(queue="mail", type="divide", payload={"by": 0}), strict=False)
    assert_starts_at(caplog, "divide")


def test_error_without_application_code_keeps_every_frame():
    with pytest.raises(ValueError, match="topic") as caught:
        Event(topic="not valid", type="placed", payload={})
    error = caught.value.with_traceback(caught.tb.tb_next.tb_next)  # without this test and the generated constructor
    record = logging.makeLogRecord({"exc_info": (type(error), error, error.__traceback__)})
    trim_traceback(record)
    assert record.exc_text.count('File "') > 1
    assert record.exc_text == logging.Formatter().formatException(record.exc_info)
