"""Find the published events that PostgreSQL lost in a failover or restore, and list them for the consumers."""

from __future__ import annotations

import time
import uuid
from dataclasses import dataclass, field

import psycopg

from outbox.errors import NodeUnavailable, TransportError, TransportUnavailable
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.failures import StreamFailures
from outbox.relay.streams import Streams
from outbox.store import Batch, Connection, read_only_transaction
from outbox.store.windows import BEGINNING
from outbox.telemetry import EventsLost
from outbox.transport import Marker, batch_number, is_queue, streams_of
from outbox.transport.stream.lookup import id_of, label_of
from outbox.transport.stream.replies import entry_order

_log = Logger("outbox.relay")

#: After a failover or restore: maximum stream entries compared with the outbox, and maximum lost IDs logged.
_MAX_COMPARED = 100_000
_MAX_LOGGED = 20

#: How long each search for lost events may delay publishing to a stream.
_SCAN_TIMEOUT_SECONDS = 5.0


@dataclass(slots=True)
class _Tail:
    """The end of a stream, which the outbox may lack.

    Attributes:
        ids: Its events, newest first.
        receipts: Their entry IDs, if the transport can list lost entries.
        after: The stream's batches up to this one survived.
        has_replay: It includes replayed events, which can be of any age.
    """

    ids: list[uuid.UUID] = field(default_factory=list)
    receipts: list[str] = field(default_factory=list)
    after: int = 0
    has_replay: bool = False


class LostEventFinder:
    """Compares a stream with the outbox, once per marker."""

    def __init__(self, context: RelayContext, streams: Streams, failures: StreamFailures) -> None:
        self._context = context
        self._streams = streams
        self._failures = failures
        self._lists = context.transport.lost_entries
        self._reported: dict[str, Marker] = {}
        self._scan_timed_out = False  # the outbox is too large to scan

    def reported_streams(self) -> list[str]:
        """Return the streams in the consumers' reports. A failover can lose a stream's groups with its first batch.

        Raises:
            NodeUnavailable: The reports' node is down.
        """
        lanes = self._context.settings.lanes
        reports = self._context.transport.reports.read().values()
        topics = {topic for report in reports for topic in report.topics}
        return [name for topic in topics for name in streams_of(topic, lanes.get(topic, 1))]

    def report(self, connection: Connection, name: str, marker: Marker) -> None:
        """List and log a stream's events that PostgreSQL lost in a failover or restore.

        If the outbox is too large to search, or the stream no longer has the entries to compare, only a possible loss
        is reported.
        """
        if self._reported.get(name) == marker:
            return
        lost: list[str] | None = None
        try:
            tail = self._read_tail(connection, name)
            known = None
            if tail.ids:
                known = self._existing(connection, name, tail)
            if known is not None:
                lost = [str(event_id) for event_id in dict.fromkeys(tail.ids) if event_id not in known]
                self._list(connection, name, tail, known)
        except (TransportUnavailable, NodeUnavailable):
            raise  # the caller would replace the marker, and with it the reason to search again
        except TransportError as error:
            self._failures.record(name, error)
            return
        self._reported[name] = marker
        if lost == []:
            return
        if lost is None:
            number = None
            shown = []
            amount = "unknown"
        else:
            number = len(lost)
            shown = lost[:_MAX_LOGGED]
            amount = str(number)
            if len(tail.ids) >= _MAX_COMPARED:
                amount = f"at least {number}"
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
        stream = self._streams.get(name)  # None if it has no retained batch
        tail = _Tail(after=stream.needed if stream else 0)
        labels = set[str]()
        if is_queue(name):
            tail.ids = self._context.transport.ids_after(name, tail.after, _MAX_COMPARED)
            tail.has_replay = self._context.transport.info(name).replayed is not None
            return tail
        for page in self._lists.candidates(name):
            valid = [label for label in map(label_of, page) if batch_number(label) is not None]
            known = self._context.store.batches.known_labels(connection, valid)
            for entry in page:
                label = label_of(entry)
                if label in known:
                    tail.after = batch_number(label) or 0
                    return tail
                if len(tail.ids) >= _MAX_COMPARED:
                    return tail
                if label:
                    tail.has_replay |= label in labels  # a replay repeats the label of the preceding batch
                    labels.add(label)
                if event_id := id_of(entry):
                    tail.ids.append(event_id)
                    tail.receipts.append(entry.receipt)
        return tail

    def _existing(self, connection: Connection, name: str, tail: _Tail) -> set[uuid.UUID] | None:
        """Return the tail's events that the outbox has, or None if that is unknown.

        The outbox has no index on IDs. If it is too large to scan, search only the rows after the surviving batches,
        where any other event of a lost batch must be.
        """
        if not self._scan_timed_out:
            existing = self._search(connection, tail.ids, BEGINNING)
            if existing is not None:
                return existing
            self._scan_timed_out = True
        batches = self._context.store.batches
        following = batches.of_stream(connection, name, tail.after, 1)
        first: Batch | None
        if following:
            first = following[0].batch
        else:
            first = batches.newest(connection)
        if first is None or first.prev == BEGINNING or tail.has_replay:
            return None
        return self._search(connection, tail.ids, first.prev)

    def _search(self, connection: Connection, ids: list[uuid.UUID], after: str) -> set[uuid.UUID] | None:
        try:
            with read_only_transaction(connection, _SCAN_TIMEOUT_SECONDS):
                return self._context.store.events.existing_ids(connection, ids, after)
        except psycopg.errors.QueryCanceled:
            return None

    def _list(self, connection: Connection, name: str, tail: _Tail, known: set[uuid.UUID]) -> None:
        """List the lost entries, except those that predate this outbox or whose rows retention may have deleted."""
        created_seconds = self._context.store.epochs.created_microseconds(connection) / 1e6
        since_ms = 1000 * max(created_seconds, time.time() - self._context.settings.retention_seconds)
        lost = [
            receipt
            for event_id, receipt in zip(tail.ids, tail.receipts, strict=False)
            if event_id not in known and entry_order(receipt)[0] >= since_ms
        ]
        if lost:
            self._lists.add(name, lost)
