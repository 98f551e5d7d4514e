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
