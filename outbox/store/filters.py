"""An `EventFilter` as SQL, for the tables that have the outbox's columns."""

from __future__ import annotations

from typing import Any, LiteralString

from psycopg.types.json import Jsonb

from outbox.envelope.event_filter import EventFilter

#: A header belongs to the context only if the header ``outboxcontext`` lists it.
_HAS_CONTEXT: LiteralString = """
    headers @> ALL (%(context)s::jsonb[]) AND string_to_array(headers ->> 'outboxcontext', ',') @> %(names)s::text[]"""


def filter_condition(wanted: EventFilter) -> tuple[LiteralString, dict[str, Any]]:
    """Return a condition and its parameters."""
    clauses: list[LiteralString] = ["true"]
    if wanted.topic is not None:
        clauses.append("topic = %(topic)s")
    if wanted.key is not None:
        clauses.append("key = %(key)s")
    if wanted.context:
        clauses.append(_HAS_CONTEXT)
    parameters = {
        "topic": wanted.topic,
        "key": wanted.key,
        "context": [Jsonb({name: value}) for name, value in wanted.context],
        "names": [name for name, _ in wanted.context],
    }
    return " AND ".join(clauses), parameters
