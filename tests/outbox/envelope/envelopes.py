"""Sample events and their wire representation."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any

from outbox.envelope import (
    Envelope,
    Event,
    decode,
    wire,
)

NAIVE = datetime(2026, 1, 2, 3, 4, 5)


def event(**fields: Any) -> Event:
    return Event(**{"topic": "payments", "type": "payment.received", "payload": {"a": 1}, **fields})


def as_row(recorded: Event) -> tuple[Any, ...]:
    """The event as the relay reads it from the outbox (`outbox.envelope.ROW`)."""
    when = recorded.time and recorded.time.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ").rjust(27, "0")
    headers = json.dumps(recorded.all_headers) if recorded.all_headers else None
    return (
        recorded.data,
        str(recorded.id),
        recorded.type,
        recorded.key,
        None if recorded.version is None else str(recorded.version),
        recorded.content_type,
        when,
        recorded.source,
        headers,
    )


def entry(recorded: Event) -> dict[bytes, bytes]:
    """The event as an entry of a stream."""
    (run,) = wire([as_row(recorded)])
    (fields,) = run.entries()
    return fields


def received(recorded: Event) -> Envelope:
    return decode(recorded.topic, entry(recorded))
