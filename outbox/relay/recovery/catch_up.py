"""Bring streams that are behind up to the newest batch.

A stream is *behind* if it is new, or after a restart, failure, flush, restore, replay or publication by another relay.
All these cases are handled by publishing from the stream's marker up to the newest batch. This also covers batches that
were sealed but never published. Consumers deduplicate by event ID.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from outbox import clock
from outbox.envelope import wire
from outbox.errors import NodeUnavailable, TooLarge, TransportError, TransportUnavailable
from outbox.loggers import Logger
from outbox.relay.backpressure import Backpressure
from outbox.relay.context import RelayContext
from outbox.relay.epochs import EpochTracker
from outbox.relay.failures import StreamFailures
from outbox.relay.recovery.losses import LossTracker
from outbox.relay.recovery.lost_events import LostEventFinder
from outbox.relay.sealer import read_share
from outbox.relay.streams import Stream, Streams, check_marker_owners
from outbox.store import Connection, StreamPart
from outbox.telemetry import Published, StreamBehind
from outbox.transport import Marker, Part, is_queue

_log = Logger("outbox.relay")

#: Backoff after an event that is too large for Redis: a multiple of the attempt's duration, and its upper limit.
_BACKOFF_FACTOR = 10
_MAX_BACKOFF_SECONDS = 60.0


class CatchUp:
    """Checks stream markers and republishes sealed batches."""

    def __init__(
        self,
        context: RelayContext,
        streams: Streams,
        epochs: EpochTracker,
        backpressure: Backpressure,
        failures: StreamFailures,
    ) -> None:
        self._context = context
        self._streams = streams
        self._epochs = epochs
        self._backpressure = backpressure
        self._failures = failures
        self._idle_checked_in = 0  # the epoch of the last `_check_idle_streams`
        self._lost_events = LostEventFinder(context, streams, failures)
        self._losses = LossTracker(context, streams, epochs)

    def check_markers(self, known: Mapping[str, Marker | None]) -> None:
        """Check every stream's marker and catch up the streams that are behind.

        Args:
            known: Markers that were just read. They are used only if each stream has its newest batch, because
                evidence of a loss must be newer than the groups' positions, which the memory check can reload.
        """
        if self._idle_checked_in != self._epochs.current:
            self._check_idle_streams()
        if not self._streams:
            self._context.is_lease_lost = False  # nothing was published, and naming such an outbox changes its lease
            return
        markers: Mapping[str, Marker | TransportError | None] = known
        if not all(stream.is_newest(known.get(name)) for name, stream in self._streams.items()):
            markers = self._context.transport.markers(list(self._streams))
        markers = self._epochs.check_owners(markers)
        self._epochs.verify({name: marker for name, marker in markers.items() if isinstance(marker, Marker)})
        readable = {name: marker for name, marker in markers.items() if not isinstance(marker, TransportError)}
        self._losses.check(readable)
        until = self._context.slice_deadline()
        for name, marker in markers.items():
            stream = self._streams[name]
            if isinstance(marker, TransportError):
                self._record_failure(name, marker)
                continue
            has_newest_batch = stream.is_newest(marker)
            has_current_epoch = marker is not None and marker.epoch == self._epochs.current
            behind = not (has_newest_batch and has_current_epoch)
            stream.current = not behind and not stream.paused
            if has_newest_batch or stream.paused:
                stream.marker = marker
            failed_marker, retry_at = stream.backoff
            if stream.paused or not behind or (marker == failed_marker and clock.monotonic() < retry_at):
                continue
            if clock.monotonic() >= until or self._context.stopping.is_set():
                self._context.marker_check.trigger()
                continue
            self._streams[name] = self._streams.pop(name)  # move to the end, for round-robin order
            self.republish(name, stream, marker)
        self._losses.record_progress(readable)

    def _check_idle_streams(self) -> None:
        """Find lost events in the streams without retained batches. It is repeated while a node is unavailable."""
        transport = self._context.transport
        connection = self._context.connect()
        known = set(self._streams.declared)
        has_reports = False
        with suppress(NodeUnavailable):
            known.update(self._lost_events.reported_streams())
            has_reports = True
        idle = sorted(name for name in known if name not in self._streams and not is_queue(name))
        markers = check_marker_owners(transport, self._epochs.identity, transport.markers(idle))
        for name, marker in markers.items():
            if not isinstance(marker, Marker) or marker.epoch >= self._epochs.current:
                continue
            if not self._epochs.is_known(connection, name, marker):
                try:
                    self._lost_events.report(connection, name, marker)
                except NodeUnavailable as error:
                    markers[name] = error
        if has_reports and not any(isinstance(marker, NodeUnavailable) for marker in markers.values()):
            self._idle_checked_in = self._epochs.current

    def republish(self, name: str, stream: Stream, expected: Marker | None, after: int | None = None) -> None:
        """Publish a stream's batches from its marker, or from `after`, up to the newest.

        On an unexpected marker, continue from that marker: another relay may be catching up too, or Redis may have lost
        data again.
        """
        try:
            self._republish(name, stream, expected, after)
        except NodeUnavailable as error:  # the marker is unchanged, so the next check continues
            self._record_failure(name, error)

    def _republish(self, name: str, stream: Stream, expected: Marker | None, after: int | None) -> None:
        connection = self._context.connect()
        started = clock.monotonic()
        repaired = 0
        until = self._context.slice_deadline()
        stream.current = False  # prevents new batches from being published after a gap
        if after is None:
            after = self._resume_after(connection, name, expected)
        if after < stream.seq:
            self._context.observe(StreamBehind(name, after))
        while batches := self._context.store.batches.of_stream(connection, name, after, 32):
            listed_at = clock.monotonic()
            for batch, share in batches:
                began = clock.monotonic()
                rows = read_share(self._context.store, connection, batch, share)
                marker = self._epochs.marker(batch)
                part = self._epochs.part(share, expected, marker, wire(rows, marker.label))
                delay_seconds = max(0.0, share.age_seconds) + clock.monotonic() - listed_at
                delay_ms = max(1, int(delay_seconds * 1000))  # 0 would make the stream look complete to a new consumer
                reply = self._publish(replace(part, delay_ms=delay_ms))
                if isinstance(reply, TransportError):
                    self._record_failure(name, reply)
                    if isinstance(reply, TooLarge):
                        now = clock.monotonic()
                        backoff_seconds = min(_BACKOFF_FACTOR * (now - began), _MAX_BACKOFF_SECONDS)
                        stream.backoff = (expected, now + backoff_seconds)
                    return
                expected = reply
                if reply != marker:
                    self._losses.check({name: reply})
                    after = self._resume_after(connection, name, reply)
                    break
                after = batch.seq
                stream.marker = marker
                repaired += len(rows)
                self._record_published(connection, part, share, started)
                if clock.monotonic() >= until or stream.paused or self._context.stopping.is_set():
                    # Yield to the other streams and continue in the next iteration.
                    self._context.marker_check.trigger()
                    self._context.counts.repaired += repaired
                    return
        self._context.counts.repaired += repaired
        if self._mark_current(connection, name, stream, expected) and repaired:
            _log.info(
                "stream %s caught up to batch %d: published %d delayed or repeated events",
                name,
                after,
                repaired,
                extra={"action": "stream_repaired", "stream": name, "events": repaired},
            )

    def _publish(self, part: Part) -> Marker | TransportError | None:
        """Return the stream's resulting marker, or an error, which includes a marker of another outbox."""
        (reply,) = self._context.transport.publish([part])
        self._context.heartbeat.record_progress()
        if reply == part.marker:
            return reply
        return self._epochs.check_owners({part.stream: reply})[part.stream]

    def _record_failure(self, name: str, error: TransportError) -> None:
        """Record a stream's error, and raise it if Redis is unavailable."""
        self._streams[name].current = False
        self._failures.record(name, error)
        if isinstance(error, TransportUnavailable):
            raise error

    def _record_published(self, connection: Connection, part: Part, share: StreamPart, started: float) -> None:
        self._backpressure.count(part)
        if part.events != share.events:
            self._log_missing_rows(connection, part.stream, part.marker.seq, share.events - part.events)
        seconds = clock.monotonic() - started
        self._context.observe(Published(part.stream, part.marker.seq, part.events, repair=True, seconds=seconds))
        self._backpressure.check_published(connection, [part.stream])

    def _mark_current(self, connection: Connection, name: str, stream: Stream, marker: Marker | None) -> bool:
        """Finish a stream that has nothing left to publish. Return False if its marker could not be updated."""
        # Another relay may have sealed and published meanwhile. An unknown batch was lost, and its marker is replaced.
        if marker is not None and marker.seq > stream.seq and self._epochs.is_known(connection, name, marker):
            stream.seq = marker.seq
            stream.token = marker.token
        newest = Marker(self._epochs.current, stream.seq, stream.token)
        # The marker may be outdated or lost. A new group takes its position from it.
        if stream.seq and marker != newest:
            (reply,) = self._context.transport.publish([Part(name, marker, newest, [], outbox=self._epochs.identity)])
            if reply != newest:
                return False
            marker = newest
        stream.marker = marker
        stream.current = True
        self._failures.clear(name)
        return True

    def _resume_after(self, connection: Connection, name: str, marker: Marker | None) -> int:
        """Return the batch after which to republish a stream that has this marker.

        A stream without a marker has lost everything. A stream from an earlier epoch may contain events that PostgreSQL
        lost, or acknowledged events whose ledger rows were reverted with the outbox. In both cases, skip the batches
        that the outbox records as acknowledged by every group: that record was written after the effects, so it cannot
        have survived without them.

        A stream that has a marker never continues beyond it. A snapshot may contain a group that was dropped since, and
        a group may be created at any time. Neither is in that record, and both would read past the omitted batches
        unawares. A queue has only one group, so its finished batches are always skipped.

        Raises:
            StaleRelay: See `EpochTracker.verify`.
        """
        if marker is None:
            self._streams.load_groups(connection)
            return self._streams[name].needed
        self._epochs.verify({name: marker})
        stream = self._streams[name]
        if not self._epochs.is_known(connection, name, marker):
            self._lost_events.report(connection, name, marker)
            after = stream.needed
        elif marker.epoch == self._epochs.current or not stream.acked:
            after = marker.seq
        else:
            after = stream.needed
        if is_queue(name):
            return max(after, stream.needed)
        return min(after, marker.seq)

    def replace_missing(self, name: str, stream: Stream, missing: int) -> None:
        """Republish unacknowledged events after entries were deleted outside the relay."""
        _log.error(
            "%d entries were removed from stream %s outside the relay (XDEL, XTRIM, MAXLEN or eviction); "
            "republishing unacknowledged events",
            missing,
            name,
            extra={"action": "entries_missing", "stream": name, "missing": missing},
        )
        # Read the marker again: another relay or data loss may have changed it.
        marker = self._epochs.check_owners(self._context.transport.markers([name]))[name]
        if not isinstance(marker, Marker):
            return
        self._streams.load_groups(self._context.connect())  # include the groups just discovered
        if stream.needed < marker.seq:
            self._losses.record_removal(name)
            # The first batch resets the missing count.
            self.republish(name, stream, marker, after=stream.needed)
            self._context.marker_check.trigger()  # records the end of the recovery
        else:
            self._context.transport.publish([Part(name, marker, marker, [])])  # all acknowledged: only reset the count

    def _log_missing_rows(self, connection: Connection, name: str, seq: int, rows: int) -> None:
        [(_, age)] = self._context.store.batches.range_totals(connection, [(name, seq - 1, seq)]).values()
        has_expired = age is None or age > self._context.settings.retention_seconds
        if self._streams[name].acked or not has_expired:  # no known consumer waits for the others
            self._losses.record_missing_rows(name, seq)
        if has_expired:
            return  # another stream's backlog can retain a batch whose rows have expired
        _log.error(
            "batch %d of stream %s is missing %d sealed events; check for other clients that delete outbox rows",
            seq,
            name,
            rows,
            extra={"action": "rows_missing", "stream": name, "batch": seq, "rows": rows},
        )
