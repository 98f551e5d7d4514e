"""Keep the descriptions of recorded tables in the registry, where workers read them at no further cost."""

from __future__ import annotations

from typing import Final

import psycopg

from outbox.errors import NodeUnavailable, TransportError, TransportUnavailable
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.epochs import EpochTracker
from outbox.relay.snapshots.maintainer import Maintainer
from outbox.relay.snapshots.server import SnapshotServer
from outbox.relay.streams import Streams
from outbox.scheduler import Timer
from outbox.store.snapshots import Snapshots
from outbox.telemetry.repeats import Throttle
from outbox.text.formatting import one_line
from outbox.transport.redis.outboxes import Recording

_log = Logger("outbox.relay")

#: Interval between reads of the catalog.
_READ_SECONDS: Final = 5.0
_RESTING_READ_SECONDS: Final = 15.0
#: Interval for storing unchanged descriptions again, in case one node of a cluster has lost them.
_REPEAT_SECONDS: Final = 60.0
_REMIND_SECONDS: Final = 3600.0


class Describer:
    """Owns `Streams.recorded_topics` and this outbox's descriptions."""

    def __init__(self, context: RelayContext, streams: Streams, epochs: EpochTracker, server: SnapshotServer) -> None:
        self._context = context
        self._streams = streams
        self._epochs = epochs
        self._server = server
        self._snapshots = Snapshots(context.store.schema)
        self._maintainer = Maintainer(context)
        self._timer = context.pace.timer()
        self._repetition = Timer()
        self._retry = Timer()  # delays a read after the server has refused one
        self._has_tables = False
        self._described: dict[str, Recording] = {}
        self._refused: set[str] = set()  # tried at each read, so that `outbox new-epoch` takes effect soon
        self._failure_log = Throttle(_REMIND_SECONDS)

    @property
    def due_at(self) -> float:
        """The time of the next read of the catalog."""
        return self._timer.due_at

    def repeat(self) -> None:
        """Store every description again. Call it when Redis may have lost them."""
        self._timer.trigger()
        self._repetition.trigger()
        self._retry.trigger()

    def close(self) -> None:
        self._maintainer.close()

    def run_due(self) -> None:
        """Store the descriptions that have changed, and maintain the tables. A failure does not hold up publishing."""
        if not self._timer.is_due():
            return
        self._timer.reset(_READ_SECONDS, _RESTING_READ_SECONDS)
        if self._retry.is_due():
            self._read()
        if self._has_tables:  # a role that may not take snapshots can still renew the trigger functions
            self._maintain()

    def _read(self) -> None:
        try:
            connection = self._context.connect()
            recordings, has_snapshots = self._snapshots.describe(
                connection, self._epochs.current, self._epochs.identity
            )
            self._has_tables = bool(recordings)
            self._describe(recordings, has_snapshots)
        except psycopg.ProgrammingError as error:
            self._retry.reset(_REPEAT_SECONDS)
            self._has_tables = self._snapshots.has_recordings(self._context.connect())
            if self._has_tables:
                self._log_failure(error)

    def _maintain(self) -> None:
        try:
            self._maintainer.poll()
        except psycopg.ProgrammingError as error:
            self._timer.reset(_REPEAT_SECONDS)
            self._log_failure(error)

    def _describe(self, recordings: dict[str, Recording], has_snapshots: bool) -> None:
        self._streams.recorded_topics = set(recordings)
        is_repeating = self._repetition.is_due()
        for topic in sorted({*recordings, *self._described}):
            if is_repeating or topic in self._refused or recordings.get(topic) != self._described.get(topic):
                self._store(topic, recordings.get(topic))
        self._described = recordings
        if is_repeating:
            self._repetition.reset(self._context.pace.delay(_REPEAT_SECONDS))  # due with a read
        if is_repeating and has_snapshots:
            self._server.scanner.delete_unread()

    def _store(self, topic: str, recording: Recording | None) -> None:
        namespace = self._context.namespace
        name = namespace.outbox if namespace.is_named(topic) else None
        self._refused.discard(topic)
        try:
            if self._server.claims.acquire(topic):
                self._context.transport.outboxes.describe(name or "", topic, recording)
            elif recording:
                self._refused.add(topic)
        except NodeUnavailable:  # it is stored again within a minute, and the node's streams report the outage
            pass
        except TransportError as error:  # it is stored again within a minute too
            if isinstance(error, TransportUnavailable) and error.code != "OOM":
                raise
            self._log_failure(error)

    def _log_failure(self, error: Exception) -> None:
        if self._failure_log.allows():
            _log.warning(
                "cannot describe the recorded tables, so kept copies are not filled; run `outbox doctor`: %s",
                one_line(error),
                extra={"action": "description_failed"},
            )
