"""Drop a PostgreSQL connection whose peer stays connected but does not answer.

Neither TCP nor server-side timeouts detect a frozen server, or a proxy that has forgotten a connection. A fixed
deadline would also end statements that are only slow, and each retry behind a lock or a synchronous standby would leave
a backend behind. The watchdog therefore asks the server, on a new connection, whether it is still working.

An idle backend proves that one of our own statements was lost, because they are small. The application's statement may
be an upload that is still in transit, or have a result that the application is still reading. It counts as lost only if
its backend is gone, or if the kernel states that the request was small and that no more has arrived than a small reply
to its preparation, which psycopg and asyncpg await in a round trip of its own.

Durations are counted in ticks of the watchdog's thread, so that a pause of this process is not taken for silence.
"""

from __future__ import annotations

import math
import os
import select
import socket
import threading
import weakref
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, cast

import psycopg
from psycopg.conninfo import make_conninfo
from psycopg.pq import TransactionStatus

from outbox import clock
from outbox.loggers import Logger
from outbox.posix import register_at_fork
from outbox.postgres.connections import connect, response_timeout
from outbox.postgres.poolers import is_pooled
from outbox.postgres.traffic import Traffic, read_traffic
from outbox.settings.credentials import ConnectionUrl, source_of

_log = Logger("outbox.postgres")

TICK_SECONDS = 1.0
#: The interval between questions to the server.
_ASK_TICKS = 10
#: One fault often affects a whole pool, so for `_ALERT_TICKS` after a drop, the first question comes earlier.
_EARLY_ASK_TICKS, _ALERT_TICKS = 2, 60
#: The deadline if the server cannot be asked.
_DEADLINE_TICKS = 25
#: The deadline during shutdown.
_STOP_TICKS = 5
#: The time allowed for a message in transit, and for each of connecting and asking.
_TRANSIT_TICKS = 4
#: The largest message that counts as small. Even a link of 20 kbit/s carries it within `_TRANSIT_TICKS`.
_SMALL_BYTES = 8192
#: How long the thread stays after it last saw a wait. Starting one delays a statement, and costs more than a tick.
_LINGER_TICKS = 60

#: Whether the connection's backend is waiting for its client. A handler may supply COPY or executemany() slowly.
#: A pooler hides the process ID, so any backend whose times fit the statement may be executing it. The application's
#: statement can be older than the wait, as at the end of a COPY.
_BACKENDS = """
    SELECT (state LIKE 'idle%%' OR (wait_event IN ('ClientRead', 'ClientWrite') AND %(never_pauses)s))
        AND state_change < now() - transit
    FROM pg_catalog.pg_stat_activity, make_interval(secs => %(transit)s) AS transit,
        make_interval(secs => %(queued)s) AS queued, (SELECT now() - make_interval(secs => %(waited)s) AS sent) AS own
    WHERE usename = session_user AND datname = current_database() AND pid <> pg_backend_pid() AND CASE
        WHEN %(is_pooled)s THEN xact_start < sent + queued + transit
            AND (query_start > sent - transit OR NOT %(has_deadline)s)
        ELSE pid = %(pid)s AND backend_start < sent + transit END
"""


class Watch:
    """A reusable context for the round trips of one psycopg connection. Subclasses adapt it to other drivers.

    Args:
        url: A URL whose source has the current password, in case the connection's own has expired.
        has_deadline: The statements are ours, so the connection is dropped unless the server shows that it is working.
            False for the application's statements, which may have any size and take any time.
        is_stopping: Returns whether the connection's owner is shutting down.

    Attributes:
        may_prepare: What has arrived may be the reply to a preparation. False if the driver calls the application
            while it reads a result, because a slow callback would then look like a lost execution.
        never_pauses: The driver never awaits the application's parameters in the middle of a statement.
    """

    may_prepare = True
    never_pauses = False

    def __init__(
        self,
        connection: Any,
        *,
        url: str = "",
        has_deadline: bool = True,
        is_stopping: Callable[[], bool] = lambda: False,
    ) -> None:
        self.connection, self.url = connection, url
        self.has_deadline, self.is_stopping = has_deadline, is_stopping
        self._traffic_before: Traffic | None = None

    def __enter__(self) -> None:
        if not self.has_deadline:
            before, now = self._traffic_before, self.traffic()
            if not (before and now and now.received == before.received):  # a pipeline sends in several waits
                self._traffic_before = now
        _watchdog.waiting[self] = clock.monotonic()
        if _watchdog.running.acquire(blocking=False):
            _watchdog.start()

    def __exit__(self, *_: object) -> None:
        _watchdog.waiting.pop(self, None)

    def fileno(self) -> int:
        return int(self.connection.fileno())

    def backend_pid(self) -> int:
        return int(self.connection.info.backend_pid)

    def awaits_reply(self) -> bool:
        """Whether the driver has sent a statement, as opposed to waiting for the application's parameters."""
        return bool(self.connection.info.transaction_status == TransactionStatus.ACTIVE)

    def traffic(self) -> Traffic | None:
        try:
            return read_traffic(self.fileno())
        except Exception:  # the connection is closed, in any driver
            return None

    def is_small_and_unanswered(self) -> bool:
        """Whether the kernel states that this wait's request is small, and that at most its preparation has a reply."""
        before, now = self._traffic_before, self.traffic()
        if before is None or now is None:
            return False
        received = now.received - before.received
        sent = now.sent + now.unsent - before.sent
        is_unanswered = received == 0 or (self.may_prepare and received <= _SMALL_BYTES)
        return is_unanswered and 0 < sent <= _SMALL_BYTES

    def parameters(self) -> dict[str, Any]:
        """Return the libpq parameters of the connection."""
        return {**self.connection.info.get_parameters(), "password": self.connection.info.password}

    def connect_again(self, timeout_seconds: float) -> psycopg.Connection[Any]:
        """Open another connection to the same server. It has the same role, since others cannot see the backend."""
        parameters = self.parameters()
        password = parameters.pop("password")  # in the address, each token would be remembered for redaction
        address = make_conninfo(**parameters)
        options: dict[str, Any] = {"user": parameters.get("user"), "connect_timeout": math.ceil(timeout_seconds)}
        try:
            return connect(address, "outbox watchdog", password=password, **options)
        except psycopg.OperationalError as error:
            if isinstance(error, psycopg.errors.ConnectionTimeout) or source_of(self.url) is None:
                raise
        # Second, because the URL may be for another role than the application's connection.
        return connect(ConnectionUrl.of(address, source_of(self.url)), "outbox watchdog", **options)


def unproxied(connection: psycopg.Connection[Any]) -> psycopg.Connection[Any]:
    """Return the connection inside any proxy, such as a tracer's."""
    return cast("psycopg.Connection[Any]", connection.connection)


def watch(connection: psycopg.Connection[Any], **options: Any) -> Watch:
    """Watch every round trip of a connection, unless that is already done. See `Watch` for the options.

    Only this module replaces the undocumented ``Connection.wait``, through which psycopg performs all I/O.
    """
    connection = unproxied(connection)
    attributes = vars(connection)
    if "outbox_watch" not in attributes:
        attributes["outbox_watch"] = Watch(weakref.proxy(connection), **options)  # a cycle would delay closing it
    context: Watch = attributes["outbox_watch"]
    if "wait" not in attributes:
        unwatched = type(connection).wait

        def wait(*arguments: Any, **keywords: Any) -> Any:
            with context:
                return unwatched(context.connection, *arguments, **keywords)

        attributes.update(wait=wait)
    return context


def suspend(connection: psycopg.Connection[Any]) -> None:
    """Undo `watch` until it is called again, for a caller that enters watches of its own."""
    vars(unproxied(connection)).pop("wait", None)


class _Silence:
    """One wait for a reply, which began at the monotonic time `since`."""

    def __init__(self, watch: Watch, since: float) -> None:
        self._watch, self._since = watch, since
        self._ticks = self._alive_at = 0
        self._max_queued_seconds = 0.0  # a pooler serves clients in order, so the first answer bounds this
        self._is_unreachable = self._is_dropped = self._is_reported = False
        self._traffic: Traffic | None = None
        self._in_transit_until = 0  # the tick by which the traffic seen during this wait has arrived

    def tick(self) -> None:
        self._ticks += 1
        earlier, self._traffic = self._traffic, self._watch.traffic()
        if earlier and earlier != self._traffic:
            self._in_transit_until = self._ticks + _TRANSIT_TICKS
        is_alert = clock.monotonic() - _watchdog.dropped_at < _ALERT_TICKS * TICK_SECONDS
        is_overdue = self._ticks - self._alive_at >= _DEADLINE_TICKS
        if self._ticks < _EARLY_ASK_TICKS or earlier != self._traffic or not self._is_silent():
            self._alive_at = self._ticks
        elif self._ticks >= _STOP_TICKS and self._watch.is_stopping():
            self._drop("this process is stopping")
        elif is_overdue and (self._watch.has_deadline or self._is_unreachable):
            self._drop(
                "a second connection failed too, so the server hangs or no connection is free in it or its pooler"
            )
        elif self._ticks % _ASK_TICKS == 0 or (is_alert and self._ticks == _EARLY_ASK_TICKS):
            threading.Thread(target=self._ask, name="postgres watchdog question", daemon=True).start()

    def _is_silent(self, seconds: float = 0) -> bool:
        """Whether the wait continues, and nothing is unread or arrives within `seconds`."""
        poll = select.poll()
        poll.register(self._watch.fileno(), select.POLLIN)
        if self._is_dropped or poll.poll(seconds * 1000) or not self._watch.awaits_reply():
            return False
        return _watchdog.waiting.get(self._watch) == self._since

    def _ask(self) -> None:
        seconds = _TRANSIT_TICKS * TICK_SECONDS
        try:
            if not self._is_silent(TICK_SECONDS):  # a large result may still be arriving
                self._alive_at = self._ticks
                return
            with closing(self._watch.connect_again(seconds)) as other, response_timeout(other, seconds):
                self._is_unreachable = False
                self._check_backend(other)
        except Exception as error:  # the owner may also have closed its connection, in any driver
            self._is_unreachable = isinstance(error, psycopg.errors.ConnectionTimeout)
            _log.debug("cannot ask PostgreSQL about a slow statement: %s", error)

    def _check_backend(self, other: psycopg.Connection[Any]) -> None:
        pid, pooled = self._watch.backend_pid(), is_pooled(other)
        other.execute("SET LOCAL ROLE NONE")  # a default role may not see the sessions of the login role
        waited = clock.monotonic() - self._since
        self._max_queued_seconds = self._max_queued_seconds or waited
        times = {"waited": waited, "queued": self._max_queued_seconds, "transit": _TRANSIT_TICKS * TICK_SECONDS}
        values = {"pid": pid, "is_pooled": pooled, "has_deadline": self._watch.has_deadline, **times}
        values["never_pauses"] = self._watch.has_deadline or self._watch.never_pauses
        asked_at = self._ticks
        are_idle = [row[0] for row in other.execute(_BACKENDS, values)]
        is_gone = not (are_idle or pooled)
        if not all(are_idle) or self._is_between_round_trips(asked_at):
            self._alive_at = self._ticks
        elif not (self._watch.has_deadline or is_gone or self._watch.is_small_and_unanswered()):
            self._alive_at = self._ticks
            self._report(waited)
        elif self._drop("the server is not executing its statement") and are_idle and not pooled:
            other.execute("SELECT pg_terminate_backend(%s)", [pid])  # it may hold locks
        other.rollback()  # a pooler would otherwise discard the server connection

    def _is_between_round_trips(self, asked_at: int) -> bool:
        """Whether a message may have been in transit when the server was asked, at the tick `asked_at`.

        A backend that has just finished a slow preparation awaits its client, and can show the time at which it began.
        """
        if not self._is_silent(TICK_SECONDS):
            return True
        return self._watch.traffic() != self._traffic or asked_at < self._in_transit_until

    def _report(self, seconds: float) -> None:
        if not self._is_reported:
            self._is_reported = True
            _log.warning(
                "a handler's statement has not ended after %.0f s, and the server is not executing it; "
                "its connection is kept, because its data may be in transit",
                seconds,
                extra={"action": "handler_slow"},
            )

    def _drop(self, reason: str) -> bool:
        """Make the wait fail as if the server had disconnected. Return False if it has already ended."""
        with socket.socket(fileno=os.dup(self._watch.fileno())) as duplicate:
            if not self._is_silent():  # checked after duplicating, because the descriptor may have been reused
                return False
            self._is_dropped, _watchdog.dropped_at = True, clock.monotonic()
            _log.warning(
                "dropping a PostgreSQL connection that has not answered for %.0f s: %s",
                clock.monotonic() - self._since,
                reason,
                extra={"action": "connection_dropped"},
            )
            duplicate.shutdown(socket.SHUT_RDWR)
        return True


class _Watchdog:
    """The thread that counts ticks. A wait starts it, and it ends after `_LINGER_TICKS` ticks that find none.

    Attributes:
        waiting: The monotonic time at which each current wait began.
        running: Held for as long as the thread is responsible for `waiting`.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.waiting: dict[Watch, float] = {}
        self.running = threading.Lock()
        self.dropped_at = -math.inf

    def start(self) -> None:
        try:
            threading.Thread(target=self._run, name="postgres watchdog", daemon=True).start()
        except RuntimeError:  # the interpreter is exiting
            self.running.release()

    def _run(self) -> None:
        silences: dict[tuple[Watch, float], _Silence] = {}
        quiet_ticks = 0
        never = threading.Event()  # an application's tests may replace time.sleep
        while True:
            never.wait(TICK_SECONDS)
            silences = {wait: silences.get(wait) or _Silence(*wait) for wait in self.waiting.copy().items()}
            for silence in silences.values():
                with suppress(Exception):  # the owner has closed its connection, in any driver
                    silence.tick()
            if silences:
                quiet_ticks = 0
            else:
                quiet_ticks += 1
            if quiet_ticks >= _LINGER_TICKS:
                self.running.release()
                if not (self.waiting and self.running.acquire(blocking=False)):  # a wait began before the release
                    return


_watchdog = _Watchdog()
register_at_fork(after_in_child=_watchdog.reset)
