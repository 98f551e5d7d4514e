"""The periodic pass over all streams: trim, replace deleted entries, and pause or resume."""

from __future__ import annotations

from outbox import clock
from outbox.errors import TransportError, TransportUnavailable
from outbox.relay.backpressure import Backpressure
from outbox.relay.context import Counts, RelayContext
from outbox.relay.delayed_jobs import DelayedJobs
from outbox.relay.epochs import EpochTracker
from outbox.relay.failures import StreamFailures
from outbox.relay.recovery.catch_up import CatchUp
from outbox.relay.streams import Streams
from outbox.relay.trimming import Trimmer
from outbox.store import Connection
from outbox.transport import topic_of
from outbox.transport.redis.replies import is_refusal


class StreamInspector:
    """Inspects every stream once per ``trim_seconds``."""

    def __init__(
        self,
        context: RelayContext,
        streams: Streams,
        epochs: EpochTracker,
        backpressure: Backpressure,
        failures: StreamFailures,
        catch_up: CatchUp,
        delayed: DelayedJobs,
    ) -> None:
        self._context = context
        self._streams = streams
        self._epochs = epochs
        self._backpressure = backpressure
        self._failures = failures
        self._catch_up = catch_up
        self._delayed = delayed
        self._trimmer = Trimmer(context, streams)
        self._pending: list[str] = []  # streams left to inspect in this pass
        self.timer = context.pace.timer()

    def run(self, counts: Counts) -> None:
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
            self._inspect(connection, self._pending.pop(), counts)
            if clock.monotonic() >= until or self._context.stopping.is_set():
                break
        if not self._pending:
            if self._delayed.has_backlog:
                self.timer.reset(0)
            else:
                self.timer.reset(self._context.settings.trim_seconds, self._context.resting_trim_seconds)
            self._streams.load_groups(connection)

    def _inspect(self, connection: Connection, name: str, counts: Counts) -> None:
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
            self._catch_up.replace_missing(name, stream, missing, counts)
        was_paused = stream.paused
        self._backpressure.check_length(connection, name)
        if was_paused and not stream.paused:
            self._context.marker_check.trigger()
