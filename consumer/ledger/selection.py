"""The filter that operators apply to dead letters and waiting events, and the rows that it returns."""

from __future__ import annotations

import uuid
from dataclasses import dataclass
from datetime import datetime
from typing import Any, LiteralString

from consumer.ledger.statements import (
    uuid_array,
)
from outbox.errors import SettingsError

Parameters = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """A filter for dead letters or waiting events. Fields that are None or empty are ignored.

    Attributes:
        numbers, events: Row numbers and event IDs. A row may match either.
        since, until: Timezone-aware bounds on the dead-letter time or last failure. `until` is exclusive.
        after: Only numbers above this one, for pagination.
        limit: Maximum rows, lowest number first.
    """

    numbers: tuple[int, ...] = ()
    events: tuple[uuid.UUID, ...] = ()
    reason: str | None = None
    topic: str | None = None
    type: str | None = None
    key: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    after: int = 0
    limit: int | None = None

    def __post_init__(self) -> None:
        for name in ("reason", "topic", "type", "key"):
            value = getattr(self, name)
            if value is not None and not _is_text(value):
                raise SettingsError(f"{name}: must be Unicode text without NUL")
        for name in ("since", "until"):
            value = getattr(self, name)
            if value is not None and value.tzinfo is None:
                raise SettingsError(f"{name}: must include a time zone, e.g. 2026-01-31T12:00:00+03:00")
        if not all(0 < number < 1 << 63 for number in self.numbers):
            raise SettingsError("id: a dead letter number must be from 1 to 2^63 - 1")


@dataclass(frozen=True, slots=True)
class FailedMessage:
    """A dead letter or waiting event.

    Attributes:
        number: The row ID.
        event_id: None for an undecodable entry.
        error_class: The class of the handler's exception, if any.
        attempts: Failures that count towards the retry limit.
        last_failed_at: When it was dead-lettered or last failed.
        stream, stream_id: The source stream and entry.
        cut: Its fields are truncated.
        next_attempt_at: When a waiting event is due.
        give_up_at: When a parked event is dead-lettered.
        causes, traceback: Of the handler's exception. Only queries that return the fields load the traceback.
    """

    number: int
    event_id: uuid.UUID | None
    topic: str
    type: str | None
    key: str | None
    version: int | None
    reason: str
    error_class: str | None
    error: str | None
    attempts: int
    first_failed_at: datetime
    last_failed_at: datetime
    stream: str
    stream_id: str
    cut: bool = False
    next_attempt_at: datetime | None = None
    give_up_at: datetime | None = None
    causes: list[str] | None = None
    traceback: str | None = None


def where_clause(
    consumer: str, selection: Selection, topic: LiteralString, time: LiteralString
) -> tuple[str, Parameters]:
    """Return a WHERE clause and its parameters. `topic` and `time` are the SQL expressions to filter on."""
    clauses: list[LiteralString] = ["consumer = %(consumer)s"]
    if selection.numbers or selection.events:
        clauses.append("(id = ANY (%(numbers)s::bigint[]) OR event_id = ANY (%(events)s::uuid[]))")
    if selection.after:
        clauses.append("id > %(after)s")
    if selection.reason is not None:
        clauses.append("reason = %(reason)s")
    if selection.topic is not None:
        clauses.append(f"{topic} = %(topic)s")
    if selection.type is not None:
        clauses.append("type = %(type)s")
    if selection.key is not None:
        clauses.append("key = %(key)s")
    if selection.since is not None:
        clauses.append(f"{time} >= %(since)s")
    if selection.until is not None:
        clauses.append(f"{time} < %(until)s")
    parameters = {
        name: getattr(selection, name)
        for name in ("reason", "topic", "type", "key", "since", "until", "after", "limit")
    }
    parameters |= {
        "numbers": list(selection.numbers),
        "events": uuid_array(selection.events),
        "consumer": consumer,
    }
    return "WHERE " + " AND ".join(clauses), parameters


def _is_text(text: str) -> bool:
    """Return whether PostgreSQL can store the text. Undecodable terminal input arrives as lone surrogates."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return "\x00" not in text
