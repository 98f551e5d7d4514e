"""Create outbox partitions and apply retention.

Each task resets its timer before it starts, so a task that keeps failing does not fail every relay iteration.
"""

from __future__ import annotations

from contextlib import suppress

import psycopg

from outbox.errors import StreamUnusable, TransportError
from outbox.loggers import Logger
from outbox.postgres import row_security
from outbox.relay.context import RelayContext
from outbox.relay.pending_gaps import PendingGaps
from outbox.relay.retention import purge_expired
from outbox.relay.sealer import Sealer
from outbox.relay.streams import Streams
from outbox.scheduler import Timer
from outbox.store import Connection, Expiry
from outbox.telemetry.repeats import Throttle
from outbox.text.formatting import one_line
from outbox.transport import Marker

_log = Logger("outbox.relay")

_PARTITION_SECONDS = 5.0
#: Only new events use up partitions.
_RESTING_PARTITION_SECONDS = 60.0
_RETENTION_SECONDS = 60.0
#: Retry interval when the role lacks the privileges for a task.
_DENIED_RETRY_SECONDS = 600.0
_REMIND_SECONDS = 3600.0


class PartitionCreator:
    """Keeps empty partitions ready for new events."""

    def __init__(self, context: RelayContext) -> None:
        self._context = context
        self._denial_log = Throttle(_DENIED_RETRY_SECONDS)  # the end of a rest makes the timer due early
        self.timer = context.pace.timer()

    @property
    def due_at(self) -> float:
        return self.timer.due_at

    def run_due(self) -> None:
        if self.timer.is_due():
            connection = self._context.connect()
            self._context.restores.require_complete(connection)  # creating partitions has no fence
            self.create(connection)

    def create(self, connection: Connection) -> None:
        """Create partitions ahead of the newest event."""
        self.timer.reset(_PARTITION_SECONDS, _RESTING_PARTITION_SECONDS)
        try:
            created = self._context.store.partitions.create(
                connection, self._context.settings.partition_rows, self._context.settings.partitions_ahead
            )
            if created:
                _log.info("created %d outbox partitions", created, extra={"action": "partitions_made"})
        except psycopg.errors.InsufficientPrivilege as error:
            self.timer.reset(_DENIED_RETRY_SECONDS)
            if self._denial_log.allows():
                _log.warning(
                    "cannot create outbox partitions, so events go to the default partition; run `outbox doctor`: %s",
                    one_line(error),
                    extra={"action": "partitions_denied"},
                )


class OutboxMaintenance:
    """Removes the expired events that no consumer still needs."""

    def __init__(self, context: RelayContext, streams: Streams, sealer: Sealer) -> None:
        self._context = context
        self._streams = streams
        self._sealer = sealer
        self._pending_gaps = PendingGaps(context)
        self._expiry_log = Throttle(_REMIND_SECONDS)
        self.retention_timer = Timer()

    @property
    def due_at(self) -> float:
        return min(self.retention_timer.due_at, self._pending_gaps.timer.due_at)

    def run_due(self) -> None:
        """Record the consumers' pending gaps and apply retention, each if it is due."""
        if not (self.retention_timer.is_due() or self._pending_gaps.timer.is_due()):
            return
        try:
            awaiting_backfill = self._pending_gaps.refresh()
        except TransportError:  # in a cluster, the streams may be available without the reports
            self.retention_timer.reset(_RETENTION_SECONDS)
            return
        if self.retention_timer.is_due():
            self._apply_retention(awaiting_backfill)

    def _discard_if_expired(self, name: str, marker: Marker) -> None:
        """Empty an unread stream once its newest entry has expired. It then resumes with the next events.

        Its backlog would otherwise grow without limit. Expiring the backlog instead would leave a hole in the stream.
        """
        discard = self._context.transport.streams.discard_unread
        newest = (name, marker.seq - 1, marker.seq)
        _, age = self._context.store.batches.range_totals(self._context.connect(), [newest])[newest]
        has_expired = age is None or age > self._context.settings.retention_seconds
        if has_expired and discard(name, marker) and self._expiry_log.allows(name):
            _log.warning(
                "expired events were removed from stream %s unread, because it is paused and has no consumer",
                name,
                extra={"action": "unread_events_expire", "stream": name},
            )

    def _apply_retention(self, awaiting_backfill: set[str]) -> None:
        """Remove the expired events of each topic that no consumer or backfill still needs."""
        self.retention_timer.reset(self._context.pace.delay(_RETENTION_SECONDS))  # shares a read of the pending gaps
        settled = {name: 0 if name in awaiting_backfill else stream.settled for name, stream in self._streams.items()}
        for name in set(self._streams.paused_unread()) - awaiting_backfill:
            if marker := self._streams[name].marker:
                with suppress(StreamUnusable):  # the inspection reports it
                    self._discard_if_expired(name, marker)
                    settled[name] = marker.seq
        backlogs = {name: int(seq) for name, seq in settled.items() if seq < self._sealer.seq}
        expiry = Expiry(self._sealer.window, self._context.settings.retention_seconds, backlogs)
        try:
            with row_security.as_denial():  # a partition that only retention reads must not stop delivery
                dropped = purge_expired(self._context.store, self._context.connect(), expiry, self._sealer.seq)
        except psycopg.errors.InsufficientPrivilege as error:
            self.retention_timer.reset(_DENIED_RETRY_SECONDS)
            _log.warning(
                "cannot remove events older than OUTBOX_RETENTION_SECONDS; run `outbox doctor`: %s",
                one_line(error),
                extra={"action": "retention_denied"},
            )
            return
        if dropped.has_more:
            self.retention_timer.trigger()
        if dropped.partitions or dropped.rows or dropped.batches:
            _log.info(
                "retention removed partitions (%s), %d rows of other partitions and %d batches",
                ", ".join(dropped.partitions) or "none",
                dropped.rows,
                dropped.batches,
                extra={"action": "dropped_old", "partitions": len(dropped.partitions)},
            )
