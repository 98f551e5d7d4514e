"""Real servers and consumers for the search and history pages."""

from __future__ import annotations

import html
import re
from collections.abc import Iterator
from typing import Any

import pytest
from flask.testing import FlaskClient

from consumer import Consumer, Order
from consumer.ledger import Operations, Selection
from consumer.operations import dead_letters
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from tests.support.dashboard import client, log_in
from tests.support.relay_harness import TOPIC, RelayHarness, drain


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as created:
        yield created


def dashboard(harness: RelayHarness, **options: Any) -> FlaskClient:
    return log_in(client(harness.database_url, harness.redis_url, key_prefix=harness.prefix, sources=None, **options))


def consume(
    harness: RelayHarness, name: str, error: Exception | None = None, order: Order = Order.ANY, url: str | None = None
) -> None:
    """Publish and process all events, with a handler that raises `error`."""
    consumer = Consumer(name, topics=[TOPIC])

    @consumer.on("credited", order=order)
    def handle(event: Any, session: Any) -> None:
        if error:
            raise error

    drain(harness.relay())
    settings = ConsumerSettings(
        database_url=url or harness.database_url,
        redis_url=harness.redis_url,
        key_prefix=harness.prefix,
        block_seconds=0.01,
    )
    worker = Worker(consumer, settings)
    try:
        while worker.run_once():
            pass
    finally:
        worker.close()


def act(harness: RelayHarness, action: Any) -> None:
    operations = Operations("wallet")
    list(action(harness.db, operations, dead_letters.choose(harness.db, operations, Selection())))


def outcomes(page: str) -> dict[str, list[tuple[str, str]]]:
    """Return the state and text of each step on a key's page, by event ID."""
    found = {}
    for section in page.split('class="key-event"')[1:]:
        steps = re.findall(r'<li class="(\w+)">.*?<p>(.*?)</p>', section, re.DOTALL)
        texts = [(state, re.sub(r" \(searching.py.*?\)", "", html.unescape(text))) for state, text in steps]
        found[re.findall(r"id=([-\w]+)", section)[0]] = texts
    return found
