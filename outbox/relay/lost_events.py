"""Find the published events that PostgreSQL lost in a failover or restore, and list them for the consumers."""

from __future__ import annotations

import logging
import time
import uuid
from dataclasses import dataclass, field

import psycopg

from outbox.errors import TransportError, TransportUnavailable
from outbox.relay.context import RelayContext
from outbox.relay.failures import StreamFailures
from outbox.relay.streams import Streams
from outbox.store import Connection, read_only_transaction
from outbox.store.windows import BEGINNING
from outbox.telemetry import EventsLost
from outbox.transport import Marker, batch_number, is_queue
from outbox.transport.capabilities import capabilities_of
from outbox.transport.stream.lookup import id_of, label_of
from outbox.transport.stream.replies import entry_order

_log = logging.getLogger("outbox.relay")

#: After a failover or restore: maximum stream entries compared with the outbox, and maximum lost IDs logged.
_MAX_COMPARED, _MAX_LOGGED = 100_000, 20

#: How long the search for lost events may delay publishing to a stream.
_SCAN_TIMEOUT_SECONDS = 5.0


@dataclass(slots=True)
class _Tail:
    """The end of a stream, which the outbox may lack.

    Attributes:
        ids: Its events, newest first.
        receipts: Their entry IDs, if the transport can list lost entries.
        after: A snapshot in which none of them is visible.
    """

    ids: list[uuid.UUID] = field(default_factory=list)
    receipts: list[str] = field(default_factory=list)
    after: str = BEGINNING


class LostEventReporter:
    """Compares a stream with the outbox, once per marker."""

    def __init__(self, context: RelayContext, streams: Streams, failures: StreamFailures) -> None:
        self._context = context
        self._streams = streams
        self._failures = failures
        self._lists = capabilities_of(context.transport).lost_entries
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
            tail = self._read_tail(connection, name)
            published = tail.ids
            if tail.after != BEGINNING or not self._scan_timed_out:
                with read_only_transaction(connection, _SCAN_TIMEOUT_SECONDS):
                    known = self._context.store.events.existing_ids(connection, published, tail.after)
                lost = [str(event_id) for event_id in dict.fromkeys(published) if event_id not in known]
                self._list(connection, name, tail, known)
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
            "`outbox status`, and `consumer reconcile --repair` for each consumer. Newest IDs: %s",
            name,
            "may have received" if number is None else "received",
            amount,
            ", ".join(shown) or "unknown (they were trimmed, or the outbox is too large to scan)",
            extra={"action": "events_lost", "stream": name, "events": number, "ids": shown},
        )
        self._context.observe(EventsLost(name, number))

    def _read_tail(self, connection: Connection, name: str) -> _Tail:
        """Return the entries after the stream's newest batch that the outbox has."""
        transport, batches = self._context.transport, self._context.store.batches
        if self._lists is None or is_queue(name):
            return _Tail(transport.ids_after(name, self._streams[name].needed, _MAX_COMPARED))
        tail = _Tail()
        for page in self._lists.candidates(name):
            labels = [label for label in map(label_of, page) if batch_number(label) is not None]
            known = batches.known_labels(connection, labels)
            for entry in page:
                if (label := label_of(entry)) in known:
                    batch = batches.up_to(connection, batch_number(label) or 0)
                    if batch and not transport.info(name).replayed:  # a replay appends older events
                        tail.after = batch.prev
                    return tail
                if len(tail.ids) >= _MAX_COMPARED:
                    return tail
                if event_id := id_of(entry):
                    tail.ids.append(event_id)
                    tail.receipts.append(entry.receipt)
        return tail

    def _list(self, connection: Connection, name: str, tail: _Tail, known: set[uuid.UUID]) -> None:
        """List the lost entries, except those that predate this outbox or whose rows retention may have deleted."""
        created_seconds = int(self._context.store.epochs.identity(connection) or 0) / 1e6
        since_ms = 1000 * max(created_seconds, time.time() - self._context.settings.retention_seconds)
        lost = [
            receipt
            for event_id, receipt in zip(tail.ids, tail.receipts, strict=False)
            if event_id not in known and entry_order(receipt)[0] >= since_ms
        ]
        if self._lists and lost:
            self._lists.add(name, lost)
