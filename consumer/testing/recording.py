"""Capture the events that handlers record."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any

import sqlalchemy
from sqlalchemy.dialects import postgresql

from outbox.envelope import (
    LIFO,
    PRIORITY,
    QUEUE_PREFIX,
    RUN_AT,
    Event,
    Job,
    decode_json,
    is_queue,
)

#: Matches the writer's psycopg statement and captures its columns.
_BY_PSYCOPG = re.compile(r'INSERT INTO "[^"]+"."outbox" \("(event_id.*?)"\) VALUES ')


@contextmanager
def capture_events(target: sqlalchemy.Connection, recorded: list[Event]) -> Iterator[None]:
    """Append the events recorded on `target` to `recorded`. Databases other than PostgreSQL skip the insert."""

    def seen(connection: Any, statement: Any, several: Any, parameters: Any, options: Any) -> Any:
        if not isinstance(statement, sqlalchemy.Insert) or not {"xid", "event_id"} <= set(statement.table.c.keys()):
            return statement, several, parameters
        recorded.extend(_events(statement))
        if connection.dialect.name == "postgresql":
            return statement, several, parameters
        return sqlalchemy.select(sqlalchemy.null()), [], {}

    def sent(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> None:
        if found := _BY_PSYCOPG.match(statement):
            columns = found[1].split('", "')
            for at in range(0, len(parameters), len(columns)):
                row = dict(zip(columns, parameters[at : at + len(columns)], strict=True))
                recorded.append(_event(row | {"headers": row["headers"] and row["headers"].obj}))

    sqlalchemy.event.listen(target, "before_execute", seen, retval=True)
    sqlalchemy.event.listen(target, "before_cursor_execute", sent)
    try:
        yield
    finally:
        sqlalchemy.event.remove(target, "before_execute", seen)
        sqlalchemy.event.remove(target, "before_cursor_execute", sent)


def _events(statement: sqlalchemy.Insert) -> Iterator[Event]:
    """Yield the events in the writer's SQLAlchemy INSERT."""
    values = statement.compile(dialect=postgresql.dialect()).params  # type: ignore[no-untyped-call]  # untyped API
    for n in itertools.takewhile(lambda n: f"event_id_m{n}" in values, itertools.count()):
        row = {name.removesuffix(f"_m{n}"): value for name, value in values.items() if name.endswith(f"_m{n}")}
        yield _event(row)


def _event(row: dict[str, Any]) -> Event:
    """Reconstruct an event from its outbox row."""
    data, event_id, headers = row.pop("data"), row.pop("event_id"), dict(row.pop("headers") or {})
    payload = data if row["content_type"] else decode_json(data)
    if not is_queue(topic := row.pop("topic")):
        return Event(topic=topic, id=event_id, payload=payload, headers=headers, **row)
    at, priority, lifo = headers.pop(RUN_AT, None), headers.pop(PRIORITY, "normal"), LIFO in headers
    headers.pop(LIFO, None)
    return Job(
        queue=topic.removeprefix(QUEUE_PREFIX), id=event_id, payload=payload, headers=headers, lifo=lifo,
        run_at=at and datetime.fromisoformat(at), priority=priority, **row,
    )  # fmt: skip
