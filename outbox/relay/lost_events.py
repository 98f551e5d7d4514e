"""Report published events that PostgreSQL lost in a failover or restore."""

from __future__ import annotations

import logging

import psycopg

from outbox.errors import TransportError, TransportUnavailable
from outbox.relay.context import RelayContext
from outbox.relay.failures import StreamFailures
from outbox.relay.streams import Streams
from outbox.store import Connection, read_only_transaction
from outbox.telemetry import EventsLost
from outbox.transport import Marker

_log = logging.getLogger("outbox.relay")

#: After a failover or restore: maximum stream entries compared with the outbox, and maximum lost IDs logged.
_MAX_COMPARED, _MAX_LOGGED = 100_000, 20

#: How long the search for lost events may delay publishing to a stream.
_SCAN_TIMEOUT_SECONDS = 5.0


class LostEventReporter:
    """Compares a stream with the outbox, once per marker."""

    def __init__(self, context: RelayContext, streams: Streams, failures: StreamFailures) -> None:
        self._context = context
        self._streams = streams
        self._failures = failures
        self._reported: dict[str, Marker] = {}
        self._scan_timed_out = False  # the outbox is too large to scan

    def report(self, connection: Connection, name: str, found: Marker) -> None:
        """Report a stream's events that PostgreSQL lost in a failover or restore.

        The outbox has no index on IDs. If the scan exceeds `_SCAN_TIMEOUT_SECONDS`, or the stream no longer has the
        entries to compare, only a possible loss is reported.
        """
        if self._reported.get(name) == found:
            return
        lost: list[str] | None = None
        try:
            published = self._context.transport.ids_after(name, self._streams[name].needed, _MAX_COMPARED)
            if not self._scan_timed_out:
                with read_only_transaction(connection, _SCAN_TIMEOUT_SECONDS):
                    known = self._context.store.events.existing_ids(connection, published)
                lost = [str(event_id) for event_id in published if event_id not in known]
        except TransportUnavailable:
            raise
        except TransportError as error:
            self._failures.record(name, error)
            return
        except psycopg.errors.QueryCanceled:
            self._scan_timed_out = True
        self._reported[name] = found
        if not published:
            lost = None
        if lost == []:
            return
        number, shown = (None, []) if lost is None else (len(lost), lost[:_MAX_LOGGED])
        amount = (
            "unknown" if number is None else f"{number}" if len(published) < _MAX_COMPARED else f"at least {number}"
        )
        _log.error(
            "stream %s %s events that PostgreSQL lost in a failover or restore (count: %s). Run "
            "`consumer reconcile`, which lists those that a consumer has applied as extra. Newest IDs: %s",
            name,
            "may have received" if number is None else "received",
            amount,
            ", ".join(shown) or "unknown (they were trimmed, or the outbox is too large to scan)",
            extra={"action": "events_lost", "stream": name, "events": number, "ids": shown},
        )
        self._context.observe(EventsLost(name, number))
