"""A timeout stops a handler that spends nearly all its time in the driver."""

import pytest
from sqlalchemy import text

from consumer import Consumer
from consumer.processing.containment import timeouts
from consumer.processing.processor import Processor
from outbox.envelope import uuid7
from outbox.errors import HandlerTimeout
from outbox.postgres import connections
from outbox.transport import Delivery


@pytest.mark.parametrize("raw", [False, True])
@pytest.mark.usefixtures("late_statement_timeout")
def test_loop_over_quick_statements_stops_at_the_timeout(database_url, monkeypatch, raw):
    # As with a remote server: no interruption finds the handler's own code, and every cancel request is too late.
    monkeypatch.setattr(timeouts, "interrupt", lambda thread: False)
    monkeypatch.setattr(timeouts, "cancel_statement", lambda raw: None)
    consumer, finished = Consumer("ledger", topics=["accounts"]), []

    @consumer.on("credited", raw=raw, timeout_seconds=0.02)
    def credit(event, target):
        with target.transaction() if raw else target.begin_nested():
            for _ in range(2000):
                target.execute("SELECT pg_sleep(0.01)" if raw else text("SELECT pg_sleep(0.01)"))
        finished.append(event.id)

    engine = connections.engine(database_url, "test")
    fields = {b"id": str(uuid7()).encode(), b"type": b"credited", b"data": b"{}"}
    try:
        (item,) = Processor(consumer, engine).run([Delivery("accounts", "1-0", fields)])
    finally:
        engine.dispose()
    assert (item.outcome, type(item.failure.error), finished) == ("retry", HandlerTimeout, [])
