"""Decide whether this database may publish after a failover, restore or move.

Every marker carries an epoch. A database never publishes to a stream that is in a later epoch than its own.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from outbox.envelope import Run
from outbox.errors import AlreadySealed, StaleRelay, TransportError
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.streams import Streams, check_marker_owners
from outbox.store import Batch, Connection, StreamPart, moves
from outbox.transport import Marker, Part

_log = Logger("outbox.relay")

#: Stall timeout for adoption, which rewrites every outbox row and starts over after a restart.
_ADOPTION_SECONDS = 3600.0


class EpochTracker:
    """Holds the outbox's identity and current epoch, and validates stream markers against them."""

    def __init__(self, context: RelayContext, streams: Streams) -> None:
        self._context = context
        self._streams = streams
        self.identity = ""  # see `EpochQueries.identity`
        self.current = 1

    def load(self, connection: Connection) -> None:
        """Adopt the outbox if it was moved, pin the store to this server, and load the epoch."""
        location = moves.locate(connection, self._context.store.schema)
        if location.moved:
            self._adopt(connection)
            location = moves.locate(connection, self._context.store.schema)
        if location.moved:
            raise AlreadySealed("rows of another cluster are still being copied into the outbox")
        self._context.store.statements.pin(location)
        followed = self._context.store.epochs.follow_timeline(connection)
        self.current = self._context.store.epochs.current(connection)
        self.identity = self._context.store.epochs.identity(connection)
        if followed:
            _log.warning(
                "the PostgreSQL timeline changed (standby promotion or point-in-time restore): opened epoch %d; "
                "relays connected to the old server will stop publishing",
                self.current,
                extra={"action": "epoch_opened", "epoch": self.current},
            )

    def _adopt(self, connection: Connection) -> None:
        self._context.heartbeat.enter_operation("the adoption of a restored outbox", _ADOPTION_SECONDS)
        try:
            moves.adopt(connection, self._context.store.schema, self._context.store.epochs.timeline(connection))
        finally:
            self._context.heartbeat.exit_operation()

    def marker(self, batch: Batch) -> Marker:
        """Return a batch's marker in the current epoch."""
        return Marker(self.current, batch.seq, batch.token)

    def part(self, share: StreamPart, expected: Marker | None, marker: Marker, runs: Sequence[Run]) -> Part:
        """Build the publish request for a stream's share of a batch, with this outbox as its owner."""
        keep = self._context.settings.retention_seconds
        return Part(share.stream, expected, marker, runs, lanes=share.lanes, keep_seconds=keep, outbox=self.identity)

    def check_owners(
        self, markers: Mapping[str, Marker | TransportError | None]
    ) -> dict[str, Marker | TransportError | None]:
        """Replace the markers of streams owned by another outbox with errors.

        Their unknown batches do not indicate a restore, and publishing there would lock out the owner's relay.
        """
        behind = {
            name: marker
            for name, marker in markers.items()
            if isinstance(marker, Marker) and not self._streams[name].is_newest(marker)
        }
        checked = dict(markers)
        if behind:
            checked |= check_marker_owners(self._context.transport, self.identity, behind)
        return checked

    def verify(self, markers: Mapping[str, Marker]) -> None:
        """Verify that this database has the newest epoch and is therefore the active publisher.

        Opens a new epoch if a stream has an unknown batch from the current one, which means that PostgreSQL reverted to
        an earlier state.

        Raises:
            StaleRelay: A stream is in a later epoch than this database.
        """
        connection = self._context.connect()
        for name, marker in markers.items():
            if marker.epoch > self.current:
                self.current = self._context.store.epochs.current(connection)
            if marker.epoch > self.current:
                raise StaleRelay(name, marker.epoch, self.current)
        for name, marker in markers.items():
            if marker.epoch == self.current and not self.is_known(connection, name, marker):
                self._context.store.epochs.open(connection, self.current + 1)
                self.current = self._context.store.epochs.current(connection)
                _log.error(
                    "stream %s contains batch %d, which is missing from this database (after a restore, or a failover "
                    "to a lagging standby): opened epoch %d; republishing unacknowledged events",
                    name,
                    marker.seq,
                    self.current,
                    extra={"action": "epoch_opened", "stream": name, "epoch": self.current},
                )

    def is_known(self, connection: Connection, name: str, marker: Marker) -> bool:
        """Return whether the marker's batch exists in this database or predates the retained batches."""
        stream = self._streams.get(name)
        if stream and stream.is_newest(marker):
            return True
        return self._context.store.batches.is_known(connection, marker.seq, marker.token)
