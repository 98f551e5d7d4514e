"""The filter that operators apply to dead letters and waiting events, and the rows that it returns."""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Literal, LiteralString

from consumer.ledger.operator.stored_context import MATCHES_CONTEXT, context_parameters
from consumer.ledger.statements import uuid_array
from outbox.envelope.context import can_be_context
from outbox.errors import SettingsError
from outbox.text.exceptions import storable

Parameters = dict[str, Any]

#: The place of an error that has no code location.
NO_PLACE: Final = "-"
#: A row's error class or, if no handler raised an exception, its reason.
ERROR: LiteralString = "coalesce(error_class, reason)"
#: The code location, which workers append to the error in parentheses. A capturing pattern is several times slower.
PLACE: LiteralString = """CASE
    WHEN error_class IS NOT NULL AND split_part(error, ' (', -1) ~ '^[^:]+:[0-9]+ in [^ ]+[)]$'
    THEN left(split_part(error, ' (', -1), -1) ELSE '-' END"""
#: Whether a waiting event is parked behind an earlier event or a missing version of its key.
IS_BLOCKED: LiteralString = "reason IN ('key_blocked', 'gap')"
# The stored name lacks the module, and the typed one may lack enclosing classes, so either may be the longer one.
_MATCHES_CLASS: LiteralString = f"""(starts_with(reverse('.' || {ERROR}), reverse('.' || %(error)s))
    OR starts_with(reverse('.' || %(error)s), reverse('.' || {ERROR})))"""
# Lists prefix the name of a nested class to its error.
_MATCHES_MESSAGE: LiteralString = """(starts_with(error || ' ', %(words)s)
    OR starts_with(error_class || ': ' || error || ' ', %(words)s))"""
_TEXT_FILTERS = ("reason", "topic", "type", "key", "error", "place")


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """A filter for dead letters or waiting events. Fields that are None or empty are ignored.

    Attributes:
        numbers, events: Row numbers and event IDs. A row may match either.
        error: An error class, with or without its module, or a whole error or its first words, as lists print it.
        place: A code location, such as ``till.py:14 in sell`` or ``till.py:14``, or `NO_PLACE`.
        context: Names and values that the event's context must all have. Reads the fields of each candidate row.
        blocked: Include the waiting events that are parked behind an earlier event or a missing version.
        failed_hooks: Include the notices of failed commit hooks, whose events were applied.
        since, until: Timezone-aware bounds on the dead-letter time or last failure. `until` is exclusive.
        after, through: Only numbers above `after` and up to `through`, for pagination.
        limit: Maximum rows, lowest number first.
    """

    numbers: tuple[int, ...] = ()
    events: tuple[uuid.UUID, ...] = ()
    reason: str | None = None
    topic: str | None = None
    type: str | None = None
    key: str | None = None
    error: str | None = None
    place: str | None = None
    context: tuple[tuple[str, str], ...] = ()
    blocked: bool = True
    failed_hooks: bool = True
    since: datetime | None = None
    until: datetime | None = None
    after: int = 0
    through: int | None = None
    limit: int | None = None

    def __post_init__(self) -> None:
        for name in _TEXT_FILTERS:
            value = getattr(self, name)
            # Undecodable terminal input arrives as lone surrogates.
            if value is not None and storable(value) != value:
                raise SettingsError(f"{name}: must be Unicode text without NUL")
        for name, value in self.context:
            if not can_be_context(name, value):
                raise SettingsError(f"context: no context can have this name or value: {name!r}")
        for name in ("since", "until"):
            value = getattr(self, name)
            if value is not None and value.tzinfo is None:
                raise SettingsError(f"{name}: must include a time zone, e.g. 2026-01-31T12:00:00+03:00")
        if not all(0 < number < 1 << 63 for number in self.numbers):
            raise SettingsError("id: a dead letter number must be from 1 to 2^63 - 1")

    @property
    def searches_messages(self) -> bool:
        """Whether `error` is compared with the text of errors, and not only with their classes."""
        return self.error is not None and " " in self.error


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
        context: A dead letter's context values. Queries for waiting events and blockers do not load them.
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
    context: dict[str, str] = field(default_factory=dict, hash=False)


@dataclass(frozen=True, slots=True)
class ErrorGroup:
    """The dead letters or waiting events that have the same error class and place.

    Attributes:
        error, place: The values of `Selection` that select the group.
        example: The stored error of one member.
        last_failed_at: Of the member that failed last.
        newest: The highest row number.
    """

    error: str
    place: str
    count: int
    example: str | None
    last_failed_at: datetime
    newest: int


@dataclass(frozen=True, slots=True)
class BlockedKey:
    """A key whose events are parked behind an unfinished event or a missing version.

    Attributes:
        behind: The number of parked events.
        version: Under `Order.NEXT`, the version that they wait for. None under `Order.KEY`.
        state: Of the blocker: ``waiting``, ``dead`` or, if it has not arrived or was discarded, ``missing``.
        blocker: The event that they wait for; None if it is missing.
        lowest: The number of the parked event with the lowest version.
    """

    topic: str
    key: str
    behind: int
    version: int | None
    state: Literal["waiting", "dead", "missing"]
    blocker: FailedMessage | None
    lowest: int


def where_clause(
    consumer: str, selection: Selection, topic: LiteralString, time: LiteralString
) -> tuple[str, Parameters]:
    """Return a WHERE clause and its parameters. `topic` and `time` are the SQL expressions to filter on."""
    clauses = ["consumer = %(consumer)s"]
    if selection.numbers or selection.events:
        clauses.append("(id = ANY (%(numbers)s::bigint[]) OR event_id = ANY (%(events)s::uuid[]))")
    if selection.after:
        clauses.append("id > %(after)s")
    if selection.through is not None:
        clauses.append("id <= %(through)s")
    if not selection.blocked:
        clauses.append(f"NOT {IS_BLOCKED}")
    if not selection.failed_hooks:
        clauses.append("reason <> 'hook_failed'")
    if selection.error is not None:
        if selection.searches_messages:
            clauses.append(f"({_MATCHES_CLASS} OR {_MATCHES_MESSAGE})")
        else:
            clauses.append(_MATCHES_CLASS)
    if selection.place is not None:
        clauses.append(f"starts_with({PLACE} || ' ', %(place)s || ' ')")
    if selection.reason is not None:
        clauses.append("reason = %(reason)s")
    if selection.topic is not None:
        clauses.append(f"{topic} = %(topic)s")
    if selection.type is not None:
        clauses.append("type = %(type)s")
    if selection.key is not None:
        # The hash selects dead_letters_key or, if blocked events are excluded, message_failures_key.
        clauses.append("hashtextextended(key, 0) = hashtextextended(%(key)s, 0) AND key = %(key)s")
    if selection.context:
        clauses.append(MATCHES_CONTEXT)
    if selection.since is not None:
        clauses.append(f"{time} >= %(since)s")
    if selection.until is not None:
        clauses.append(f"{time} < %(until)s")
    names = (*_TEXT_FILTERS, "since", "until", "after", "through", "limit")
    parameters = {name: getattr(selection, name) for name in names}
    parameters |= {
        "words": f"{selection.error} ".removesuffix("… "),  # whole words, unless a list has shortened the error
        "numbers": list(selection.numbers),
        "events": uuid_array(selection.events),
        **context_parameters(selection.context),
        "consumer": consumer,
    }
    return "WHERE " + " AND ".join(clauses), parameters
