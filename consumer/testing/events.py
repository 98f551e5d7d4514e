"""Convert events to the form that handlers receive."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any

from consumer.handlers.payloads import Payload
from outbox.envelope import Envelope, Event, decode, wire


def envelope(event: Event, payload_type: Any = None, *, delivery_count: int = 1, outbox: str | None = None) -> Envelope:
    """Encode and decode an event as in production, for calling a handler directly.

    Args:
        payload_type: The handler's payload type, such as `Payment` for ``Envelope[Payment]``.
        outbox: The value of `Envelope.outbox`.

    Raises:
        PayloadMismatch: The payload does not match that type.
    """
    received = decode(event.topic, stream_fields(event), delivery_count, outbox)
    return received if payload_type in (None, Any) else Payload(payload_type).typed(received)


def stream_fields(event: Event) -> dict[bytes, bytes]:
    """Return the stream entry that the relay would write for the event."""
    version = None if event.version is None else str(event.version)
    at = event.time or (None if event.id.version == 7 else datetime.now(UTC))  # as `outbox.record` does
    time = at and at.astimezone(UTC).isoformat()
    headers = json.dumps(dict(event.all_headers)) if event.all_headers else None
    row = (event.data, str(event.id), event.type, event.key, version, event.content_type, time, event.source, headers)
    ((entry,),) = (run.entries() for run in wire([row]))
    return entry
