"""Read new events and seal them into immutable batches.

A batch is committed in PostgreSQL before it is published, so it can always be published again with the same content.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from outbox import clock
from outbox.envelope import Run, wire
from outbox.relay.context import EVENT_OVERHEAD_BYTES, RelayContext
from outbox.relay.epochs import EpochTracker
from outbox.relay.sleep import Sleeper
from outbox.store import KEY, POSITION, TOPIC, Batch, Connection, Row, Store, StreamPart
from outbox.store.windows import INITIAL_WINDOW, NextBatch, Page
from outbox.telemetry import Sealed
from outbox.transport import stream_of, topic_of

#: Maximum events per batch across all streams.
_MAX_BATCH_ROWS = 10_000


@dataclass(slots=True)
class EncodedBatch:
    """A sealed batch with its encoded events for each stream."""

    batch: Batch
    parts: list[tuple[StreamPart, Sequence[Run]]]


class Sealer:
    """Owns the read cursor (`window`) and the number of the newest batch (`seq`).

    Attributes:
        seal_seconds: The time that it took to read and seal the last batch. The read counts because, with
            ``commit_delay``, the seal can join a flush that began to wait during the read.
    """

    def __init__(self, context: RelayContext, epochs: EpochTracker, sleeper: Sleeper) -> None:
        self._context = context
        self._epochs = epochs
        self._sleeper = sleeper
        self.seq = 0
        self.window = INITIAL_WINDOW
        self.seal_seconds = 0.0
        self._batch_rows = context.settings.batch_rows  # row limit of the next batch

    def load(self, connection: Connection) -> None:
        """Continue after the newest sealed batch."""
        newest = self._context.store.batches.newest(connection)
        if newest is None:
            self.seq = 0
            self.window = INITIAL_WINDOW
        else:
            self.seq = newest.seq
            self.window = newest.rest

    def seal(self, limit: int) -> list[EncodedBatch]:
        """Seal up to `limit` batches of new events."""
        sealed: list[EncodedBatch] = []
        while len(sealed) < limit:
            encoded = self._seal_next()
            if encoded is None:
                break
            sealed.append(encoded)
        return sealed

    def _read_page(self, connection: Connection) -> Page:
        """Return the next rows of the open window, or else the first rows of a new one.

        A backlog releases the wake-up lock: producers need not notify a relay that is working, and the snapshot of an
        open window may be older than the lock.
        """
        windows = self._context.store.windows
        max_rows = min(self._batch_rows, self._context.batch_budget_bytes // EVENT_OVERHEAD_BYTES)
        max_bytes = self._context.batch_bytes
        if self.window.open:
            self._sleeper.release()
            page = windows.page(connection, self.window, max_rows, max_bytes)
            if page.rows:
                return page
            # The previous batch ended exactly at the end of the window.
            self.window = replace(self.window, prev=self.window.snap, open=False)
        started = clock.monotonic()
        count_queue = self._sleeper.wants_queue_length
        poll = windows.poll(connection, self.window, max_rows, max_bytes, count_queue, self._batch_for_poll())
        self.window = poll.window
        if poll.queued_commits is not None:
            self._sleeper.record_queue_length(poll.queued_commits, clock.monotonic() - started)
        if poll.has_synchronous_standby or not poll.done:
            self._sleeper.release()
        return Page(poll.rows, poll.done, poll.token)

    def _batch_for_poll(self) -> NextBatch | None:
        """Return the batch that the next poll may seal, which saves a round trip.

        Only a poll after a notification seals. The others usually find nothing, so they stay read-only. With lanes, no
        poll seals, because only the relay can compute an event's lane.
        """
        if not self._sleeper.expects_events or self._context.settings.lanes:
            return None
        return NextBatch(self.seq + 1, self._epochs.current)

    def _seal_next(self) -> EncodedBatch | None:
        """Read the next page of the outbox and seal it; None if nothing is new."""
        connection = self._context.connect()
        settings = self._context.settings
        started = clock.monotonic()
        rows, done, token = self._read_page(connection)
        if not rows:
            return None
        window = self.window
        streams = group_by_stream(rows, settings.lanes)
        parts = [
            StreamPart(name, lanes=settings.lanes.get(topic_of(name), 1), events=len(stream_rows))
            for name, stream_rows in streams.items()
        ]
        # Each stream needs its own call, which costs far more than an event, so allow larger batches for many streams.
        largest_part = max(part.events for part in parts)
        scaled_rows = settings.batch_rows * len(rows) // largest_part
        self._batch_rows = max(settings.batch_rows, min(scaled_rows, _MAX_BATCH_ROWS))
        batch = Batch(
            seq=self.seq + 1,
            token=token,
            epoch=self._epochs.current,
            prev=window.prev,
            snap=window.snap,
            after=window.after,
            last=rows[-1][POSITION],
            done=done,
            events=len(rows),
        )
        if not token:
            batch = self._context.store.batches.seal(connection, batch, parts)
        self.seal_seconds = clock.monotonic() - started
        self.seq = batch.seq
        self.window = batch.rest
        self._context.observe(Sealed(batch.seq, batch.events, len(parts)))
        # Encode here, concurrently with publishing the previous batch.
        prepare = self._context.transport.prepare
        label = self._epochs.marker(batch).label
        encoded_parts = [(part, prepare(wire(streams[part.stream], label))) for part in parts]
        return EncodedBatch(batch, encoded_parts)


def read_share(store: Store, connection: Connection, batch: Batch, share: StreamPart) -> list[Row]:
    """Return one stream's rows of a sealed batch, in order."""
    topic = topic_of(share.stream)
    rows = store.windows.read_batch(connection, batch, topic)
    return group_by_stream(rows, {topic: share.lanes}).get(share.stream, [])


def group_by_stream(rows: list[Row], lanes: Mapping[str, int]) -> dict[str, list[Row]]:
    """Group rows by stream, preserving order."""
    topics = {row[TOPIC] for row in rows}
    if len(topics) == 1 and lanes.get(rows[0][TOPIC], 1) == 1:
        return {rows[0][TOPIC]: rows}
    streams: dict[str, list[Row]] = {}
    for row in rows:
        topic = row[TOPIC]
        stream = stream_of(topic, row[KEY], lanes.get(topic, 1))
        streams.setdefault(stream, []).append(row)
    return streams
