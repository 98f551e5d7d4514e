"""Read back the events that handlers record."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from outbox.envelope import LIFO, PRIORITY, QUEUE_PREFIX, RUN_AT, Event, Job, decode_json, is_queue
from outbox.envelope.events import with_payload
from outbox.envelope.validation import DUE_HEADER
from outbox.postgres.schema import COLUMNS


def event_from_row(values: tuple[Any, ...]) -> Event:
    """Reconstruct an event from its outbox row."""
    row = dict(zip((*COLUMNS, "run_at"), values, strict=False))  # only a delayed event has the last
    data, event_id, headers = row.pop("data"), row.pop("event_id"), dict(row.pop("headers") or {})
    payload = data if row["content_type"] else decode_json(data)
    if is_queue(topic := row.pop("topic")):
        at, priority, lifo = headers.pop(RUN_AT, None), headers.pop(PRIORITY, "normal"), LIFO in headers
        headers.pop(LIFO, None)
        event: Event = Job(
            queue=topic.removeprefix(QUEUE_PREFIX), id=event_id, payload=payload, headers=headers, lifo=lifo,
            run_at=at and datetime.fromisoformat(at), priority=priority, **row,
        )  # fmt: skip
    else:
        headers.pop(DUE_HEADER, None)
        event = Event(topic=topic, id=event_id, payload=payload, headers=headers, **row)
    return with_payload(event, payload, data)  # encoding the payload again has lost the marks of unset fields
