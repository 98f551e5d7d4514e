"""The pause between the relay's iterations. Unless producers are busy, a commit ends it early.

While producers notify it, the relay sleeps until its next periodic task. The notification is only a hint: the relay
polls after every pause.
"""

from __future__ import annotations

import math
import os
import select
import weakref
from contextlib import suppress
from dataclasses import dataclass

from psycopg import Notify

from outbox import clock
from outbox.relay.context import Counts, RelayContext
from outbox.scheduler import Timer
from outbox.settings import RelaySettings
from outbox.store import Connection, wakeups
from outbox.transport import Wait
from outbox.transport.redis.durability import max_wait_seconds

#: Poll interval as a fraction of the idle time. The added latency averages half the interval, which is small relative
#: to the time between events.
_POLL_FRACTION = 0.1

#: The time over which the load is averaged. After this much idle time, producers never count as busy.
_RECENT_SECONDS = 0.1

#: The load above which the relay only polls. Commits that notify take turns, each for a WAL flush, and the load is the
#: fraction of the time that those turns would take. It is about 1 once they queue, however slow the disk is.
_BUSY_LOAD = 0.5

#: The shortest turn that an event counts for. Above 200 events per second, the relay therefore polls on any disk.
_MIN_TURN_SECONDS = 0.0025

#: The number of commits that wait for NOTIFY's lock at which the relay only polls. A single one often waits by chance.
_BUSY_QUEUE = 2

#: How long the relay then polls. The queue is gone once nobody notifies, so only another try shows whether it returns.
_QUEUE_BACKOFF_SECONDS = 2.0

#: The largest fraction of the time spent reading that queue, which is slow on a server with very many locks.
_QUEUE_CHECK_FRACTION = 0.05

#: The longest sleep while producers notify, and thus the delay that a lost notification can cause.
_LONGEST_SLEEP_SECONDS = 1.0

#: How long a frozen or unreachable relay keeps the lock after its next statement was due.
_GRACE_SECONDS = 5.0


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
    """Chooses each pause from the idle time and the recent load. Times are `clock.monotonic` seconds."""

    def __init__(self, settings: RelaySettings, now: float) -> None:
        self._settings = settings
        self._longest_sleep_seconds = _longest_sleep_seconds(settings)
        self._idle_since = now
        self._load = 0.0  # an exponential moving average; see _BUSY_LOAD
        self._load_at = now

    def pause_after(
        self, counts: Counts, now: float, *, has_lock: bool = False, seal_seconds: float = 0.0, due_at: float = 0.0
    ) -> Pause:
        """Record an iteration that ended at `now`, and return the pause that follows it.

        Args:
            has_lock: See `Sleeper.has_lock`.
            seal_seconds: The time that it took to read and seal a batch, as an upper estimate of a WAL flush.
            due_at: When periodic tasks next need an iteration.
        """
        turn_seconds = max(seal_seconds, _MIN_TURN_SECONDS)
        self._load *= math.exp((self._load_at - now) / _RECENT_SECONDS)
        self._load += counts.sealed * turn_seconds / _RECENT_SECONDS
        self._load_at = now
        if counts.sealed or counts.repaired:
            self._idle_since = now
        if counts.standing_by:
            return Pause(self._settings.check_seconds)

        idle_seconds = now - self._idle_since
        interval = self._bounded(idle_seconds * _POLL_FRACTION)
        if idle_seconds < _RECENT_SECONDS and not self._may_sleep_at_once(counts, has_lock):
            return Pause(interval)
        # The lower limit keeps a task that stays due from occupying the relay.
        shortest_sleep = self._bounded(max(interval, _RECENT_SECONDS))
        until_due = min(due_at - now, self._longest_sleep_seconds)
        return Pause(interval, max(shortest_sleep, until_due))

    def _may_sleep_at_once(self, counts: Counts, has_lock: bool) -> bool:
        if counts.behind:  # catching up continues in the next iteration
            return False
        if self._load > _BUSY_LOAD:
            return False
        # Ask for the lock only once per batch, so that a relay that cannot get it does not lengthen its frequent polls.
        return has_lock or counts.sealed > 0

    def _bounded(self, seconds: float) -> float:
        return min(max(seconds, self._settings.poll_min_seconds), self._settings.poll_max_seconds)


class _Pipe:
    """Ends a wait for a socket from a signal handler or another thread.

    It is closed with its last reference, so that `signal` never writes to a descriptor that has been reused.
    """

    def __init__(self) -> None:
        self.reader, self._writer = os.pipe()
        for descriptor in (self.reader, self._writer):
            os.set_blocking(descriptor, False)
            weakref.finalize(self, os.close, descriptor).atexit = False  # a daemon thread may still be waiting

    def signal(self) -> None:
        with suppress(BlockingIOError):  # full, and therefore readable
            os.write(self._writer, b".")

    def clear(self) -> None:
        with suppress(BlockingIOError):
            os.read(self.reader, 4096)


class Sleeper:
    """Sleeps until a commit. Keeps the wake-up lock from one sleep to the next, until `release` or a disconnection.

    `Activity` knows only this outbox's load, but all databases of the server share NOTIFY's lock. After a notification,
    the poll therefore also asks the server whether commits queue for that lock.

    Invariant: the relay waits for a notification only if it has held the lock since before its last poll.
    """

    def __init__(self, context: RelayContext) -> None:
        self._context = context
        self._connection: Connection | None = None  # the connection that the other attributes apply to
        self._key: int | None = None
        self._is_locked = False
        self._was_notified = False  # since the last sleep
        self._has_traffic = False  # a commit ended the last sleep
        self._queue_check = Timer()
        self._backoff = Timer()  # the lock is not taken until it is due
        self._pipe: _Pipe | None = None  # opened by the first wait, so that it belongs to the process that runs

    @property
    def has_lock(self) -> bool:
        """Whether producers notify this relay."""
        return self._is_locked and self._connection is not None and not self._connection.closed

    @property
    def expects_events(self) -> bool:
        """Whether a commit ended the last sleep."""
        return self.has_lock and self._has_traffic

    @property
    def wants_queue_length(self) -> bool:
        """Whether the next poll should count the commits that wait for NOTIFY's lock."""
        return self.expects_events and self._queue_check.is_due()

    def record_queue_length(self, commits: int, poll_seconds: float) -> None:
        """Plan the next count, and stop asking for notifications for a while if the commits queue."""
        self._queue_check.reset(max(_RECENT_SECONDS, poll_seconds / _QUEUE_CHECK_FRACTION))
        if commits >= _BUSY_QUEUE:
            self._backoff.reset(_QUEUE_BACKOFF_SECONDS)
            self.release()

    def sleep(self, connection: Connection, seconds: float, notified_seconds: float) -> None:
        """Wait as `Pause` describes, or until a stop request.

        Returns at once after taking the lock, because a commit between the last poll and the lock sent no notification.
        """
        if self.has_lock:
            self._has_traffic = self._wait_for_commit(connection, notified_seconds)
            return
        next_poll = clock.monotonic() + seconds
        self._is_locked = self._backoff.is_due() and self._acquire(connection)
        if not self._is_locked:
            self._context.stopping.wait(max(next_poll - clock.monotonic(), 0))

    def release(self) -> None:
        """Stop asking producers for notifications."""
        if self._connection is not None and self.has_lock:
            self._is_locked = False
            wakeups.release(self._connection)

    def interrupt(self) -> None:
        """Make a wait for a commit notice a stop request. Safe to call from a signal handler or another thread."""
        if pipe := self._pipe:
            pipe.signal()

    def close(self) -> None:
        """Close the pipe."""
        self._pipe = None

    def _acquire(self, connection: Connection) -> bool:
        if connection is not self._connection:
            self._key = wakeups.prepare_session(connection, self._context.store.schema)
            connection.add_notify_handler(self._on_notification)  # without one, psycopg would queue them
            self._connection = connection
        if self._key is None:
            return False
        self._was_notified = False
        return wakeups.acquire(connection, self._key, _lock_timeout_seconds(self._context.settings))

    def _on_notification(self, _notification: Notify) -> None:
        """Record a notification that arrived with a statement's result. The last poll may have missed its commit."""
        self._was_notified = True

    def _wait_for_commit(self, connection: Connection, seconds: float) -> bool:
        """Wait for a notification, and return whether one arrived.

        The next poll covers all that have arrived, so they do not end the next sleep.
        """
        deadline = clock.monotonic() + seconds
        pipe = self._pipe or _Pipe()
        self._pipe = pipe
        descriptors = select.poll()
        descriptors.register(connection.fileno(), select.POLLIN)
        descriptors.register(pipe.reader, select.POLLIN)
        while not wakeups.read_notifications(connection) and not self._was_notified:
            remaining = deadline - clock.monotonic()
            if remaining <= 0 or self._context.stopping.is_set():
                return False
            if (pipe.reader, select.POLLIN) in descriptors.poll(remaining * 1000):
                pipe.clear()  # the stop request may have been for a forked child
        self._was_notified = False
        return True


def _longest_sleep_seconds(settings: RelaySettings) -> float:
    """Return the time for which a relay that producers notify may sleep although its poll interval is shorter."""
    if "poll_max_seconds" in settings.model_fields_set:
        return 0.0
    return min(_LONGEST_SLEEP_SECONDS, settings.standstill_seconds / 2)  # a sleep records no heartbeat


def _lock_timeout_seconds(settings: RelaySettings) -> float:
    """Return the time without a statement after which the holder of the lock counts as frozen, and loses its session.

    It allows for a sleep and for a Redis call that times out, after which the relay releases the lock itself. A relay
    that waits even longer reconnects, and repeats the iteration without the lock and thus without this limit.
    """
    wait = Wait(settings.wait_replicas, settings.wait_aof, settings.wait_timeout_seconds)
    redis_seconds = settings.redis_timeout_seconds + max_wait_seconds(wait)
    sleep_seconds = max(settings.poll_max_seconds, _longest_sleep_seconds(settings))
    return sleep_seconds + redis_seconds + _GRACE_SECONDS
