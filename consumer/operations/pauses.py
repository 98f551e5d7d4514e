"""Pause and resume a consumer, for the command line and the dashboard."""

from __future__ import annotations

from datetime import datetime

from consumer.ledger import Connection, Operations
from consumer.ledger.cloning import unfinished_clone
from consumer.ledger.pauses import Pauses
from outbox.errors import SettingsError
from outbox.text.formatting import one_line, plain

#: In characters. Every report of a paused worker repeats the reason.
MAX_REASON_LENGTH = 200


def set_paused(
    connection: Connection,
    operations: Operations,
    *,
    paused: bool,
    force: bool = False,
    by: str | None = None,
    reason: str | None = None,
    paused_at: datetime | None = None,
) -> bool:
    """Pause or resume a consumer, and return whether that changed its state.

    Args:
        force: Accept a name that is not registered, such as a consumer that has not started yet.
        by, reason: Who pauses it and why. They are shown with its state.
        paused_at: Resume only if the current pause began then.

    Raises:
        SettingsError: The consumer is neither registered nor paused, the reason is too long, or it is an
            unfinished clone, which lacks ledger rows and must not be resumed.
    """
    if reason and len(reason) > MAX_REASON_LENGTH:
        raise SettingsError(f"the reason must have at most {MAX_REASON_LENGTH} characters, got {len(reason)}")
    pauses, known = Pauses(operations.consumer, operations.schema), operations.registered_consumers(connection)
    if not (force or operations.consumer in known or pauses.current(connection)):
        others = f"; registered consumers: {', '.join(map(plain, known))}" if known else ""
        raise SettingsError(
            f"consumer {operations.consumer!r} is not registered in schema {operations.schema!r}{others}"
        )
    if paused:
        return pauses.begin(connection, _storable(by), _storable(reason))
    if command := unfinished_clone(operations.consumer, pauses.current(connection)):
        raise SettingsError(f"consumer {operations.consumer} is an unfinished clone. To finish it, repeat: {command}")
    return pauses.end(connection, paused_at)


def _storable(text: str | None) -> str | None:
    """Return the text on one line, without the characters that PostgreSQL or a terminal would not accept."""
    return plain(one_line(text or "")) or None
