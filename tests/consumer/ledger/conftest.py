"""Connections and a relay harness for the ledger tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import psycopg
import pytest

from consumer.ledger import Connection
from tests.support.relay_harness import RelayHarness


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as created:
        created.make_tables()
        yield created


@pytest.fixture
def connect(database_url: str) -> Iterator[Callable[[], Connection]]:
    """Yield a factory for connections in autocommit mode."""
    created: list[Connection] = []

    def connection() -> Connection:
        created.append(psycopg.connect(database_url, autocommit=True))
        return created[-1]

    yield connection
    for each in created:
        each.close()
