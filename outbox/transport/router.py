"""The Redis transport of the relay and the worker. It dispatches to queues or streams by name (`is_queue`)."""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence
from typing import Literal

from outbox.envelope import Run, is_queue
from outbox.errors import NotYetSafe, SettingsError, TransportError
from outbox.telemetry.tracing import traced
from outbox.transport.losses import LossRecords
from outbox.transport.naming import Namespace
from outbox.transport.presence import Presence
from outbox.transport.protocol import PendingEntry, Transport
from outbox.transport.queue import ListTransport
from outbox.transport.redis.connect import connect
from outbox.transport.redis.durability import max_wait_seconds
from outbox.transport.reports import ConsumerReports
from outbox.transport.stops import StopRecords
from outbox.transport.stream import StreamTransport
from outbox.transport.types import Claim, Delivery, Marker, Part, ServerFacts, Settled, StreamInfo, StreamState, Wait
from outbox.transport.workers import WorkerRegistry


class Router:
    """Routes queues to `lists` and everything else to `streams`.

    Args:
        streams: The stream transport.
        lists: The queue transport, on the same servers.

    Attributes:
        checkpoints: Lets workers detect that their database was restored or copied.
        backfills: Carries consumers' requests for old events to the relay.
        snapshots: Carries the snapshots of recorded tables.
        leases: Keeps relays on a copy of the database from publishing.
        outboxes: The registry of named outboxes.
        memory_usage: Lets the relay pause only the streams that fill the memory.
        lost_entries: Tells workers which published events PostgreSQL has lost.
        publication_times: When entries were published, for ``start="latest"``.
        delays: Lets the relay keep long-delayed jobs in PostgreSQL.
        reports: The consumers' status reports.
        workers: The list of running workers.
        stops: The workers that were asked to stop while they held leases.
        losses: Each outbox's latest data loss in Redis.
    """

    def __init__(self, streams: StreamTransport, lists: ListTransport) -> None:
        self.streams = streams
        self.lists = lists
        self.checkpoints = streams.checkpoints
        self.backfills = streams.backfills
        self.snapshots = streams.snapshots
        self.leases = streams.leases
        self.outboxes = streams.outboxes
        self.memory_usage = streams.memory_usage
        self.lost_entries = streams.lost_entries
        self.publication_times = streams.publication_times
        self.delays = lists.delays
        self.reports = ConsumerReports(streams.servers, streams.prefix)
        self.workers = WorkerRegistry(streams.servers, streams.prefix)
        self.stops = StopRecords(streams.servers, streams.prefix)
        self.losses = LossRecords(streams.servers, streams.prefix)

    @classmethod
    def from_url(
        cls,
        url: str,
        *,
        prefix: str = "",
        timeout_seconds: float = 5.0,
        block_seconds: float = 0.0,
        wait: Wait | None = None,
        claim_seconds: float = 60.0,
    ) -> Router:
        """Create both transports with shared connections. See `StreamTransport.from_url` and `ListTransport`.

        Raises:
            ValueError: The URL is malformed.
        """
        servers = connect(url, timeout_seconds=timeout_seconds, block_seconds=block_seconds + max_wait_seconds(wait))
        return cls(
            StreamTransport(servers, prefix, wait),
            ListTransport(servers, prefix, wait, claim_seconds=claim_seconds),
        )

    @property
    def namespace(self) -> Namespace:
        """The outbox whose local stream names this transport takes."""
        return self.streams.namespace

    def select_namespace(self, namespace: Namespace) -> None:
        """Make all later calls take one outbox's local stream names.

        Workers need qualified names, so they cannot share a transport with the relay of a named outbox.
        """
        self.streams.select_namespace(namespace)
        self.lists.select_namespace(namespace)

    def of(self, stream: str) -> Transport:
        """Return the transport for a stream or queue."""
        return self.lists if is_queue(stream) else self.streams

    def _split(self, streams: Sequence[str]) -> list[tuple[Transport, list[str]]]:
        """Group streams by transport, omitting empty groups."""
        parts: list[tuple[Transport, list[str]]] = [
            (self.streams, [stream for stream in streams if not is_queue(stream)]),
            (self.lists, [stream for stream in streams if is_queue(stream)]),
        ]
        return [(transport, subset) for transport, subset in parts if subset]

    def _transport_for(self, streams: Sequence[str]) -> Transport:
        """Return the single transport for all of a consumer's streams."""
        parts = self._split(streams) or [(self.streams, [])]
        if len(parts) > 1:
            raise SettingsError("a consumer reads topics or queues, not both")
        return parts[0][0]

    # --- the relay's side ---

    def markers(self, streams: Sequence[str]) -> dict[str, Marker | TransportError | None]:
        found: dict[str, Marker | TransportError | None] = {}
        for transport, subset in self._split(streams):
            found |= transport.markers(subset)
        return {stream: found[stream] for stream in streams}

    def prepare(self, runs: Sequence[Run]) -> Sequence[Run]:
        return self.streams.prepare(runs)

    @traced
    def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        replies: dict[int, Marker | TransportError | None] = {}
        not_durable: NotYetSafe | None = None
        for transport, subset in self._split([part.stream for part in parts]):
            names = set(subset)
            numbers = [number for number, part in enumerate(parts) if part.stream in names]
            try:
                found = transport.publish([parts[number] for number in numbers])
            except NotYetSafe as error:  # continue: the relay assumes that all parts were published
                not_durable = error
                continue
            replies |= zip(numbers, found, strict=True)
        if not_durable is not None:
            raise not_durable
        return [replies[number] for number in range(len(parts))]

    def owners(self, streams: Sequence[str]) -> dict[str, str | TransportError | None]:
        return self.streams.owners(streams)  # queues use the same metadata field

    def own(self, streams: Sequence[str], outbox: str) -> None:
        self.streams.own(streams, outbox)

    def confirm(self, streams: Sequence[str]) -> None:
        self.streams.confirm(streams)  # covers all writes to the server, including queues

    def inspect(
        self, stream: str, *, groups: Sequence[str] = (), keep_seconds: float | None = None, needed: int | None = None
    ) -> StreamState:
        return self.of(stream).inspect(stream, groups=groups, keep_seconds=keep_seconds, needed=needed)

    def look(self, streams: Sequence[str]) -> dict[str, StreamState | TransportError]:
        """Inspect several streams and queues in two round trips, without trimming."""
        queues = [stream for stream in streams if is_queue(stream)]
        return self.streams.look([s for s in streams if not is_queue(s)]) | self.lists.look(queues)

    def ids_after(self, stream: str, batch: int, limit: int) -> list[uuid.UUID]:
        return self.of(stream).ids_after(stream, batch, limit)

    def memory_share(self) -> float | None:
        return self.streams.memory_share()

    def forget_consumers(self, group: str, stream: str, idle_seconds: float, names: Sequence[str] = ()) -> list[str]:
        return self.of(stream).forget_consumers(group, stream, idle_seconds, names)

    def drop_group(self, group: str, stream: str) -> bool:
        return self.of(stream).drop_group(group, stream)

    def leave(self, streams: Sequence[str], keep_seconds: int, oldest: int | None, stays_seconds: int = 0) -> None:
        for transport, subset in self._split(streams):
            transport.leave(subset, keep_seconds, oldest, stays_seconds)

    def info(self, stream: str) -> StreamInfo:
        return self.of(stream).info(stream)

    # --- the consumer's side ---

    def presence(self, consumer: str, token: uuid.UUID) -> Presence:
        """Create the subscription by which other workers detect this worker's death at once."""
        return Presence(self.streams.servers, self.streams.prefix, consumer, token)

    def open(self, group: str, streams: Sequence[str]) -> dict[str, TransportError]:
        return self._transport_for(streams).open(group, streams)

    def read(
        self, group: str, consumer: str, streams: Sequence[str], count: int, block_seconds: float
    ) -> list[Delivery]:
        return self._transport_for(streams).read(group, consumer, streams, count, block_seconds)

    def ack(self, group: str, deliveries: Sequence[Delivery], settled: Sequence[Settled] | None = None) -> None:
        self._transport_for(_streams(deliveries)).ack(group, deliveries, settled)

    def settle(self, stream: str, ended: Mapping[uuid.UUID, Settled]) -> None:
        self.of(stream).settle(stream, ended)

    def claim(
        self, group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: str | None = None
    ) -> Claim:
        return self.of(stream).claim(group, consumer, stream, idle_seconds, count, cursor)

    def pending_entries(self, group: str, counts: Mapping[str, int]) -> dict[str, list[PendingEntry]]:
        return self.streams.pending_entries(group, counts)

    def reclaim_when_due(self) -> None:
        self.lists.reclaim_when_due()

    def hand_back(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> None:
        self._transport_for(_streams(deliveries)).hand_back(group, consumer, deliveries)

    def recount(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        return self._transport_for(_streams(deliveries)).recount(group, consumer, deliveries)

    def renew(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        return self._transport_for(_streams(deliveries)).renew(group, consumer, deliveries)

    def left(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
        return self.of(stream).left(group, consumer, stream, count)

    def inherit(self, group: str, consumer: str, late: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        return self._transport_for(_streams(deliveries)).inherit(group, consumer, late, deliveries)

    # --- diagnostics ---

    def nodes(self) -> list[str]:
        return self.streams.nodes()

    def facts(self, node: str = "") -> ServerFacts:
        return self.streams.facts(node)

    def refused(self, stream: str, side: Literal["relay", "consumer"]) -> list[str]:
        return self.streams.refused(stream, side)

    def closed(self, streams: Sequence[str], side: Literal["relay", "consumer"]) -> list[str]:
        return self.streams.closed(streams, side)

    def has_group(self, group: str, stream: str) -> bool:
        if is_queue(stream):
            return any(found.name == group for found in self.lists.inspect(stream).groups)
        return self.streams.has_group(group, stream)

    def close(self) -> None:
        self.streams.close()  # first, because it releases deliveries over the shared connections
        self.lists.close()


def _streams(deliveries: Sequence[Delivery]) -> list[str]:
    return list({delivery.stream for delivery in deliveries})
