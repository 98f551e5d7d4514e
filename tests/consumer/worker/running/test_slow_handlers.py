"""A slow handler is logged while it runs, and the health check names it."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from typing import Any

import pytest

from consumer import Consumer, Envelope
from consumer.processing.containment import deadlines, timeouts
from consumer.worker import Worker
from outbox.errors import HandlerTimeout
from outbox.telemetry.health import Health
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually
from tests.support.wallet import TOPIC, Database, entry


def slow_records(caplog: pytest.LogCaptureFixture) -> list[Any]:
    return [record for record in caplog.records if getattr(record, "action", "").startswith("handler_slow")]


@pytest.mark.long
@pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])
def test_slow_handler_is_logged_while_it_runs(
    asynchronous: bool, database: Database, start: Callable[..., Worker], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    loops = []

    def wait_until_slow(event: Envelope, session: Any) -> None:
        eventually(lambda: any(record.seconds > 0.4 for record in slow_records(caplog)))
        loops.extend(Health(worker.heartbeats, 0.4, "CONSUMER_").loops())

    async def await_until_slow(event: Envelope, session: Any) -> None:
        await asyncio.to_thread(wait_until_slow, event, session)

    app, transport, fields = Consumer("wallet", topics=[TOPIC]), MemoryTransport(), entry("slow")
    handler: Any = await_until_slow if asynchronous else wait_until_slow
    app.on("slow")(handler)
    transport.add(TOPIC, fields)
    worker = start(app, transport, standstill_seconds=0.4)
    worker.heartbeats["worker-0"].start()
    assert worker.run_once() == {"applied": 1}
    records, event_id = slow_records(caplog), fields[b"id"].decode()
    assert (records[0].action, records[-1].action) == ("handler_slow", "handler_slow_ended")
    for record in records:
        assert (record.consumer, record.handler) == ("wallet", handler.__qualname__)
        assert (record.event_type, record.event_id, record.limit_seconds) == ("slow", event_id, 0.4)
        assert ("timeout_seconds" in record.getMessage()) == (record.action == "handler_slow")
    [loop] = loops
    assert loop.seconds > 0.4
    assert event_id in loop.why


@pytest.mark.long
def test_a_longer_timeout_raises_the_limit(
    database: Database, start: Callable[..., Worker], caplog: pytest.LogCaptureFixture
) -> None:
    app, transport = Consumer("wallet", topics=[TOPIC]), MemoryTransport()

    @app.on("slow", timeout_seconds=600)
    def outlast_the_setting(event: Envelope, session: Any) -> None:
        eventually(lambda: worker.heartbeats["worker-0"].check("worker-0", 0.02).seconds > 0.1)

    transport.add(TOPIC, entry("slow"))
    worker = start(app, transport, standstill_seconds=0.02)
    worker.heartbeats["worker-0"].start()
    assert worker.run_once() == {"applied": 1}
    assert slow_records(caplog) == []


@pytest.mark.long
def test_blocked_log_handler_does_not_delay_a_timeout(database: Database, start: Callable[..., Worker]) -> None:
    logging_started, timed_out = threading.Event(), threading.Event()

    def block(record: logging.LogRecord) -> bool:
        if getattr(record, "action", "") == "handler_slow":
            logging_started.set()
            timed_out.wait(60)
        return True

    app, transport = Consumer("wallet", topics=[TOPIC]), MemoryTransport()

    @app.on("slow")
    def time_out_meanwhile(event: Envelope, session: Any) -> None:
        assert logging_started.wait(30)
        with pytest.raises(HandlerTimeout):
            timeouts.within(0.01, lambda: eventually(lambda: False), None, print)
        timed_out.set()

    transport.add(TOPIC, entry("slow"))
    logging.getLogger("consumer.worker").addFilter(block)
    try:
        assert start(app, transport, standstill_seconds=0.1).run_once() == {"applied": 1}
    finally:
        timed_out.set()
        logging.getLogger("consumer.worker").removeFilter(block)


@pytest.mark.long
def test_checks_end_when_the_worker_is_idle(database: Database, start: Callable[..., Worker]) -> None:
    app, transport = Consumer("wallet", topics=[TOPIC]), MemoryTransport()
    worker = start(app, transport, standstill_seconds=0.1)
    calls = worker._parts.progress.calls
    app.on("credited")(lambda event, session: eventually(lambda: calls._check in deadlines._thread._due_at))

    def ends_the_checks() -> bool:
        deadlines.cancel(calls._check)
        calls._check()
        return calls._check not in deadlines._thread._due_at

    for _ in range(2):
        transport.add(TOPIC, entry())
        assert worker.run_once() == {"applied": 1}
        assert calls.all() == []
        eventually(ends_the_checks)
