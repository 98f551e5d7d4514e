"""The transport contract.

A transport is a fast copy of the outbox that may lose data at any time. It guarantees only the following:

* `publish` is a compare-and-set: a part is added only if the stream's publish marker is the expected one,
  and the marker advances only once all of it is there. A stream that loses entries also loses its marker or reverts to
  an older one.
* An entry that a group has read is pending until acknowledged, and other workers can claim it meanwhile.
* A new group starts at the beginning of the stream.

Every method reports server failures as `outbox.errors.TransportError`.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from outbox.envelope import Run
from outbox.errors import TransportError
from outbox.transport.types import Claim, Delivery, Marker, Part, Settled, StreamInfo, StreamState


class Transport(Protocol):
    """The contract in the module docstring. Streams are identified by name (`stream_of`), never by Redis key."""

    def markers(self, streams: Sequence[str]) -> dict[str, Marker | TransportError | None]:
        """Return each stream's marker, or None if it is missing or invalidated by data loss."""

    def prepare(self, runs: Sequence[Run]) -> Sequence[Run]:
        """Serialize runs in advance for `publish`. May be called from another thread."""

    def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        """Publish each part whose expected marker matches. Return the resulting marker or error per part.

        A part is in the stream if and only if the returned marker is its own. Parts are independent. A failed
        part may leave its first events in the stream. `TooLarge` names a single event that does not fit.

        Raises:
            NotYetSafe: Parts were published but have not reached the durability set by `Wait`. See `confirm`.
        """

    def owners(self, streams: Sequence[str]) -> dict[str, str | TransportError | None]:
        """Return the outbox that owns each stream (`Part.outbox`), or None if unknown."""

    def own(self, streams: Sequence[str], outbox: str) -> None:
        """Assign the streams to `outbox`, regardless of their current owner."""

    def confirm(self, streams: Sequence[str]) -> None:
        """Wait until everything published to any stream of the server has the durability set by `Wait`.

        Args:
            streams: The known streams. At least one is needed for a dummy write.

        Raises:
            NotYetSafe: Durability was not confirmed in time.
            SettingsError: The server does not support the wait or is too old.
        """

    def inspect(
        self, stream: str, *, groups: Sequence[str] = (), keep_seconds: float | None = None, needed: int | None = None
    ) -> StreamState:
        """Return the progress of the stream's groups, and optionally trim the stream.

        Args:
            groups: The declared groups. Nothing is trimmed if one is missing or the stream has no group.
            keep_seconds: Trim entries older than this (0 for any age) that every group has acknowledged.
            needed: The batch through which all `groups` have acknowledged everything. Deleted entries do not count as
                missing if all later batches are intact.

        Raises:
            StreamUnusable: The stream cannot be used.
        """

    def ids_after(self, stream: str, batch: int, limit: int) -> list[uuid.UUID]:
        """Return up to `limit` IDs of events added after `batch`, newest first.

        Raises:
            StreamUnusable: The stream cannot be used.
        """

    def memory_share(self) -> float | None:
        """Return memory usage as a fraction of the server's limit, or None if it has no limit."""

    def forget_consumers(self, group: str, stream: str, idle_seconds: float, names: Sequence[str] = ()) -> list[str]:
        """Remove consumers that have no pending entries and are idle for `idle_seconds` or listed in `names`."""

    def drop_group(self, group: str, stream: str) -> bool:
        """Delete a group and its pending list. Return whether it existed."""

    def leave(self, streams: Sequence[str], keep_seconds: int, oldest: int | None, stays_seconds: int = 0) -> None:
        """Store the relay's retention metadata with the streams, where consumers read it with `info`.

        The name means "leave a note": nothing leaves a stream or group. The metadata is written even for streams that
        do not exist. If the write is rejected or `oldest` is None, the previous value remains. An outdated `oldest`
        only makes consumers retain ledger rows longer.

        Args:
            keep_seconds: How long the outbox retains events.
            oldest: Unix time. No event that was recorded earlier can be delivered again.
            stays_seconds: How long a stream retains entries that every group has acknowledged.
        """

    def info(self, stream: str) -> StreamInfo:
        """Return the stream's metadata."""

    def open(self, group: str, streams: Sequence[str]) -> dict[str, TransportError]:
        """Create the group, if missing, at the beginning of each stream. Return the errors of unusable streams.

        Raises:
            SettingsError: The server is too old.
        """

    def read(
        self, group: str, consumer: str, streams: Sequence[str], count: int, block_seconds: float
    ) -> list[Delivery]:
        """Read up to `count` undelivered entries per stream, blocking up to `block_seconds` for the first.

        Queues, and `claim`, may stop early after `outbox.transport.types.READ_BYTES`.

        Raises:
            GroupLost: The group or a stream no longer exists. Call `open`.
            StreamUnusable: A stream cannot be used. `open` reports which.
        """

    def ack(self, group: str, deliveries: Sequence[Delivery], settled: Sequence[Settled] | None = None) -> None:
        """Acknowledge deliveries, ignoring those already acknowledged or deleted.

        Args:
            settled: For queues, the outcome of each job. None marks all as completed.
        """

    def settle(self, stream: str, ended: Mapping[uuid.UUID, Settled]) -> None:
        """Record, best effort, outcomes of jobs that already left the queue (``waiting``). A no-op for streams."""

    def claim(
        self, group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: str | None = None
    ) -> Claim:
        """Claim up to `count` deliveries pending at any consumer for `idle_seconds`, lowest ID first.

        Raises:
            GroupLost: The group or stream no longer exists.
        """

    def reclaim_when_due(self) -> None:
        """Requeue the jobs of dead workers in all queues, if a check is due. A no-op for streams.

        Raises:
            TransportError: The check failed. A later call retries it.
        """

    def hand_back(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> None:
        """Release deliveries for immediate claiming by other workers, without counting this delivery."""

    def recount(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Set delivery counts to `Delivery.count` and reset idle times.

        Return the deliveries that `consumer` still owns. Those claimed by other workers are unchanged.
        """

    def renew(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Reset idle times without counting a delivery. May be called from another thread.

        Return the deliveries that `consumer` still owns, and those whose stream is unavailable.
        """

    def left(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
        """Return up to `count` deliveries that `consumer` has left unacknowledged, lowest ID first.

        Crash recovery calls this to list a dead worker's deliveries. Their owner and delivery counts do not change.

        Raises:
            GroupLost: The group or stream no longer exists.
        """

    def inherit(self, group: str, consumer: str, late: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Immediately transfer deliveries from a dead consumer to `consumer`, and set their counts to `Delivery.count`.

        Return those that the dead consumer still owned.

        Args:
            late: The name of the dead consumer.
        """

    def close(self) -> None:
        """Close the connections."""


class PendingEntry(NamedTuple):
    """An unacknowledged entry, the consumer that holds it, and its number of deliveries."""

    receipt: str
    owner: str
    deliveries: int
