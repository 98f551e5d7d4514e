"""Pause and resume a consumer, for the command line and the dashboard."""

from __future__ import annotations

from consumer.ledger import Connection, Operations
from consumer.ledger.pauses import Pauses
from outbox.errors import SettingsError
from outbox.text.formatting import plain


def set_paused(connection: Connection, operations: Operations, *, paused: bool, force: bool = False) -> bool:
    """Pause or resume a consumer, and return whether that changed its state.

    Args:
        force: Accept a name that is not registered, such as a consumer that has not started yet.

    Raises:
        SettingsError: The consumer is neither registered nor paused.
    """
    pauses, known = Pauses(operations.consumer, operations.schema), operations.registered_consumers(connection)
    if not (force or operations.consumer in known or pauses.current(connection)):
        others = f"; registered consumers: {', '.join(map(plain, known))}" if known else ""
        raise SettingsError(
            f"consumer {operations.consumer!r} is not registered in schema {operations.schema!r}{others}"
        )
    return pauses.begin(connection) if paused else pauses.end(connection)
