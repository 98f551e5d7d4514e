"""Fixtures for the store tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.relay_harness import RelayHarness


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as created:
        yield created
