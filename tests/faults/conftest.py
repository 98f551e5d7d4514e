"""Fixtures shared by the fault tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from outbox.embedded import ValkeyServer
from tests.faults.job_pipeline import JobPipeline
from tests.support.consumer_harness import QueueHarness
from tests.support.deadlines import long_diagnostic_timeouts as long_diagnostic_timeouts
from tests.support.relay_harness import RelayHarness


@pytest.fixture
def database_template(partitioned_template: str) -> str:
    return partitioned_template


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as harness:
        yield harness


@pytest.fixture
def queue(database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path) -> Iterator[QueueHarness]:
    with ExitStack() as stack:
        harness = QueueHarness(database_url, own_valkey().url, tmp_path, stack)
        yield harness
        harness.all_is_well()


@pytest.fixture
def pipeline(queue: QueueHarness) -> Iterator[JobPipeline]:
    with ExitStack() as stack:
        yield JobPipeline(queue, stack)
