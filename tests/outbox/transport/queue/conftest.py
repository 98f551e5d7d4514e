"""Backends for the queue tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from outbox.embedded import ValkeyServer
from tests.outbox.transport.queue.harness import BACKENDS
from tests.outbox.transport.transports import Queue, create_backend
from tests.support.cluster import Cluster


@pytest.fixture(params=BACKENDS)
def backend(
    request: pytest.FixtureRequest, server_urls: Callable[[str], str], clusters: Callable[[str], Cluster]
) -> Iterator[Queue]:
    found = create_backend(request.param, server_urls, clusters)
    yield found
    found.close()


@pytest.fixture
def dedicated_backend(own_valkey: Callable[..., ValkeyServer]) -> Callable[[str], Queue]:
    """Start a dedicated server by name, which the test may reconfigure."""
    return lambda name: Queue(own_valkey(name).url, 3, False)
