"""Periodic reads that share a round trip, because after a sleep a round trip costs far more than its commands.

A read that fails here is left to its own check, which repeats it and handles the error.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from outbox.envelope import is_queue
from outbox.errors import TransportError
from outbox.transport.protocol import Transport
from outbox.transport.queue import ListTransport
from outbox.transport.redis.cluster import Cluster
from outbox.transport.redis.usage import INFO_MEMORY, NodeMemory, parse_memory
from outbox.transport.router import Router
from outbox.transport.stream import StreamTransport
from outbox.transport.types import Marker


@dataclass(frozen=True, slots=True)
class RelayReadings:
    """What a relay's periodic checks need from Redis, as far as it is known.

    Attributes:
        memory: The result of `MemoryUsage.nodes`.
        markers: The markers that could be read, by stream.
        without_requests: The streams in which `BackfillChannel.requests` would find nothing.
    """

    memory: dict[str, NodeMemory] | None = None
    markers: Mapping[str, Marker | None] = field(default_factory=dict)
    without_requests: frozenset[str] = frozenset()


def read_for_relay(transport: Transport, published: Sequence[str], polled: Sequence[str]) -> RelayReadings:
    """Read the memory usage, the markers of the `published` streams and the requests of the `polled` ones.

    In a cluster, read nothing: an unavailable node would cost a further timeout.

    Raises:
        TransportUnavailable: The server is unavailable.
    """
    router = _unmodified(transport)
    if router is None or isinstance(router.streams.servers, Cluster):
        return RelayReadings()
    marker_calls = [(router.lists if is_queue(name) else router.streams).marker_call(name) for name in published]
    request_calls = router.streams.backfills.request_calls(polled)
    memory, *replies = router.streams.servers.run([("", INFO_MEMORY), *marker_calls, *request_calls])
    markers = zip(published, replies[: len(published)], strict=True)
    requests = zip(polled, replies[len(published) :], strict=True)
    return RelayReadings(
        memory=None if isinstance(memory, TransportError) else parse_memory("", memory),
        markers={name: Marker.parse(reply.decode()) for name, reply in markers if isinstance(reply, bytes)},
        without_requests=frozenset(name for name, reply in requests if not reply),
    )


def find_unclaimable(transport: Transport, group: str, streams: Sequence[str], idle_seconds: float) -> set[str]:
    """Return streams in which `Transport.claim` would find nothing. Queues are never among them.

    Raises:
        TransportUnavailable: No server is available.
    """
    router = _unmodified(transport)
    streams = [stream for stream in streams if not is_queue(stream)]
    if router is None or not streams:
        return set()
    calls = [router.streams.expired_call(group, stream, idle_seconds, "-", 1) for stream in streams]
    replies = router.streams.servers.run(calls)
    return {stream for stream, reply in zip(streams, replies, strict=True) if reply == []}


def find_empty(transport: Transport, streams: Sequence[str]) -> set[str]:
    """Return streams that have no entries, so that `Transport.inspect` would trim nothing. Pass no queues.

    Raises:
        TransportUnavailable: No server is available.
    """
    router = _unmodified(transport)
    if router is None or not streams:
        return set()
    replies = router.streams.servers.run(list(map(router.streams.first_entry_call, streams)))
    return {stream for stream, reply in zip(streams, replies, strict=True) if reply == []}


def _unmodified(transport: Transport) -> Router | None:
    """Return the transport unless the application has wrapped, subclassed or patched it, since its code must run."""
    if type(transport) is not Router:
        return None
    if (type(transport.streams), type(transport.lists)) != (StreamTransport, ListTransport):
        return None
    if any(vars(part).keys() & {"markers", "claim"} for part in (transport, transport.streams, transport.lists)):
        return None
    return transport
