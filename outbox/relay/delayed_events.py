"""Move delayed events from ``outbox_delayed`` to the outbox when they are due by the database's clock.

One statement moves a page, so an event is in exactly one of the tables after any crash, and several relays may do this
at once. Nothing about a waiting event is kept in the relay or in Redis. Once moved, it is an ordinary event.
"""

from __future__ import annotations

import math

import psycopg

from outbox import clock
from outbox.relay.context import RelayContext
from outbox.relay.delay_access import REFUSALS, DelayAccess
from outbox.scheduler import Timer
from outbox.store import Connection
from outbox.transport import is_queue

#: The longest time between two checks. Recording a delayed event sends no notification.
_CHECK_SECONDS = 1.0
#: The shortest time, so that a steady flow of due events is moved in groups.
_GROUP_SECONDS = 0.1
#: Events per topic and check: about as many as the relay seals while it publishes the previous ones.
_PAGE = 4000


class DelayedEvents:
    """The periodic task that releases due events."""

    def __init__(self, context: RelayContext, access: DelayAccess) -> None:
        self._context = context
        self._access = access
        self._table = context.store.delayed
        self.timer = Timer()

    @property
    def due_at(self) -> float:
        return self.timer.due_at

    def run_due(self) -> None:
        if self.timer.is_due():
            self.timer.reset(self._check())

    def _check(self) -> float:
        """Release a page per topic, for at most one time slice, and return the seconds until the next check."""
        interval = self._context.pace.delay(_CHECK_SECONDS)  # shares a wake-up with the other periodic work
        connection = self._context.connect()
        if self._access.missing(connection):  # the status reports any overdue event
            return interval
        try:
            times = self._table.due_times(connection)
        except psycopg.errors.InsufficientPrivilege:
            self._access.check_again()
            return interval
        until = self._context.slice_deadline()
        next_due = math.inf
        has_more = False
        for topic in sorted(times.first, key=times.first.__getitem__):  # the most overdue first
            if is_queue(topic):
                continue
            if times.first[topic] > times.now:
                next_due = min(next_due, times.first[topic])
                break
            released = self._release(connection, topic, times.now)
            if not released:
                continue
            if clock.monotonic() >= until:
                return 0.0
            next_due = times.now  # the topic's next due time is unknown
            has_more = has_more or released == _PAGE
        if has_more:
            return 0.0
        until_due = max(next_due - times.now, _GROUP_SECONDS)
        return min(until_due, interval)

    def _release(self, connection: Connection, topic: str, due_by: float) -> int:
        """Release a page of a topic's due events, and return their number."""
        try:
            return self._table.release_due(connection, topic, due_by, _PAGE)
        except REFUSALS as error:
            self._access.record_failure(topic, error)
            return 0
