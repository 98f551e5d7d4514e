"""The periodic passes over all streams: check the markers, trim, replace deleted entries, and pause or resume."""

from __future__ import annotations

from outbox import clock
from outbox.errors import TransportError, TransportUnavailable
from outbox.relay.backpressure import Backpressure
from outbox.relay.context import RelayContext
from outbox.relay.delayed_jobs import DelayedJobs
from outbox.relay.epochs import EpochTracker
from outbox.relay.failures import StreamFailures
from outbox.relay.recovery.backfill import BackfillServer
from outbox.relay.recovery.catch_up import CatchUp
from outbox.relay.recovery.predecessors import PREDECESSORS, classify_owners, database_recreated
from outbox.relay.streams import Streams
from outbox.relay.trimming import Trimmer
from outbox.store import Connection
from outbox.transport import topic_of
from outbox.transport.redis.replies import is_refusal
from outbox.transport.shared_reads import read_for_relay


class StreamInspector:
    """Checks every stream's marker once per ``check_seconds``, and inspects the stream once per ``trim_seconds``."""

    def __init__(
        self,
        context: RelayContext,
        streams: Streams,
        epochs: EpochTracker,
        backpressure: Backpressure,
        failures: StreamFailures,
        delayed: DelayedJobs,
        backfills: BackfillServer,
    ) -> None:
        self._context = context
        self._streams = streams
        self._epochs = epochs
        self._backpressure = backpressure
        self._failures = failures
        self._delayed = delayed
        self._backfills = backfills
        self._catch_up = CatchUp(context, streams, epochs, backpressure, failures)
        self._trimmer = Trimmer(context, streams)
        self._pending: list[str] = []  # streams left to inspect in this pass
        self.timer = context.pace.timer()

    @property
    def due_at(self) -> float:
        return min(self._context.marker_check.due_at, self.timer.due_at)

    def run_due(self) -> None:
        self._backpressure.write_pauses(self._context.connect())  # a failed iteration may have left some
        if self._context.marker_check.is_due():
            self._check_markers()
        if self.timer.is_due():
            self._inspect_streams()

    def limit_rest(self) -> None:
        """Keep the regular intervals during a rest, if data loss would now delay events."""
        if self._context.pace.is_resting and self._streams.are_needed():
            self._context.marker_check.trigger(self._context.settings.check_seconds)
            self.timer.trigger(self._context.settings.trim_seconds)

    def _check_markers(self) -> None:
        """Check the memory and the markers, and catch up. The poll for backfill requests shares the round trip."""
        self._context.marker_check.reset(self._context.settings.check_seconds, self._context.resting_check_seconds)
        self._backpressure.load_pauses(self._context.connect())
        readings = read_for_relay(self._context.transport, list(self._streams), self._backfills.streams_to_poll)
        self._backfills.without_requests = readings.without_requests
        self._backpressure.check_memory(readings.memory)
        self._catch_up.check_markers(readings.markers)
        self._backpressure.log_resumed()
        if foreign := self._failures.foreign:
            self._refuse_recreated_database(foreign)
        if any(stream.paused == "length" for stream in self._streams.values()):
            self.timer.trigger()  # check immediately whether the stream can resume

    def _refuse_recreated_database(self, foreign: list[str]) -> None:
        """Stop at a predecessor's stream. Unlike a conflict with a running outbox, it affects every earlier topic."""
        owners = classify_owners(self._context.store, self._context.connect(), self._context.transport, foreign)
        for stream, owner in owners.items():
            if owner in PREDECESSORS:
                raise database_recreated(stream)

    def _inspect_streams(self) -> None:
        """Record group progress for every stream and republish externally deleted entries.

        Runs for one time slice, and leaves any remaining streams to later iterations.
        """
        connection = self._context.connect()
        until = self._context.slice_deadline()
        self._streams.load_groups(connection)  # on every call, because a new stream has no groups loaded
        if not self._pending:
            queues = self._delayed.start_pass(connection)
            self._pending = self._trimmer.write_retention_metadata(connection, self._epochs.identity, queues)
            refused = [name for name in self._failures.foreign if topic_of(name) in self._streams.recorded_topics]
            self._failures.retain({*self._pending, *self._streams, *refused})
        while self._pending:
            self._inspect(connection, self._pending.pop())
            if clock.monotonic() >= until or self._context.stopping.is_set():
                break
        if not self._pending:
            if self._delayed.has_backlog:
                self.timer.reset(0)
            else:
                self.timer.reset(self._context.settings.trim_seconds, self._context.resting_trim_seconds)
            self._streams.load_groups(connection)

    def _inspect(self, connection: Connection, name: str) -> None:
        stream = self._streams.get(name)
        self._failures.uninspectable.discard(name)
        try:
            through = self._delayed.run(connection, name)
            if stream is None:
                self._trimmer.trim_idle(name)
                self._failures.clear(name)
                return
            missing = self._trimmer.inspect(connection, name, self._epochs.current, through)
        except TransportUnavailable:
            raise
        except TransportError as error:
            self._failures.record(name, error)
            if is_refusal(error):
                self._failures.uninspectable.add(name)
            return
        if stream.current or stream.paused:
            self._failures.clear(name)
        if missing and stream.marker is not None and not stream.paused:
            self._catch_up.replace_missing(name, stream, missing)
        was_paused = stream.paused
        self._backpressure.check_length(connection, name)
        if was_paused and not stream.paused:
            self._context.marker_check.trigger()
