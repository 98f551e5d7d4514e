"""Read the owners of streams in the round trip of another request, for `Delivery.owner`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from outbox.errors import TransportError
from outbox.transport.redis.servers import Call
from outbox.transport.types import Delivery


def owner_call(stream_key: str) -> Call:
    """Return the call that reads a stream's owner. See marker.lua."""
    return stream_key, (b"HMGET", f"{stream_key}:relay", "outbox")


def set_owners(deliveries: Iterable[Delivery], replies: Mapping[str, Any]) -> None:
    """Set `Delivery.owner` from the replies to `owner_call`, by stream. The calls must have followed the read."""
    owners = {
        stream: (reply[0] or b"").decode(errors="replace")
        for stream, reply in replies.items()
        if not isinstance(reply, TransportError)
    }
    for delivery in deliveries:
        delivery.owner = owners.get(delivery.stream)
