"""The criteria of a search for events, which the outbox and the consumer tables both apply."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class EventFilter:
    """Selects the events that match all the given values.

    Attributes:
        context: Names and values, each pair of which satisfies `can_be_context`.
    """

    topic: str | None = None
    key: str | None = None
    context: tuple[tuple[str, str], ...] = ()
