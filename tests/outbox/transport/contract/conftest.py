"""Backends for the contract tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.outbox.transport.contract.harness import QUEUES, REDIS_STREAMS, STREAMS, Memory
from tests.outbox.transport.transports import (
    Queue,
    Server,
    create_backend,
)
from tests.support.cluster import Cluster


@pytest.fixture(params=[*STREAMS, *QUEUES])
def backend(
    request: pytest.FixtureRequest, server_urls: Callable[[str], str], clusters: Callable[[str], Cluster]
) -> Iterator[Any]:
    """A transport (`backend.transport`) with direct access to its storage."""
    if request.param == ("memory",):
        yield Memory()
        return
    server = create_backend(request.param, server_urls, clusters)
    yield server
    server.close()


@pytest.fixture(params=REDIS_STREAMS)
def server(
    request: pytest.FixtureRequest, server_urls: Callable[[str], str], clusters: Callable[[str], Cluster]
) -> Iterator[Server]:
    """Redis backends only, for failures that cannot occur in memory."""
    found = create_backend(request.param, server_urls, clusters)
    yield found
    found.close()


@pytest.fixture(params=QUEUES)
def jobs(
    request: pytest.FixtureRequest, server_urls: Callable[[str], str], clusters: Callable[[str], Cluster]
) -> Iterator[Queue]:
    found = create_backend(request.param, server_urls, clusters)
    yield found
    found.close()
