"""Test support: dashboard."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest

from consumer import Consumer, Reject
from consumer.ledger import Operations
from outbox import Event, record

TOKEN = "a-token-of-the-tests"
#: Text that would become markup, or turn the rest of its line around.
HOSTILE = "<script>alert('x')</script>\u202e\x1b[31m"


@pytest.fixture
def letters(database_url: str, outbox_run: Callable[..., Any]) -> Iterator[psycopg.Connection[Any]]:
    """Three dead letters of a consumer, numbers 1 to 3."""
    wallet = Consumer("wallet", topics=["payments"])

    @wallet.on("payment.received")
    def refuse(event: Any, session: Any) -> None:
        raise Reject(HOSTILE)

    with psycopg.connect(database_url) as connection:
        events = [
            Event(topic="payments", type="payment.received", key=f"w{n}", payload={"secret": HOSTILE}) for n in range(3)
        ]
        record(connection, *events)
        connection.commit()
        outbox_run(wallet)
        connection.autocommit = True
        yield connection


def left(connection: psycopg.Connection[Any]) -> dict[str, int]:
    """What waits, and what is dead."""
    return {what: number for what, _, number, *_ in Operations("wallet").sums(connection)}
