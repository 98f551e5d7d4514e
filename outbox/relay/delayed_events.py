"""Move delayed events from ``outbox_delayed`` to the outbox when they are due by the database's clock.

One statement moves a page, so an event is in exactly one of the tables after any crash, and several relays may do this
at once. No waiting event is kept in the relay or in Redis. Once moved, it is an ordinary event.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import psycopg

from outbox import clock
from outbox.relay.context import RelayContext
from outbox.relay.delay_access import DelayAccess, is_refusal
from outbox.relay.ready_events import ReadyEvents
from outbox.scheduler import Timer
from outbox.store import Connection
from outbox.store.delayed import DueTimes
from outbox.transport import is_queue

#: The longest time between two checks. Recording a delayed event sends no notification.
_CHECK_SECONDS = 1.0
#: The shortest time, so that a steady flow of due events is moved in groups.
_GROUP_SECONDS = 0.1
#: Events per topic and check: about as many as the relay seals while it publishes the previous ones.
_PAGE = 4000
#: How long a topic waits after the outbox has refused its first due event. The server logs each refusal.
_RETRY_SECONDS = 60.0


@dataclass(slots=True)
class _Page:
    """The size of a topic's next page, and when it may be released.

    A refused page has already written the rows before the refused one, which cost WAL and remain as dead rows. Each
    refusal therefore halves the size, until the earlier events are released and only the refused one is tried.
    """

    size: int
    retry: Timer = field(default_factory=Timer)

    def shrink(self) -> None:
        if self.size == 1:
            self.retry.reset(_RETRY_SECONDS)
        else:
            self.size //= 2

    def grow(self) -> None:
        self.size = min(self.size * 2, _PAGE)


class DelayedEvents:
    """The periodic task that releases due events."""

    def __init__(self, context: RelayContext, access: DelayAccess) -> None:
        self._context = context
        self._access = access
        self._table = context.store.delayed
        self._pages: dict[str, _Page] = {}  # by topic
        self._ready: ReadyEvents | None = None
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
        if self._ready is None or self._ready.connection is not connection:
            self._ready = ReadyEvents(self._table, connection)
        try:
            times = self._ready.due_times()
        except psycopg.errors.InsufficientPrivilege:
            self._access.check_again()
            return interval
        self._pages = {topic: self._pages.get(topic) or _Page(_PAGE) for topic in times.first}
        until = self._context.slice_deadline()
        next_due = math.inf
        has_more = False
        for topic in sorted(times.first, key=times.first.__getitem__):  # the most overdue first
            if is_queue(topic):
                continue
            if times.first[topic] > times.now:
                next_due = min(next_due, times.first[topic])
                break
            page_size = self._pages[topic].size
            released = self._release(connection, topic, times)
            if not released:
                continue
            if clock.monotonic() >= until:
                return 0.0
            next_due = times.now  # the topic's next due time is unknown
            has_more = has_more or released == page_size
        if has_more:
            return 0.0
        until_due = max(next_due - times.now, _GROUP_SECONDS)
        return min(until_due, interval)

    def _release(self, connection: Connection, topic: str, times: DueTimes) -> int:
        """Release a page of a topic's due events, and return their number."""
        page = self._pages[topic]
        if not page.retry.is_due():
            return 0
        try:
            released = self._table.release_due(connection, topic, times.now, page.size, times.first[topic])
        except psycopg.DatabaseError as error:
            if not is_refusal(error):
                raise
            self._access.record_failure(topic, error)
            page.shrink()
            return 0
        page.grow()
        return released
