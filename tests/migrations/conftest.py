"""Shared fixtures."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from outbox.postgres import connections


@pytest.fixture
def database(database_url: str) -> Iterator[psycopg.Connection[Any]]:
    with connections.connect(database_url, "test", autocommit=True) as connection:
        yield connection


@pytest.fixture(autouse=True)
def _long_partition_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a stall of the test or the server from postponing the creation of a partition."""
    for name in ("_IDLE_TIMEOUT_SECONDS", "_STATEMENT_TIMEOUT_SECONDS"):
        monkeypatch.setattr(f"outbox.postgres.partitioned_table.{name}", 60)
