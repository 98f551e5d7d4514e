"""Failures caused by a missing integration step are logged with the fix."""

from __future__ import annotations

import asyncio

import pytest
from flask import current_app

from consumer import Consumer, Retry
from consumer.testing import Rehearsal
from outbox import Event


def advice_logged(handler, caplog, attempts):
    consumer = Consumer("shop", topics=["orders"], retry=Retry(attempts=attempts))
    consumer.on("placed")(handler)
    events = [Event(topic="orders", type="placed", payload={}) for _ in range(2)]
    result = Rehearsal(consumer).deliver(*events, strict=False)
    assert len(result.dead) == 2
    return [entry.getMessage() for entry in caplog.records if getattr(entry, "action", "") == "handler_advice"]


@pytest.mark.parametrize("attempts", [1, 3])
def test_missing_flask_integration_is_named_once(caplog, attempts):
    (advice,) = advice_logged(lambda event, session: current_app.name, caplog, attempts)
    assert "database=db" in advice


@pytest.mark.parametrize("kind", ["future", "queue", "wrapped"])
def test_object_of_another_event_loop_names_the_lifespan(caplog, kind):
    queue = asyncio.Queue()

    async def bind_to_the_applications_loop():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(queue.get(), 0.001)
        return asyncio.get_running_loop()

    async def handle(event, session):
        try:
            await (loop.create_future() if kind == "future" else queue.get())
        except RuntimeError as error:
            if kind == "wrapped":
                raise ConnectionError from error
            raise

    loop = asyncio.run(bind_to_the_applications_loop())
    (advice,) = advice_logged(handle, caplog, 2)
    assert "Consumer.lifespan" in advice


def test_other_errors_get_no_advice(caplog):
    def handle(event, session):
        error = RuntimeError(1, "out of stock")
        raise error from error

    assert advice_logged(handle, caplog, 2) == []
