"""Fixtures for the relay tests."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from outbox.transport import StreamTransport
from tests.support import loop_clock
from tests.support.relay_harness import RelayHarness


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as created:
        yield created


@pytest.fixture
def slow_publishing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each request that publishes to streams take 1 ms by the relay's clock."""
    publish = StreamTransport.publish

    def publish_slowly(*arguments: Any) -> Any:
        loop_clock.advance(0.001)
        return publish(*arguments)

    monkeypatch.setattr(StreamTransport, "publish", publish_slowly)
