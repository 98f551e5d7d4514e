"""The optional features of a transport, which the `Transport` protocol does not require.

A transport declares them in its `capabilities` attribute. A wrapper forwards that attribute to keep them.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, cast

from outbox.loggers import Logger
from outbox.transport.inert import NoReports, discard_nothing, drop_no_results

if TYPE_CHECKING:  # the transports' packages import this module
    from outbox.errors import TransportError
    from outbox.transport.losses import LossRecords
    from outbox.transport.naming import Namespace
    from outbox.transport.presence import Presence
    from outbox.transport.protocol import OrderedTransport, PendingEntry, Transport
    from outbox.transport.queue.delays import QueueDelays
    from outbox.transport.redis.backfill import BackfillChannel
    from outbox.transport.redis.checkpoints import CheckpointStore
    from outbox.transport.redis.lease import Leases
    from outbox.transport.redis.outboxes import OutboxRegistry
    from outbox.transport.redis.snapshots import SnapshotChannel
    from outbox.transport.redis.usage import MemoryUsage
    from outbox.transport.reports import ConsumerReports
    from outbox.transport.stream.lost import LostEntries
    from outbox.transport.stream.times import PublicationTimes
    from outbox.transport.types import Marker, StreamState
    from outbox.transport.workers import WorkerRegistry


@dataclass(frozen=True, slots=True)
class Capabilities:
    """What a transport offers beyond `Transport`.

    An absent feature has a default from `outbox.transport.inert`. It is None instead if the caller must then refuse to
    start or do the work in another way, or if an empty reply would mean that Redis has lost data.

    Attributes:
        checkpoints: Lets workers detect that their database was restored or copied.
        look: Inspects several streams at once. A transport that offers `checkpoints` offers this too.
        backfills: Carries consumers' requests for old events to the relay.
        reports: Stores the consumers' status reports.
        leases: Keeps relays on a copy of the database from publishing.
        delays: Lets the relay keep long-delayed jobs in PostgreSQL.
        pending_entries: `OrderedTransport.pending_entries`, which `Order.KEY` requires.
        lost_entries: Tells workers which published events PostgreSQL has lost.
        outboxes: The registry of named outboxes.
        select_namespace: Makes all later calls take one outbox's local stream names. Workers need qualified names, so
            they cannot share a transport with the relay of a named outbox.
        workers: Stores the list of running workers.
        drop_results: Makes room for new events by deleting the results of completed jobs, which are best-effort and
            which no consumer would free. Never raises `TransportError`.
        publication_times: When entries were published, which ``start="latest"`` requires.
        memory_usage: Lets the relay pause only the streams that fill the memory.
        discard_unread: Empties a stream that has this marker and no group, and returns the number of entries.
        losses: Stores each outbox's latest data loss in Redis.
        presence: Takes a consumer's name and a worker's token. Lets workers detect each other's death at once.
        snapshots: Carries the snapshots of recorded tables. A transport that offers it offers `backfills` and
            `outboxes` too.
    """

    checkpoints: CheckpointStore | None = None
    look: Callable[[Sequence[str]], dict[str, StreamState | TransportError]] | None = None
    backfills: BackfillChannel | None = None
    reports: ConsumerReports | NoReports = field(default_factory=NoReports)
    leases: Leases | None = None
    delays: QueueDelays | None = None
    pending_entries: Callable[[str, Mapping[str, int]], dict[str, list[PendingEntry]]] | None = None
    lost_entries: LostEntries | None = None
    outboxes: OutboxRegistry | None = None
    select_namespace: Callable[[Namespace], None] | None = None
    workers: WorkerRegistry | None = None
    drop_results: Callable[[], None] = drop_no_results
    publication_times: PublicationTimes | None = None
    memory_usage: MemoryUsage | None = None
    discard_unread: Callable[[str, Marker], int] = discard_nothing
    losses: LossRecords | None = None
    presence: Callable[[str, uuid.UUID], Presence] | None = None
    snapshots: SnapshotChannel | None = None


def capabilities_of(transport: Transport) -> Capabilities:
    """Return a transport's capabilities. One that declares none has at most `pending_entries`."""
    capabilities = _declared(transport) or Capabilities()
    if not hasattr(transport, "pending_entries"):
        return capabilities

    # Looked up at each call, like every other method, so that a wrapper or a later replacement takes effect.
    def pending_entries(group: str, counts: Mapping[str, int]) -> dict[str, list[PendingEntry]]:
        return cast("OrderedTransport", transport).pending_entries(group, counts)

    return replace(capabilities, pending_entries=pending_entries)


def memory_share_of(transport: Transport, stream: str) -> float:
    """Return the used fraction of the memory of the node that stores a stream, or 0 if it has no limit."""
    usage = capabilities_of(transport).memory_usage
    if usage is None:
        return transport.memory_share() or 0.0
    node = usage.nodes().get(usage.node_of(stream))
    return node.share if node else 0.0


def warn_if_undeclared(transport: Transport, log: Logger) -> None:
    """Log a warning if the transport declares no capabilities. Call once, when a relay or worker starts."""
    if _declared(transport) is None:
        log.warning(
            "transport %s declares no capabilities, so a restored or copied database is not detected, and gaps are "
            "not backfilled. If it wraps another transport, forward that transport's `capabilities` attribute",
            type(transport).__name__,
            extra={"action": "capabilities_undeclared"},
        )


def _declared(transport: Transport) -> Capabilities | None:
    declared = getattr(transport, "capabilities", None)
    return declared if isinstance(declared, Capabilities) else None  # an older transport may use the name otherwise
