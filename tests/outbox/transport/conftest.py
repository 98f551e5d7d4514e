"""Redis and Valkey servers shared by the transport tests."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from outbox.embedded import ValkeyServer, redis_servers
from tests.support.cluster import Cluster


@pytest.fixture(scope="session")
def clusters() -> Iterator[Callable[[str], Cluster]]:
    """Return a three-primary cluster by its name in `redis_servers`, started on first use."""
    with ExitStack() as stack:
        started: dict[str, Cluster] = {}

        def cluster(name: str) -> Cluster:
            if name not in started:
                started[name] = stack.enter_context(Cluster(replicas=False, program=redis_servers()[name]))
                started[name].set_node_timeout(120)  # a busy machine must not look like a failed node
            return started[name]

        yield cluster


@pytest.fixture(scope="session")
def server_urls() -> Iterator[Callable[[str], str]]:
    """Return a server's URL by its name in `redis_servers`, started on first use."""
    started: dict[str, ValkeyServer] = {}

    def url(name: str) -> str:
        if name not in started:
            started[name] = ValkeyServer(program=redis_servers()[name]).start()
        return started[name].url

    yield url
    for server in started.values():
        server.close()


@pytest.fixture
def closed_ports() -> Iterator[list[int]]:
    """Two reserved local ports that refuse connections."""
    with socket.socket() as first, socket.socket() as second:
        first.bind(("127.0.0.1", 0))
        second.bind(("127.0.0.1", 0))
        yield [first.getsockname()[1], second.getsockname()[1]]
