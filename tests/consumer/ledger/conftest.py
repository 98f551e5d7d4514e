"""Connections and a relay harness for the ledger tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import psycopg
import pytest

from consumer.ledger import Connection
from tests.support.relay_harness import RelayHarness


@pytest.fixture(autouse=True)
def _long_partition_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a stall of the server from postponing the drop of a partition."""
    monkeypatch.setattr("consumer.ledger.retention._CHECK_SECONDS", 60.0)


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


@pytest.fixture
def database_template(_outbox_template: str) -> str:
    """These tests create the partitions that they need."""
    return _outbox_template
