"""A consumer, events and an SQLite database for the tests of `consumer.testing`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from consumer import Consumer, Retry
from outbox import Event


def event(type: str = "credited", payload: Any = 0, key: str | None = "a", version: int | None = None) -> Event:
    return Event(topic="wallets", type=type, key=key, version=version, payload=payload)


@pytest.fixture
def wallet() -> Consumer:
    return Consumer("wallet", topics=["wallets"], retry=Retry(attempts=3))


@pytest.fixture
def engine() -> Iterator[sa.Engine]:
    engine = sa.create_engine("sqlite://")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE effect (key text, n integer)")
    yield engine
    engine.dispose()


def effects(engine: sa.Engine) -> list[tuple[str, int]]:
    with engine.connect() as connection:
        return [tuple(row) for row in connection.exec_driver_sql("SELECT key, n FROM effect ORDER BY key, n")]  # type: ignore[misc]


def add(session: Session, event: Any) -> None:
    session.execute(sa.text("INSERT INTO effect VALUES (:key, :n)"), {"key": event.key, "n": event.payload})
