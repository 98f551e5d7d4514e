"""Fixtures for tests that run workers and consumer processes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from outbox.embedded import ValkeyServer
from tests.support.consumer_harness import KEY, SITES, ConsumerHarness
from tests.support.deadlines import long_diagnostic_timeouts as long_diagnostic_timeouts
from tests.support.restores import Scene


@pytest.fixture(autouse=True)
def _no_time_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the read and group sizes of workers in the test process independent of the machine's speed."""
    monkeypatch.setattr("consumer.worker.batch_size._BATCH_SECONDS", 3600)
    monkeypatch.setattr("consumer.worker.batch_size._OVERRUN_SECONDS", math.inf)
    monkeypatch.setattr("consumer.worker.fetching.turns._TURN_SECONDS", math.inf)
    monkeypatch.setattr("consumer.worker.running.serial.RELEASE_SECONDS", 3600)


@pytest.fixture
def startup_checks() -> bool:
    """Whether the consumers of `site` run their startup checks. A test that needs them overrides this."""
    return False


@pytest.fixture
def site(
    database_url: str,
    own_valkey: Callable[..., ValkeyServer],
    tmp_path: Path,
    startup_checks: bool,
    request: pytest.FixtureRequest,
) -> Iterator[ConsumerHarness]:
    """A harness whose consumer group already exists, so that it can be inspected before a consumer starts."""
    kind = getattr(request, "param", "stream")
    with ExitStack() as stack:
        harness = SITES[kind](database_url, own_valkey().url, tmp_path, stack, startup_checks=startup_checks)
        if kind == "stream":
            harness.redis.xgroup_create(KEY, "ledger", "0", mkstream=True)
        yield harness
        harness.all_is_well()


@pytest.fixture
def scenes(database_url, redis_url, prefix, other_databases):
    with ExitStack() as stack:
        yield lambda url=redis_url, **options: Scene(stack, database_url, url, prefix, other_databases, **options)


@pytest.fixture
def scene(scenes):
    return scenes()
