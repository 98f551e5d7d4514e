"""Find the delayed events that are due, without reading those that were released earlier.

A deleted row stays in the indexes while an older snapshot is open, as during a backup. Each search therefore starts at
a *ready time*: the later of an event's ``run_at`` and its insertion.

Invariant: a search starts no later than the first event that the previous search saw, and no later than a time at which
every transaction that is still open had yet to write. An event that commits late, or has a past ``run_at``, is thus
ahead of the start.

The start is only a shortcut. A row can appear behind it if it is reloaded or edited, if the clock is set back, or if a
search falls between its timestamp and the assignment of its transaction's ID. The search therefore covers the whole
index on each new connection and once a minute.
"""

from __future__ import annotations

import math

from outbox.scheduler import Timer
from outbox.store import Connection
from outbox.store.delayed import DelayedQueries, DueTimes, ReadyPage

_COMPLETE_SEARCH_SECONDS = 60.0


class ReadyEvents:
    """The start of the next search on one connection. Transaction IDs may mean something else on another."""

    def __init__(self, table: DelayedQueries, connection: Connection) -> None:
        self.connection = connection
        self._table = table
        self._complete_search = Timer()
        self._start = -math.inf
        #: Every insertion before this Unix time has been committed or rolled back.
        self._settled_until = -math.inf
        #: The search whose time becomes `_settled_until` once the transactions that were then open have ended.
        self._awaited: ReadyPage | None = None

    def due_times(self) -> DueTimes:
        """Return the earliest due time of each topic that has a due event, and of the topic whose event is next."""
        if self._complete_search.is_due():
            self._start = -math.inf
            self._complete_search.reset(_COMPLETE_SEARCH_SECONDS)
        page = self._table.ready_page(self.connection, self._start)
        self._advance(page)
        if page.is_full:  # one topic's backlog must not hide the other topics
            return self._table.due_times(self.connection)
        return page.times

    def _advance(self, page: ReadyPage) -> None:
        if self._awaited is None:
            self._awaited = page
        elif page.oldest_open_xid >= self._awaited.next_xid:
            self._settled_until = self._awaited.times.now
            self._awaited = page
        self._start = min(self._settled_until, page.first_ready)
