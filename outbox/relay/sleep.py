"""The pause between the relay's iterations. Unless producers are busy, a commit ends it early.

The notification is only a hint: the relay polls after every pause.
"""

from __future__ import annotations

import math
import selectors
from dataclasses import dataclass

from psycopg import Notify

from outbox import clock
from outbox.relay.context import Counts, RelayContext
from outbox.relay.sealer import Sealer
from outbox.settings import RelaySettings
from outbox.store import Connection, wakeups

#: Poll interval as a fraction of the idle time. The added latency averages half the interval, which is small relative
#: to the time between events.
_POLL_FRACTION = 0.1

#: The time over which the event rate is averaged. After this much idle time, producers never count as busy.
_RECENT_SECONDS = 0.1

#: Events per second above which the relay only polls, because NOTIFY serializes commits and would slow the producers.
_BUSY_RATE = 200

#: The longest delay before a sleep notices a stop request.
_STOP_CHECK_SECONDS = 0.05


@dataclass(frozen=True, slots=True)
class Pause:
    """The time until the next iteration.

    Attributes:
        seconds: The length if producers do not notify.
        notified_seconds: The maximum length if they do, or None if the relay must not ask them to.
    """

    seconds: float
    notified_seconds: float | None = None


class Activity:
    """Chooses each pause from the idle time and the recent event rate. Times are `clock.monotonic` seconds."""

    def __init__(self, settings: RelaySettings, now: float) -> None:
        self._settings = settings
        self._idle_since = now
        self._rate = 0.0  # events per second, as an exponential moving average
        self._rate_at = now

    def pause_after(self, counts: Counts, now: float) -> Pause:
        """Record an iteration that ended at `now`, and return the pause that follows it."""
        self._rate *= math.exp((self._rate_at - now) / _RECENT_SECONDS)
        self._rate += counts.sealed / _RECENT_SECONDS
        self._rate_at = now
        if counts.sealed or counts.repaired:
            self._idle_since = now
        if counts.standing_by:
            return Pause(self._settings.check_seconds)

        idle_seconds = now - self._idle_since
        interval = self._bounded(idle_seconds * _POLL_FRACTION)
        if idle_seconds < _RECENT_SECONDS and not self._may_sleep_at_once(counts):
            return Pause(interval)
        return Pause(interval, self._bounded(max(interval, _RECENT_SECONDS)))

    def _may_sleep_at_once(self, counts: Counts) -> bool:
        """Ask only once per batch, so that a relay that cannot be notified does not lengthen its frequent polls."""
        if counts.behind:  # catching up continues in the next iteration
            return False
        return counts.sealed > 0 and self._rate <= _BUSY_RATE

    def _bounded(self, seconds: float) -> float:
        return min(max(seconds, self._settings.poll_min_seconds), self._settings.poll_max_seconds)


class Sleeper:
    """Holds the wake-up lock only during `sleep`, so that producers never notify a relay that is working."""

    def __init__(self, context: RelayContext, sealer: Sealer) -> None:
        self._context = context
        self._sealer = sealer
        self._connection: Connection | None = None  # the connection that `_key` applies to
        self._key: int | None = None
        self._notified = False

    def sleep(self, connection: Connection, seconds: float, notified_seconds: float) -> None:
        """Wait as `Pause` describes, or until a stop request."""
        next_poll = clock.monotonic() + seconds
        if connection is not self._connection:
            self._key = wakeups.prepare_session(connection, self._context.store.schema)
            connection.add_notify_handler(self._on_notification)
            self._connection = connection
        if self._key is None or not self._wait_for_commit(connection, self._key, notified_seconds):
            self._context.stopping.wait(max(next_poll - clock.monotonic(), 0))

    def _wait_for_commit(self, connection: Connection, key: int, seconds: float) -> bool:
        """Wait up to `seconds` for a commit. Return False at once if producers would not notify."""
        self._notified = False
        with wakeups.listening(connection, key, seconds) as is_locked:
            if not is_locked:
                return False
            # A commit between the last poll and the lock sent no notification.
            if not self._sealer.has_new_events() and not self._notified:
                self._wait_for_input(connection, seconds)
        return True

    def _on_notification(self, _notification: Notify) -> None:
        """Record a notification that arrived with a statement's result."""
        self._notified = True

    def _wait_for_input(self, connection: Connection, seconds: float) -> None:
        """Wait for a notification or a disconnection. The next statement reads it."""
        deadline = clock.monotonic() + seconds
        with selectors.DefaultSelector() as selector:
            selector.register(connection.fileno(), selectors.EVENT_READ)
            while not self._context.stopping.is_set() and (remaining := deadline - clock.monotonic()) > 0:
                if selector.select(min(remaining, _STOP_CHECK_SECONDS)):
                    return
