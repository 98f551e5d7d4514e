"""The relay's periodic reads, sent in one round trip. After a sleep, a round trip costs far more than its commands."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from outbox.errors import TransportError
from outbox.transport.redis.lease import Lease, parse_lease
from outbox.transport.redis.servers import Call, Servers
from outbox.transport.redis.usage import INFO_MEMORY, NodeMemory, parse_memory
from outbox.transport.types import Marker


@dataclass(frozen=True, slots=True)
class Tick:
    """The results. One that failed keeps its default, so its check asks again by itself and handles the error.

    Attributes:
        leases: By outbox, the result of `Leases.read`.
        memory: The result of `MemoryUsage.nodes`.
        markers: The result of `Transport.markers`.
        may_have_requests: Whether `BackfillChannel.requests` can find anything.
    """

    leases: Mapping[str, tuple[int, Lease | None]] = field(default_factory=dict)
    memory: dict[str, NodeMemory] | None = None
    markers: Mapping[str, Marker | TransportError | None] | None = None
    may_have_requests: bool = True


def read_tick(
    servers: Servers, outbox: str, lease: Call, markers: Mapping[str, Call], requests: Sequence[Call]
) -> Tick:
    """Send the calls together. A cluster gets none, because an unavailable node would cost a further timeout.

    Raises:
        TransportUnavailable: The server is unavailable.
    """
    if not servers.reads_together:
        return Tick()
    groups = [[lease], [("", INFO_MEMORY)], list(markers.values()), requests]
    found_lease, found_memory, found_markers, found_requests = _run_groups(servers, groups)
    parsed_markers = None
    if found_markers is not None:
        parsed_markers = {name: Marker.parse(each.decode()) for name, each in zip(markers, found_markers, strict=True)}
    return Tick(
        leases={outbox: parse_lease(*found_lease)} if found_lease else {},
        memory=parse_memory("", *found_memory) if found_memory else None,
        markers=parsed_markers,
        may_have_requests=found_requests is None or any(found_requests),
    )


def _run_groups(servers: Servers, groups: Sequence[Sequence[Call]]) -> list[list[Any] | None]:
    """Return the replies of each group, or None for a group with an error."""
    replies = iter(servers.run([call for calls in groups for call in calls]))
    grouped = [list(islice(replies, len(calls))) for calls in groups]
    return [None if any(isinstance(reply, TransportError) for reply in each) else each for each in grouped]
