"""Determine and read the batches of a backfill request."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterator
from typing import Any, Literal

from outbox import clock
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.epochs import EpochTracker
from outbox.relay.sealer import read_share
from outbox.relay.streams import Stream, Streams
from outbox.store import Batch, Row
from outbox.store.statements import DATA, EVENT_ID, TYPE
from outbox.transport import Marker, StreamState, batch_number, is_queue
from outbox.transport.redis.backfill import BackfillReply, BackfillRequest

_log = Logger("outbox.relay")

_POSITION = re.compile(r"[0-9]{1,18}/([0-9]{1,18}:[0-9A-Za-z-]+)")
#: Batches from which `count` takes its sample.
_SAMPLED_BATCHES = 8
#: How far the clock of Redis may have been ahead of PostgreSQL's when it gave a start time.
_CLOCK_SKEW_SECONDS = 60.0


class BackfillRange:
    """The batches (`after`, `through`] of a stream, for one consumer.

    Attributes:
        listable: The last batch of the range that the group has finished. It may still deliver events of later ones.
        is_published: Every batch that the relay knows is in Redis or acknowledged.
    """

    def __init__(
        self, context: RelayContext, consumer: str, stream: str, request: BackfillRequest, state: StreamState
    ) -> None:
        self._context = context
        self._batches = context.store.batches
        self._connection = context.connect()
        self.consumer = consumer
        self.stream = stream
        self.request = request
        self._state = state
        self.after = 0
        self.through = 0
        self.listable = 0
        self._events = 0
        self.is_published = False
        self._honors_start = False
        self._position: str | None = None
        self._acknowledged: str | None = None
        self._expired: Literal["certain", "possible"] | None = None

    @classmethod
    def resolve(
        cls,
        context: RelayContext,
        streams: Streams,
        epochs: EpochTracker,
        consumer: str,
        name: str,
        request: BackfillRequest,
    ) -> BackfillRange | None:
        """Return the requested range, or None if the stream must be repaired first or has another active relay."""
        state = context.transport.inspect(name)
        connection = context.connect()
        marker = state.marker
        if (
            marker
            and name in streams
            and not (marker.epoch == epochs.current and epochs.is_known(connection, name, marker))
        ):
            return None
        if (marker and marker.epoch > epochs.current) or (state.missing and is_queue(name)):
            return None
        streams.load_groups(connection)
        stream = streams.get(name) or Stream(acked=streams.declared.get(name, {}))
        span = cls(context, consumer, name, request, state)
        span._set_bounds(stream)
        return span

    def _set_bounds(self, stream: Stream) -> None:
        request = self.request
        # The relay never republishes these batches, even if Redis loses data.
        finished = stream.acked.get(self.consumer, stream.needed)
        newest = max(stream.seq, finished)
        published = self._state.marker.seq if self._state.marker else 0
        self.is_published = stream.seq <= max(finished, published)
        acked, started = self._group_progress() or (0, newest)
        self.through = max(finished, min(started, newest))
        self._position = self._starting_position()
        self.after = _number(self._position) if self._position else 0
        if request.mode == "count":
            if request.through is None:
                others = [seq for name, seq in stream.acked.items() if name != self.consumer]
                # Batches that await republication will still reach the group.
                self.through = min(min(others, default=0), max(finished, published))
            else:
                self.through = request.through
        elif request.through is not None and self._position and self._position == request.after:
            self.through = min(request.through, newest)
        self._skip_before_start()
        self.listable = min(self.through, max(finished, acked))
        if is_queue(self.stream) or (self._state.marker is None and request.mode == "list"):
            self.through = self.listable  # later batches are still to be published
        self._events = self._batches.events_between(self._connection, self.stream, self.after, self.through)
        oldest = self._batches.oldest_seq(self._connection) or 0
        if self.after < self.listable:
            basis = self._batches.up_to(self._connection, max(self.listable, oldest))
            if basis:
                self._acknowledged = _position(self.listable, basis)
        # Retention deletes only batches that the group has finished, or that it was absent for.
        if is_queue(self.stream):
            passed = finished
        else:
            passed = max(finished, acked)
        if self.after < passed and self.after + 1 < oldest:
            self._record_expiry(finished if finished < oldest else 0)
        if self._was_dropped_beyond_retention():
            self._expired = "certain"

    def _was_dropped_beyond_retention(self) -> bool:
        """Whether events may have expired while nothing retained them. Redis need not show any trace of those."""
        retention = self._context.settings.retention_seconds
        if is_queue(self.stream) or self.request.absent_seconds <= retention:
            return False
        return not self._context.store.groups.is_older_than(self._connection, self.stream, self.consumer, retention)

    def _skip_before_start(self) -> None:
        """Advance past the batches that a consumer with ``start="latest"`` does not want."""
        if self.request.start_ms is None:
            return
        start = self._start_by_database_clock(self.request.start_ms)
        if start is None:
            _log.warning(
                'cannot apply start="latest" of consumer %s to a backfill of stream %s, because that start is in the '
                "future by the clocks of both Redis and PostgreSQL",
                self.consumer,
                self.stream,
            )
            return
        self._honors_start = True
        last = self._batches.last_sealed_before(self._connection, self.after, start)
        if last <= self.after:
            return
        if basis := self._batches.up_to(self._connection, last):
            self._advance(last, basis)

    def _start_by_database_clock(self, start_ms: int) -> float | None:
        """Convert a start time by the clock of Redis to Unix seconds. Return None if no clock has reached it."""
        # In this order, a delay between the two clocks makes the range longer, never shorter.
        now = self._context.store.events.now(self._connection).timestamp()
        elapsed_seconds = (self._context.transport.publication_times.now([self.stream]) - start_ms) / 1000
        if elapsed_seconds >= 0:
            return now - elapsed_seconds
        # The clock of Redis was set back, so it cannot measure that duration.
        start = start_ms / 1000 - _CLOCK_SKEW_SECONDS
        return start if start <= now else None

    def _starting_position(self) -> str | None:
        """Return the requested position, or an earlier one if its numbers belong to another history of the outbox."""
        after = self.request.after
        start = self.request.start
        if not after or self._is_known_position(after):
            return after or None
        known = []
        if start and self._is_known_position(start):
            known.append(start)
        # A consumer that reached a lost batch has finished the batches that both histories share.
        shared = _POSITION.fullmatch(after) and self._batches.end_of_first_epoch(self._connection, _number(after))
        if shared:
            known.append(_position(shared.seq, shared))
        return max(known, key=_number, default=None)

    def _record_expiry(self, finished: int) -> None:
        """Record that the range has expired events. `finished` is a batch among them that the group finished, or 0.

        The position alone is no evidence of a loss, because it lags behind the acknowledgements by a few seconds.
        A queue's progress is none either: it passes cancelled and long-delayed jobs without a worker.
        """
        seen = self.request.newest_batch
        if self._position and seen is not None and seen < finished and not is_queue(self.stream):
            self._expired = "certain"
        else:
            self._expired = self._expired or "possible"

    def _group_progress(self) -> tuple[int, int] | None:
        """Return the last batch that the group has finished and the last that it may have started, if Redis knows."""
        marker = self._state.marker
        group = next((group for group in self._state.groups if group.name == self.consumer), None)
        if is_queue(self.stream):
            published = marker.seq if marker else 0
            return published, published
        if marker is None:
            return None
        if group is None or group.acked is None or group.delivered is None or self._state.missing:
            return None
        if not self._is_known(group.basis):
            return None
        started = group.delivered
        if group.undelivered:
            started += 1
        return group.acked, started

    def _is_known_position(self, position: str) -> bool:
        match = _POSITION.fullmatch(position)
        return match is not None and self._is_known(match[1])

    def _is_known(self, label: str) -> bool:
        return batch_number(label) is not None and bool(self._batches.known_labels(self._connection, [label]))

    def is_unchanged(self) -> bool:
        """Return whether the stream has lost no data since the range was determined."""
        state = self._context.transport.inspect(self.stream)
        return state.marker == self._state.marker and not state.missing

    def page(self, last: int, events: int, size_bytes: int | None) -> Iterator[list[Row]]:
        """Yield the rows of each batch up to `last` and advance `after`. Stop at a limit, but not before the first."""
        # The slice starts here: on slow servers, resolving the range could use it up and leave one batch per page.
        full = False
        until = self._context.slice_deadline()
        while batches := self._batches.of_stream(self._connection, self.stream, self.after, 64):
            for batch, share in batches:
                if full or batch.seq > last:
                    # The position skips other streams' batches, whose expiry would otherwise look like a loss.
                    self._advance(batch.seq - 1, batch)
                    return
                rows = read_share(self._context.store, self._connection, batch, share)
                if len(rows) < share.events:  # rows can expire before their batch
                    self._record_expiry(batch.seq)
                yield rows
                self._advance(batch.seq, batch)
                events -= len(rows)
                if size_bytes is not None:
                    size_bytes -= sum(len(row[DATA]) for row in rows)
                full = events <= 0 or (size_bytes is not None and size_bytes <= 0) or clock.monotonic() >= until
        self.after = max(self.after, self.through)

    def _advance(self, after: int, basis: Batch) -> None:
        self.after = after
        self._position = _position(after, basis)

    def count(self) -> BackfillReply:
        """Count the range, and sample the first and last event of batches that are evenly spread over it."""
        oldest = self._batches.oldest_seq(self._connection) or 1
        last = self._batches.last_of_stream(self._connection, self.stream, self.through)
        remainder = self.request.remainder if last == self.through else 0
        # If retention is deleting batches, the oldest would expire before an operator could replay it.
        steps = range(oldest > 1, _SAMPLED_BATCHES + 1)
        starts: set[int] = set()
        if last:
            starts = {oldest + (last - oldest) * step // _SAMPLED_BATCHES for step in steps}
        if remainder:
            starts.add(self._batches.last_of_stream(self._connection, self.stream, last - 1) or last)
        sample: dict[uuid.UUID, str] = {}
        for start in sorted(starts):
            for batch, share in self._batches.of_stream(self._connection, self.stream, start - 1, 1):
                rows = read_share(self._context.store, self._connection, batch, share)
                if batch.seq == last:
                    rows = rows[: max(0, len(rows) - remainder)]
                sample |= {uuid.UUID(row[EVENT_ID]): row[TYPE] for row in rows[:1] + rows[-1:]}
        events = max(0, self._events - remainder)
        return BackfillReply(
            self.request.id,
            through=self.through,
            events=events,
            marker=str(self._state.marker) if self._state.marker else None,
            listed=list(sample.items()),
            honors_start=self._honors_start,
        )

    def reply(self, **contents: Any) -> BackfillReply:
        """Return the reply for the page that was read."""
        retention = self._context.store.retention
        since = None
        if self._expired:
            expired = retention.expired_position(self._connection, [self.stream])
            since = retention.oldest_event_time(self._connection, expired)
        return BackfillReply(
            self.request.id,
            after=self._position,
            through=self.through,
            events=self._events,
            done=self.after >= self.through,
            expired=self._expired,
            retained_since=since,
            acknowledged=self._acknowledged,
            **contents,
        )


def _position(after: int, basis: Batch) -> str:
    """Return the position after a batch. `basis` is that batch or a later one, and identifies the outbox's history."""
    return f"{after}/{Marker(0, basis.seq, basis.token).label}"


def _number(position: str) -> int:
    return int(position.partition("/")[0])
