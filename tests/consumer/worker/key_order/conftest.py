"""Fixtures for the Order.KEY tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.key_order import KeyScene


@pytest.fixture
def keys(database_url: str, redis_url: str, prefix: str) -> Iterator[KeyScene]:
    with ExitStack() as stack:
        yield KeyScene(stack, database_url, redis_url, prefix)
