"""Serve consumers' requests for batches that their groups will not deliver.

The relay keeps no state between requests. Each one yields a page that fits in a time slice, and the consumer requests
the next page when it has processed this one. That bounds the replay stream and leaves time for new events.
"""

from __future__ import annotations

from outbox import clock
from outbox.envelope import RUN_AT, wire
from outbox.errors import StreamUnusable, TransportError
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.delayed_jobs import DelayedJobs
from outbox.relay.epochs import EpochTracker
from outbox.relay.recovery.backfill_range import BackfillRange
from outbox.relay.recovery.replay_writer import ReplayWriter
from outbox.relay.snapshots.server import SnapshotServer
from outbox.relay.streams import Streams, is_other_outbox
from outbox.scheduler import Timer
from outbox.store import Group, Row
from outbox.store.statements import DATA, EVENT_ID, HEADERS, TYPE
from outbox.telemetry.repeats import Throttle
from outbox.transport import is_queue, replay_stream, topic_of
from outbox.transport.redis.backfill import BackfillChannel, BackfillReply, BackfillRequest
from outbox.transport.redis.snapshots import SNAPSHOT_SUFFIX, SnapshotRequest

_log = Logger("outbox.relay")

#: A page ends with the batch that reaches this many events, or this multiple of a batch's payload limit.
_PAGE_EVENTS = 5000
_PAGE_BATCHES = 4
#: Events per publish call.
_PART_EVENTS = 500
#: Payload bytes of the entries in a reply, which stays under the lowest proto-max-bulk-len (1 MiB).
_REPLY_BYTES = 1 << 17
#: For _ACTIVE_SECONDS after a reply, poll at this interval for the next request.
_POLL_SECONDS = 0.05
_ACTIVE_SECONDS = 3.0
_REMIND_SECONDS = 60.0


class BackfillServer:
    """Polls for requests, replies to those for backfills, and passes those for snapshots on."""

    def __init__(
        self,
        context: RelayContext,
        streams: Streams,
        epochs: EpochTracker,
        delayed: DelayedJobs,
        snapshots: SnapshotServer,
    ) -> None:
        self._snapshots = snapshots
        self._context = context
        self._streams = streams
        self._epochs = epochs
        self._delayed = delayed
        self._channel = context.transport.backfills
        self._full_poll = context.pace.timer()
        self._resting_poll_seconds = 5 * context.settings.check_seconds
        self._active_poll = Timer()
        self._failure_log = Throttle(_REMIND_SECONDS)
        self._served_at: dict[tuple[str, str], float] = {}  # recent requests, by field and stream
        self.without_requests = frozenset[str]()  # according to this iteration's marker check

    @property
    def due_at(self) -> float:
        """The time of the next poll for requests."""
        if self._served_at:
            return min(self._full_poll.due_at, self._active_poll.due_at)
        return self._full_poll.due_at

    @property
    def streams_to_poll(self) -> list[str]:
        """All streams that can have requests, if their poll is due."""
        if not self._full_poll.is_due():
            return []
        return sorted({*self._streams, *self._streams.declared, *self._streams.recorded_topics})

    def run_due(self) -> None:
        """Serve requests for one time slice, the least recently served first. Skips streams just found without any."""
        if self._context.counts.sealed or self._context.counts.repaired:  # a request may have arrived meanwhile
            self.without_requests = frozenset()
        streams = [stream for stream in self._streams_due() if stream not in self.without_requests]
        self.without_requests = frozenset()
        if not streams:
            return
        requests = self._channel.requests(streams)
        until = self._context.slice_deadline()
        for field, stream in sorted(requests, key=lambda key: self._served_at.get(key, 0.0)):
            if clock.monotonic() >= until or self._context.stopping.is_set():
                self._full_poll.trigger()
                break
            try:
                self._serve(self._channel, field, stream, requests[field, stream])
            except TransportError as error:  # the consumer repeats its request
                self._log_failure(field.removesuffix(SNAPSHOT_SUFFIX), stream, error)
            self._context.heartbeat.record_progress()
        self._active_poll.reset(_POLL_SECONDS)

    def _streams_due(self) -> list[str]:
        since = clock.monotonic() - _ACTIVE_SECONDS
        if self._full_poll.is_due():
            streams = self.streams_to_poll
            self._full_poll.reset(self._context.settings.check_seconds, self._resting_poll_seconds)
            self._served_at = {key: at for key, at in self._served_at.items() if at > since}
            return streams
        if self._active_poll.is_due():
            return sorted({stream for (_, stream), at in self._served_at.items() if at > since})
        return []

    def _serve(
        self, channel: BackfillChannel, field: str, stream: str, request: BackfillRequest | SnapshotRequest
    ) -> None:
        if isinstance(request, SnapshotRequest):
            if self._snapshots.claims.acquire(stream) and self._take(channel, field, stream):
                self._snapshots.serve(field.removesuffix(SNAPSHOT_SUFFIX), stream, request)
        elif self._is_own(stream) and self._take(channel, field, stream):
            self._backfill(channel, field, stream, request)

    def _is_own(self, stream: str) -> bool:
        if stream not in self._streams and stream not in self._streams.declared:
            return False
        return not is_other_outbox(self._context.transport.owners([stream])[stream], self._epochs.identity)

    def _take(self, channel: BackfillChannel, field: str, stream: str) -> bool:
        if not channel.take(field, stream):
            return False
        self._context.pace.wake()
        self._served_at[field, stream] = clock.monotonic()
        return True

    def _backfill(self, channel: BackfillChannel, consumer: str, stream: str, request: BackfillRequest) -> None:
        if channel.reply_to(consumer, stream, request.id):
            return
        if request.clone_of:
            self._declare_clone(stream, request.clone_of, consumer)
            channel.reply(consumer, stream, BackfillReply(request.id))
            return
        span = BackfillRange.resolve(self._context, self._streams, self._epochs, consumer, stream, request)
        if span is None:
            return
        if request.mode == "count":
            reply: BackfillReply | None = span.count()
        elif request.mode == "list":
            reply = self._list(channel, span)
        elif is_queue(stream):
            reply = None
        else:
            reply = self._publish(span)
        if reply is not None:
            channel.reply(consumer, stream, reply)

    def _declare_clone(self, stream: str, old: str, new: str) -> None:
        """Retain events for a cloned group from where the old one is, even if Redis has lost both."""
        connection = self._context.connect()
        self._streams.load_groups(connection)
        declared = self._streams.declared.get(stream, {})
        if new not in declared:
            self._context.store.groups.save(connection, [Group(stream, new, declared.get(old, 0))])
            self._streams.load_groups(connection)

    def _list(self, channel: BackfillChannel, span: BackfillRange) -> BackfillReply | None:
        """List a page of the events that the group has acknowledged."""
        listed = []
        entries: list[dict[bytes, bytes]] = []
        size = 0
        wanted = set(map(str, span.request.wanted))
        for rows in span.page(span.listable, _PAGE_EVENTS, None):
            queued: set[str] | None = set()
            if is_queue(span.stream):
                queued = self._unfinished_jobs(channel, span, rows)
            if queued is None:
                return None
            for row in rows:
                event_id = row[EVENT_ID]
                if event_id in queued:
                    continue
                listed.append((event_id, row[TYPE]))
                if event_id in wanted and (not entries or size + len(row[DATA]) <= _REPLY_BYTES):
                    entries += wire([row])[0].entries()
                    size += len(row[DATA])
        if is_queue(span.stream) and not span.is_unchanged():  # lost jobs would appear finished
            return None
        return span.reply(listed=listed, entries=entries)

    def _unfinished_jobs(self, channel: BackfillChannel, span: BackfillRange, rows: list[Row]) -> set[str] | None:
        """Return the IDs of unfinished jobs, or None if that is unknown until the queue has caught up.

        A long-delayed job counts as acknowledged. After Redis has lost it, it passes from its copy through the outbox
        to the queue, so those are checked in that order.
        """
        scheduled = [row[EVENT_ID] for row in rows if f'"{RUN_AT}"' in (row[HEADERS] or "")]
        unfinished: set[str] = set()
        if scheduled:
            unfinished = self._delayed.pending(self._context.connect(), span.stream, scheduled)
        unfinished |= channel.outstanding(span.stream, [row[EVENT_ID] for row in rows])
        if span.is_published or unfinished.issuperset(scheduled):
            return unfinished
        return None

    def _publish(self, span: BackfillRange) -> BackfillReply | None:
        """Publish a page to the consumer's replay stream, unless a backpressure limit is reached."""
        transport = self._context.transport
        settings = self._context.settings
        target = replay_stream(topic_of(span.stream), span.consumer)
        state = transport.inspect(target, groups=[span.consumer], keep_seconds=0)
        capacity = min(_PAGE_EVENTS, settings.max_stream_length - state.length)
        if capacity <= 0 or transport.memory_usage.share_of(target) > settings.max_memory_share:
            return None
        writer = ReplayWriter(transport, settings)
        expected = state.marker
        marker = None if state.missing else expected  # a new count also resets the count of deleted entries
        published = False
        for rows in span.page(span.through, capacity, _PAGE_BATCHES * self._context.batch_bytes):
            for start in range(0, len(rows), _PART_EVENTS):
                marker = writer.next_marker(marker)
                if not writer.append(target, expected, marker, rows[start : start + _PART_EVENTS]):
                    raise StreamUnusable(f"stream {target} lost data or has another writer", "BUSY")
                expected = marker
                published = True
        return span.reply(marker=str(marker) if published else None)

    def _log_failure(self, consumer: str, stream: str, error: TransportError) -> None:
        if error.code != "BUSY" and self._failure_log.allows():
            _log.warning(
                "cannot answer a request for stream %s of consumer %s: %s",
                stream,
                consumer,
                error,
                extra={"action": "backfill_failed", "stream": stream, "consumer": consumer},
            )
