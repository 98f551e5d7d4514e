"""Convert events to the form that handlers receive."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from typing import Any

from outbox.envelope import Envelope, Event, decode, wire
from outbox.envelope.context import with_context
from outbox.envelope.event_type import EventType
from outbox.envelope.payload_types import UNTYPED, Payload
from outbox.errors import InvalidEvent


def envelope(event: Event, payload_type: Any = None, *, delivery_count: int = 1, outbox: str | None = None) -> Envelope:
    """Encode and decode an event as in production, for calling a handler directly.

    As `outbox.record` does, it adds the current `outbox.context` to the headers.

    Args:
        payload_type: The handler's `outbox.EventType`, or its payload type: `Payment` for ``Envelope[Payment]``.
        outbox: The value of `Envelope.outbox`.

    Raises:
        InvalidEvent: The event has another topic or type than the `outbox.EventType`.
        PayloadMismatch: The payload does not match the payload type.
    """
    if isinstance(payload_type, EventType):
        _check_matches(event, payload_type)
        payload_type = payload_type.payload
    received = decode(event.topic, stream_fields(event), delivery_count, outbox)
    return received if payload_type in (None, *UNTYPED) else Payload(payload_type).typed(received)


def _check_matches(event: Event, declaration: EventType) -> None:
    if event.topic != declaration.topic:
        raise InvalidEvent("topic", f"is {event.topic!r}, so a handler of {declaration!r} would not receive the event")
    if event.type != declaration.type:
        raise InvalidEvent("type", f"is {event.type!r}, so a handler of {declaration!r} would not receive the event")


def check_advance(advance: object) -> None:
    """Raise TypeError or ValueError unless `advance` is None or a duration."""
    if advance is None:
        return
    if not isinstance(advance, timedelta):
        raise TypeError(f"advance must be a timedelta, such as timedelta(minutes=15), got {type(advance).__name__}")
    if advance < timedelta(0):
        raise ValueError(f"advance must not be negative, got {advance.total_seconds():g} seconds")


def stream_fields(event: Event) -> dict[bytes, bytes]:
    """Return the stream entry that the relay would write for the event, if it were recorded now."""
    event = with_context(event)
    version = None if event.version is None else str(event.version)
    at = event.time or (None if event.id.version == 7 else datetime.now(UTC))  # as `outbox.record` does
    time = at and at.astimezone(UTC).isoformat()
    headers = json.dumps(dict(event.all_headers)) if event.all_headers else None
    row = (event.data, str(event.id), event.type, event.key, version, event.content_type, time, event.source, headers)
    ((entry,),) = (run.entries() for run in wire([row]))
    return entry
