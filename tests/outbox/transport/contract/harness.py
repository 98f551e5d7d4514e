"""Backends and helpers for the transport contract: memory, standalone servers and clusters.

Queues differ from streams: they have one group, include the claim token in receipts, requeue released jobs, need no
trimming, and deduplicate jobs by ID.
"""

from __future__ import annotations

import time
from typing import Any

import pytest

from outbox.envelope import wire
from outbox.transport import (
    Delivery,
    GroupState,
    Marker,
    Part,
    StreamState,
    Transport,
)
from tests.outbox.transport.transports import (
    CLIENTS,
    GROUP,
    SERVERS,
    label,
    marker,
    server_marks,
)
from tests.support.memory_transport import MemoryTransport

BINARY = bytes(range(256))


class Memory:
    """A `MemoryTransport` with simulated external writes and data loss."""

    keeps_foreign_types = False
    is_queue = False

    def __init__(self) -> None:
        self.transport = MemoryTransport()
        self.add = self.transport.add
        self.delete = self.transport.delete

    def another(self) -> Transport:
        return self.transport

    def lose(self, stream: str) -> None:
        self.transport.flush()

    def entries(self, stream: str) -> list[dict[bytes, bytes]]:
        return self.transport.entries(stream)

    def pending(self, stream: str) -> int:
        return self.transport.pending(GROUP, stream)

    def age(self, deliveries: list[Delivery]) -> None:
        """Make the deliveries idle for longer than any claim period."""
        for delivery in deliveries:
            pending = self.transport._streams[delivery.stream].groups[GROUP].pending
            pending[int(delivery.receipt)].delivered_at = float("-inf")


def _backend(*details: Any, marks: Any = ()) -> Any:
    return pytest.param(details, id="-".join(map(str, details)), marks=marks)


def _standalone(kind: str) -> list[Any]:
    """Return each server once, rotating the client configuration."""
    return [
        _backend(kind, name, *CLIENTS[number % len(CLIENTS)], marks=server_marks(name))
        for number, name in enumerate(reversed(SERVERS))
    ]


REDIS_STREAMS = [*_standalone("server"), _backend("cluster", SERVERS[-1], 3, marks=pytest.mark.long)]
QUEUES = [*_standalone("queue"), _backend("queue-cluster", SERVERS[0], 2, marks=pytest.mark.long)]
#: Reply parsing is tested with every client configuration.
ALL_CLIENTS = [
    _backend("memory"),
    *(_backend(kind, name, *client) for kind in ("server", "queue") for name in SERVERS for client in CLIENTS),
    *(
        _backend(kind, SERVERS[-1], protocol, marks=pytest.mark.long)
        for kind in ("cluster", "queue-cluster")
        for protocol in (2, 3)
    ),
]
STREAMS = [pytest.param(("memory",), id="memory"), *REDIS_STREAMS]
#: Queues retain only outstanding jobs and deduplicate them by ID.
only_streams = pytest.mark.parametrize("backend", STREAMS, indirect=True)


def published(backend: Any, *names: str, stream: str = "a") -> None:
    """Add one entry per payload to the stream."""
    for name in names:
        backend.add(stream, {b"data": name.encode()})


def released(backend: Any, consumer: str, stream: str) -> list[Delivery]:
    """Fetch released deliveries as `consumer`."""
    if backend.is_queue:
        return list(backend.transport.read(GROUP, consumer, [stream], 10, 0))
    return list(backend.transport.claim(GROUP, consumer, stream, 60, 10).deliveries)


def data(deliveries: list[Delivery]) -> list[str]:
    return [delivery.fields[b"data"].decode() for delivery in deliveries]


def in_stream(backend: Any, stream: str = "a") -> list[str]:
    return [fields[b"data"].decode() for fields in backend.entries(stream)]


def is_blocked(backend: Any) -> bool:
    if isinstance(backend, Memory):
        return bool(backend.transport._changed._waiters)  # type: ignore[attr-defined]  # of threading.Condition
    return bool(backend.blocked())


def batch(seq: int, expected: Marker | None = None, events: int = 2, stream: str = "a") -> Part:
    """Build a batch as the relay does, with the batch label on its last entry."""
    run = wire([(b"1", f"{seq}.{n}", "t", None, None, None, None, None, None) for n in range(events)], label(seq))
    return Part(stream, expected, marker(seq), run, 1, 3600)


def publish_batches(backend: Any, *seqs: int, stream: str = "a") -> None:
    before = None
    for seq in seqs:
        assert backend.transport.publish([batch(seq, before, stream=stream)]) == [marker(seq)]
        before = marker(seq)


def group_of(state: StreamState, name: str = GROUP) -> GroupState:
    (found,) = (group for group in state.groups if group.name == name)
    return found


def progress(backend: Any) -> tuple[Any, ...]:
    """Return the pending count, oldest pending entry and acknowledged batch, plus delivery progress if known."""
    found = group_of(backend.transport.inspect("a"))
    if backend.is_queue:
        return found.pending, found.oldest_pending, found.acked
    return found.pending, found.oldest_pending, found.acked, found.delivered, found.undelivered


def trim(backend: Any, *groups: str) -> int:
    """Wait for the next millisecond, trim the stream, and return the remaining payloads."""
    time.sleep(0.002)  # IDs have millisecond resolution, and only older entries are trimmed
    state = backend.transport.inspect("a", groups=groups, keep_seconds=0)
    assert state.length == len(backend.entries("a"))
    assert state.missing == 0
    return int(state.length)
