"""Transactional outbox: record events in your business transaction, and a relay publishes them to Redis.

`writer` records an `envelope.Event` through `inserts`. `relay` reads events through `store` (SQL) and publishes them
through `transport` (Redis).
`diagnostics`, `operations`, `doctor`, `metrics`, `asyncapi` and `cli` are for operators. They reach the consumer
through `extension`.
`errors`, `defaults`, `settings`, `telemetry`, `postgres`, `retry`, `scheduler`, `loggers`, `clock`, `posix`, `text`,
`table_names` and `test_runners` are shared with the consumer.

Applications also use `jobs`, `middleware`, `migrate`, `tables` and `testing`. `context`, `logs` and `schema` re-export
public names. `embedded` has the servers for development and tests.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox import context
from outbox.envelope import Envelope, Event, Job
from outbox.envelope.event_type import EventType
from outbox.errors import InvalidEvent, NoTransaction, OutboxError, SchemaError, SettingsError

if TYPE_CHECKING:
    from outbox.writer import Writer, record, record_async

__all__ = [
    "Envelope",
    "Event",
    "EventType",
    "InvalidEvent",
    "Job",
    "NoTransaction",
    "OutboxError",
    "SchemaError",
    "SettingsError",
    "Writer",
    "context",
    "record",
    "record_async",
]


def __getattr__(name: str) -> Any:
    """Import the writer lazily, so that the event types can be used without loading psycopg."""
    if name in ("Writer", "record", "record_async"):
        from outbox import writer

        return getattr(writer, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
