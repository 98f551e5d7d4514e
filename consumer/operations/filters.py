"""Parse the filters that operators enter on the command line or in the dashboard."""

from __future__ import annotations

import re
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime

from consumer.ledger import Connection, Operations, Selection
from outbox.envelope.context import parse_context_option
from outbox.errors import SettingsError
from outbox.settings.values import point_in_time

_ERROR_AT_PLACE = re.compile(r"([^:]+?) at (-|[^:]+:\d+(?: in \S+)?)")
#: The stored reasons that lists print under another name. A filter accepts both.
_STORED_REASONS = {"retrying": "failed", "missing_version": "gap"}


class InvalidFilter(SettingsError):
    """A filter is malformed, or a required filter is missing."""


def parse_selection(
    connection: Connection, operations: Operations, ids: Sequence[str] | None = None, reason: str | None = None,
    type: str | None = None, topic: str | None = None, key: str | None = None, since: str | None = None,
    until: str | None = None, limit: int | None = None, allow_all: bool = True, error: str | None = None,
    context: Sequence[str] | None = None,
) -> Selection:  # fmt: skip
    """Build a Selection from the text of command-line options or form fields.

    Args:
        allow_all: Accept an empty filter, which selects every row.
        error: `Selection.error`, or an error class and place such as ``KeyError at till.py:14 in sell``.
        context: Context values, each as ``NAME=VALUE``.

    Raises:
        SettingsError: An option is invalid, or a required filter is missing.
    """
    options = (ids, reason, type, topic, key, since, until, limit, error, context or None)
    if not allow_all and all(option is None for option in options):
        raise InvalidFilter("specify a filter (--id, --reason, --type, …) or --all")
    numbers, events = [], []
    for text in ids or ():
        try:
            if text.isdecimal() and len(text) < 20:
                numbers.append(int(text))
            else:
                events.append(uuid.UUID(text))
        except ValueError:
            raise InvalidFilter(f"--id: {text!r} is neither a dead letter number nor an event ID") from None
    place = None
    if error is not None and (group := _ERROR_AT_PLACE.fullmatch(error := error.strip())):
        error, place = group.groups()
    now = operations.now(connection) if since or until else datetime.now(UTC)
    return Selection(
        numbers=tuple(numbers),
        events=tuple(events),
        reason=reason and _STORED_REASONS.get(reason, reason),
        type=type,
        topic=topic,
        key=key,
        error=error and _STORED_REASONS.get(error, error),
        place=place,
        context=tuple(map(_parse_context, context or ())),
        limit=limit,
        since=_parse_time("--since", since, now),
        until=_parse_time("--until", until, now),
    )


def _parse_context(text: str) -> tuple[str, str]:
    try:
        return parse_context_option(text)
    except SettingsError as error:
        raise InvalidFilter(str(error)) from None


def _parse_time(option: str, text: str | None, now: datetime) -> datetime | None:
    if text is None:
        return None
    try:
        return point_in_time(text, now)
    except ValueError as error:
        raise InvalidFilter(f"{option}: {error}") from None
