"""Convert events to the form that handlers receive."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any

from consumer.payloads import Payload
from outbox.envelope import (
    Envelope,
    Event,
    decode,
    wire,
)


def envelope(event: Event, payload_type: Any = None, *, delivery_count: int = 1) -> Envelope:
    """The event as a handler receives it, for calling one directly: encoded, put on the wire, and decoded again.

    Args:
        payload_type: what the handler's annotation says, `Payment` of ``Envelope[Payment]``.

    Raises:
        PayloadMismatch: the payload is not of that type.
    """
    received = decode(event.topic, stream_fields(event), delivery_count)
    return received if payload_type in (None, Any) else Payload(payload_type).typed(received)


def stream_fields(event: Event) -> dict[bytes, bytes]:
    """The event as an entry of a stream, as the relay would write it."""
    version = None if event.version is None else str(event.version)
    at = event.time or (None if event.id.version == 7 else datetime.now(UTC))  # as `outbox.record` does
    time = at and at.astimezone(UTC).isoformat()
    headers = json.dumps(dict(event.all_headers)) if event.all_headers else None
    row = (event.data, str(event.id), event.type, event.key, version, event.content_type, time, event.source, headers)
    ((entry,),) = (run.entries() for run in wire([row]))
    return entry
