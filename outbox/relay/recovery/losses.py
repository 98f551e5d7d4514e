"""Announce that Redis has lost data, and record how far the recovery has come. `catch_up` does the republishing.

A stream that is behind may only be new or late. A loss is announced only if one of these facts proves it:

* The stream's marker is missing, or earlier than one that this relay has seen.
* The stream lacks a batch that a group has acknowledged, according to PostgreSQL.
* The publisher lease is missing, although this database has held it.
* Unacknowledged entries were removed from the stream.

Relays share the record in Redis, so that one that starts during a recovery continues it without a second warning.
Publishing never depends on that record.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping
from dataclasses import replace

from outbox.errors import TransportError, TransportUnavailable
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.epochs import EpochTracker
from outbox.relay.streams import Stream, Streams
from outbox.scheduler import Timer
from outbox.text.counts import format_count
from outbox.transport import Marker
from outbox.transport.losses import EXPIRY_SECONDS, LossRecord

_log = Logger("outbox.relay")

#: The lease and the markers are checked at different times, so further evidence within this period is the same loss.
_SAME_LOSS_SECONDS = 60.0
#: Retry interval when the record cannot be read or written. Each attempt may wait for a timeout.
_RETRY_SECONDS = 60.0
#: Streams named in the warning.
_NAMED_STREAMS = 5


class LossTracker:
    """Detects data loss in Redis, logs it, and keeps the outbox's `LossRecord` up to date."""

    def __init__(self, context: RelayContext, streams: Streams, epochs: EpochTracker) -> None:
        self._context = context
        self._streams = streams
        self._epochs = epochs
        self._records = context.transport.losses
        self._loss: LossRecord | None = None  # the latest loss; `_pending` replaces its attribute of that name
        self._stored: LossRecord | None = None  # as last read from Redis or written there
        self._pending: dict[str, int] = {}  # `LossRecord.pending`, by local stream name
        self._next_read = Timer()  # due at startup, after a failure and when the record expires
        self._backoff = Timer()

    def check(self, markers: Mapping[str, Marker | None]) -> None:
        """Announce the loss that these markers or a missing lease reveal. Call before acting on the markers."""
        is_lease_lost = self._context.is_lease_lost
        behind = {name: marker for name, marker in markers.items() if _seq(marker) < self._streams[name].seq}
        reverted = {name for name, marker in markers.items() if _has_reverted(self._streams[name], marker)}
        lost = set(reverted)
        for name, marker in behind.items():
            if name in self._pending:
                continue
            if (is_lease_lost and not _seq(marker)) or self._lacks_acknowledged_batch(name, marker):
                lost.add(name)
        self._context.is_lease_lost = False
        for name in reverted:
            self._streams[name].marker = markers[name]
            self._streams[name].earlier_marker = None
        # A stream that is behind may be another relay's unfinished recovery.
        is_catching_up = any(not self._streams[name].paused for name in behind)
        is_repeated = not reverted.isdisjoint(self._pending)
        if lost or is_lease_lost or is_catching_up or self._pending or self._next_read.is_due():
            self._read()
        if self._add(lost, is_lease_lost=is_lease_lost, is_repeated=is_repeated):
            _log_loss(lost)
        self._write()

    def record_removal(self, name: str) -> None:
        """Record that unacknowledged entries were removed from a stream. The caller logs it."""
        self._read()
        self._add({name})
        self._write()

    def record_missing_rows(self, name: str, seq: int) -> None:
        """Record that the outbox lacks events of a batch, if a recovery needs them."""
        if self._loss and self._streams[name].needed < seq <= self._pending.get(name, 0):
            incomplete = self._loss.incomplete | {self._context.namespace.qualify(name)}
            self._loss = replace(self._loss, incomplete=incomplete)

    def record_progress(self, checked: Collection[str]) -> None:
        """End the recovery of the streams that have caught up, among those whose markers were just `checked`."""
        if not self._pending:
            return
        for name, through in list(self._pending.items()):
            stream = self._streams.get(name)  # None if retention has found all its batches settled
            if stream is None or (name in checked and _seq(stream.marker) >= min(through, stream.seq)):
                del self._pending[name]
        self._write()
        if not self._pending:
            _log.info("every stream has caught up after the data loss in Redis", extra={"action": "redis_recovered"})

    def _lacks_acknowledged_batch(self, name: str, marker: Marker | None) -> bool:
        acked = max(self._streams[name].acked.values(), default=0)
        if acked <= _seq(marker):
            return False
        batches = self._context.store.batches
        connection = self._context.connect()
        # A stream without retained batches is not restored, so its marker may be missing since a much earlier loss.
        if batches.last_of_stream(connection, name, acked) <= _seq(marker):
            return False
        if marker is None:
            return True
        # A new epoch republishes from the slowest group's position, which moves the marker back.
        batch = batches.up_to(connection, marker.seq)
        return batch is None or batch.epoch >= marker.epoch

    def _add(self, lost: Collection[str], *, is_lease_lost: bool = False, is_repeated: bool = False) -> bool:
        """Add evidence to the latest loss or begin a new one, and return whether it is new.

        Args:
            is_repeated: A stream has lost data again during its recovery.
        """
        if not (lost or is_lease_lost or self._pending):
            return False
        qualify = self._context.namespace.qualify
        added = {qualify(name) for name in lost if name not in self._pending}
        for name in lost:
            self._pending[name] = self._streams[name].seq
        affected = frozenset(map(qualify, self._pending))
        loss = self._loss
        if loss and not is_repeated and _is_same_loss(loss, added, is_lease_lost):
            self._loss = replace(loss, affected=loss.affected | affected)
            return False
        # A later loss does not bring back the events that an earlier recovery lacked.
        incomplete = loss.incomplete if loss else frozenset()
        self._loss = LossRecord(int(time.time()), self._context.namespace.outbox, affected | incomplete, {}, incomplete)
        self._next_read.trigger(EXPIRY_SECONDS)
        return True

    def _read(self) -> None:
        """Adopt the record in Redis if another relay has changed it, or Redis has lost it. Delete expired records."""
        if not self._backoff.is_due():
            return
        try:
            records = self._records.read()
            for identity in [identity for identity, record in records.items() if record.has_expired]:
                self._records.delete(identity)
                del records[identity]
        except TransportError as error:
            self._back_off(error)
            return
        if self._loss and self._loss.has_expired:
            self._loss = None
        stored = records.get(self._epochs.identity)
        if stored != self._stored:
            self._stored = stored
            self._loss = stored
            self._adopt_pending(stored.pending if stored else {})
        self._next_read.reset(EXPIRY_SECONDS - self._loss.age_seconds if self._loss else math.inf)

    def _adopt_pending(self, pending: Mapping[str, int]) -> None:
        for qualified, through in pending.items():
            if name := self._context.namespace.localize(qualified):
                self._pending.setdefault(name, through)

    def _write(self) -> None:
        if self._loss is None or self._loss.has_expired or not self._backoff.is_due():
            return
        qualify = self._context.namespace.qualify
        record = replace(self._loss, pending={qualify(name): through for name, through in self._pending.items()})
        if record == self._stored:
            return
        try:
            self._records.write(self._epochs.identity, record)
        except TransportError as error:
            _log.info("cannot record the data loss in Redis yet: %s", error, extra={"action": "loss_not_recorded"})
            self._back_off(error)
        else:
            self._stored = record

    def _back_off(self, error: TransportError) -> None:
        if isinstance(error, TransportUnavailable):  # publishing has stopped too, so the next check can retry
            self._next_read.trigger()
            return
        self._backoff.reset(_RETRY_SECONDS)
        # A relay that knows of no loss does not poll a key that it may be denied.
        self._next_read.reset(_RETRY_SECONDS if self._loss and not self._loss.has_expired else math.inf)


def _seq(marker: Marker | None) -> int:
    return marker.seq if marker else 0


def _has_reverted(stream: Stream, marker: Marker | None) -> bool:
    """Return whether a marker is earlier than the last one seen. A new epoch may begin at an earlier batch."""
    seen = stream.marker or stream.earlier_marker
    if seen is None:
        return False
    return marker is None or (marker.epoch, marker.seq) < (seen.epoch, seen.seq)


def _is_same_loss(loss: LossRecord, added: Collection[str], is_lease_lost: bool) -> bool:
    """Return whether `loss` explains a missing lease, and the loss of the `added` streams, which were not pending."""
    if not added and not is_lease_lost:
        return True
    return loss.age_seconds < _SAME_LOSS_SECONDS and loss.affected.isdisjoint(added)


def _log_loss(lost: Collection[str]) -> None:
    where = ""
    if lost:
        names = ", ".join(sorted(lost)[:_NAMED_STREAMS])
        if len(lost) > _NAMED_STREAMS:
            names += ", …"
        where = f" in {format_count(len(lost), 'stream')} ({names})"
    _log.warning(
        "Redis has lost data%s; republishing the unacknowledged events that the outbox retains. Jobs that were "
        "enqueued directly to Redis cannot be restored. To see the result, run: outbox status",
        where,
        extra={"action": "redis_data_lost", "streams": len(lost)},
    )
