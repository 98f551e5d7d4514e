"""Search the outbox for an event, or for the newest events that match a filter.

The outbox has no index on IDs, because it would slow writers. A UUIDv7 contains its creation time and positions follow
time, so only about a minute of the outbox is scanned. For other IDs, or if that scan fails, the outbox is searched
backwards from the newest event for a limited time. So are keys and context values, and each such search says where the
next one continues.

The relay moves rows from ``outbox_delayed`` to the outbox. Search the two in that order, so that none is missed.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import islice
from typing import Final

import psycopg

from outbox import clock
from outbox.diagnostics.connections import Site
from outbox.diagnostics.judge.trace_report import creation_time
from outbox.envelope.event_filter import EventFilter
from outbox.store import DelayedCopy, OutboxRow, Store, read_only_transaction

#: Search range around the timestamp of a UUIDv7, which comes from the producer's clock.
_BEFORE, _AFTER = timedelta(seconds=10), timedelta(seconds=60)
#: Positions scanned between deadline checks.
_PAGE = 100_000
#: Maximum events listed for a filter.
MAX_LISTED: Final = 20


@dataclass(frozen=True, slots=True)
class Newest:
    """Up to `MAX_LISTED` matching events, newest first.

    Attributes:
        searched: False if the search timed out.
        next_before: The position below which the search continues. None if no older event matches.
    """

    events: list[OutboxRow] = field(default_factory=list)
    searched: bool = True
    next_before: int | None = None


@dataclass(frozen=True, slots=True)
class Delayed:
    """Up to `MAX_LISTED` matching rows of ``outbox_delayed``, in the order in which they are due.

    Attributes:
        searched: False if the search timed out.
        errors: The reason why the table was not read, if it was not.
    """

    rows: Mapping[uuid.UUID, DelayedCopy] = field(default_factory=dict)
    searched: bool = True
    has_more: bool = False
    errors: Sequence[str] = ()


def find_delayed(site: Site, wanted: EventFilter | uuid.UUID, seconds: float) -> Delayed:
    """Find the rows that match a filter, or that have an ID."""
    store = site.store
    if store is None:
        return Delayed()
    with site.timeout():
        if not store.delayed.is_readable(site.connection):
            return Delayed(errors=["delayed events are not shown, because this role cannot read outbox_delayed"])
        if isinstance(wanted, uuid.UUID):
            return Delayed(store.delayed.find(site.connection, [wanted]))
    try:
        with read_only_transaction(site.connection, max(seconds, 1.0)):
            rows = store.delayed.first_due(site.connection, wanted, MAX_LISTED + 1)
    except _TIMEOUT_ERRORS:
        return Delayed(searched=False)
    return Delayed(dict(islice(rows.items(), MAX_LISTED)), has_more=len(rows) > MAX_LISTED)


def find_newest(site: Site, wanted: EventFilter, before: int | None, seconds: float) -> Newest:
    store = site.store
    if store is None:
        return Newest()
    events: list[OutboxRow] = []
    deadline = clock.monotonic() + seconds
    unread = _positions_before(site, store, before)
    next_before = unread.stop
    try:
        with read_only_transaction(site.connection, max(seconds, 1.0)):
            for last in _pages_newest_first(unread, deadline):
                limit = MAX_LISTED + 1 - len(events)  # one more shows where the next page starts
                events += store.events.newest(site.connection, wanted, last - _PAGE, last, limit)
                if len(events) > MAX_LISTED:
                    return Newest(events[:-1], next_before=events[-1].position + 1)
                next_before = last - _PAGE + 1
    except _TIMEOUT_ERRORS:
        return Newest(events, searched=False, next_before=next_before)
    return Newest(events)


def find_event(site: Site, event_id: uuid.UUID, before: int | None, seconds: float) -> tuple[OutboxRow | None, bool]:
    """Return the event's row, if any, and whether the search finished in time."""
    store = site.store
    if store is None:
        return None, True
    deadline = clock.monotonic() + seconds
    unread = _positions_before(site, store, before)
    try:
        with read_only_transaction(site.connection, max(seconds, 1.0)):
            if created := creation_time(event_id):
                first = store.events.position_at(site.connection, created - _BEFORE)
                last = store.events.position_at(site.connection, created + _AFTER)
                if row := store.events.find(site.connection, event_id, first - 1, last):
                    return row, True
            for last in _pages_newest_first(unread, deadline):
                if row := store.events.find(site.connection, event_id, last - _PAGE, last):
                    return row, True
    except _TIMEOUT_ERRORS:
        return None, False
    return None, True


_TIMEOUT_ERRORS: Final = (TimeoutError, psycopg.errors.QueryCanceled)


def _positions_before(site: Site, store: Store, before: int | None) -> range:
    with site.timeout():
        lowest, highest = store.events.positions(site.connection)
    if before is not None:
        highest = min(highest, before - 1)
    return range(max(lowest, 1), highest + 1)


def _pages_newest_first(positions: range, deadline: float) -> Iterator[int]:
    """Yield the last position of each outbox page, newest first. The first page is exempt from the deadline.

    Raises:
        TimeoutError: The deadline passed with pages remaining.
    """
    for last in positions[::-_PAGE]:
        if last < positions[-1] and clock.monotonic() > deadline:
            raise TimeoutError
        yield last
