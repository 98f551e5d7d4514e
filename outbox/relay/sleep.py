"""An idle relay's sleep between polls, which a producer's commit ends early.

The notification is only a hint. Without it, the sleep lasts the poll interval.
"""

from __future__ import annotations

import selectors
import time

from psycopg import Notify

from outbox.relay.context import RelayContext
from outbox.relay.sealer import Sealer
from outbox.store import Connection, wakeups

#: The longest delay before a sleep notices a stop request.
_STOP_CHECK_SECONDS = 0.05


class Sleeper:
    """Holds the wake-up lock only during `sleep`, so that producers never notify a relay that is working."""

    def __init__(self, context: RelayContext, sealer: Sealer) -> None:
        self._context = context
        self._sealer = sealer
        self._connection: Connection | None = None  # the connection that `_key` applies to
        self._key: int | None = None
        self._notified = False

    def sleep(self, connection: Connection, seconds: float) -> None:
        """Return after `seconds`, or earlier at a producer's commit or a stop request."""
        if connection is not self._connection:
            self._key = wakeups.prepare_session(connection, self._context.store.schema)
            connection.add_notify_handler(self._on_notification)
            self._connection = connection
        if self._key is None:
            self._context.stopping.wait(seconds)
            return
        self._notified = False
        with wakeups.listening(connection, self._key, seconds):
            # A commit between the last poll and the lock sent no notification.
            if not self._sealer.has_new_events() and not self._notified:
                self._wait_for_input(connection, seconds)

    def _on_notification(self, _notification: Notify) -> None:
        """Record a notification that arrived with a statement's result."""
        self._notified = True

    def _wait_for_input(self, connection: Connection, seconds: float) -> None:
        """Wait for a notification or a disconnection. The next statement reads it."""
        deadline = time.monotonic() + seconds
        with selectors.DefaultSelector() as selector:
            selector.register(connection.fileno(), selectors.EVENT_READ)
            while not self._context.stopping.is_set() and (remaining := deadline - time.monotonic()) > 0:
                if selector.select(min(remaining, _STOP_CHECK_SECONDS)):
                    return
