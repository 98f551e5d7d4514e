"""Shared fixtures."""

from collections.abc import Iterator

import pytest

from tests.support.relay_harness import RelayHarness


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as instance:
        yield instance


@pytest.fixture
def database_template(partitioned_template: str) -> str:
    return partitioned_template


@pytest.fixture
def shared_tables() -> str:
    return ""


@pytest.fixture(autouse=True)
def _cheap_maintenance(maintenance_keeps_its_connection: None) -> None:
    """No handler in this directory changes its session's settings."""
