"""SQL that filters events and reads their context, for the tables that have the outbox's columns."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, LiteralString

from psycopg.types.json import Jsonb

from outbox.envelope.context import can_be_context
from outbox.envelope.event_filter import EventFilter

#: A header belongs to the context only if the header ``outboxcontext`` lists it.
_HAS_CONTEXT: LiteralString = """
    headers @> ALL (%(context)s::jsonb[]) AND string_to_array(headers ->> 'outboxcontext', ',') @> %(names)s::text[]"""
#: The argument of `read_context`. It leaves out the other headers, which may be confidential.
CONTEXT_PAIRS: LiteralString = """ARRAY(
    SELECT ARRAY[name, headers ->> name] FROM unnest(string_to_array(headers ->> 'outboxcontext', ',')) AS name
    WHERE headers ->> name IS NOT NULL)"""


def read_context(pairs: Iterable[Sequence[str]]) -> dict[str, str]:
    """Return the context in a result of `CONTEXT_PAIRS`."""
    return {name: value for name, value in pairs if can_be_context(name, value)}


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
