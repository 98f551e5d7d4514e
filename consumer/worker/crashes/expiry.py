"""End a dead worker's claims, leases and lanes now, instead of after ``CONSUMER_CLAIM_SECONDS``.

The workers then take over as after any expiry, so the crash counts against the same events and suspects are isolated.
If the worker is alive after all, the ledger prevents a second effect. It cannot do so for a job without a transaction,
which therefore keeps its claim or lease. Every step is idempotent, because several workers may take it.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import TYPE_CHECKING

from consumer.handlers.table import CATCH_ALL
from consumer.worker.context import WorkerContext
from consumer.worker.crashes.peers import PeerWatch
from consumer.worker.deliveries import Deliveries, State
from consumer.worker.fetching.fetcher import Fetcher
from consumer.worker.sources import claimed
from consumer.worker.subscription import Subscription
from outbox.errors import GroupLost, StreamUnusable, UndecodableEntry
from outbox.loggers import Logger
from outbox.transport import Delivery
from outbox.transport.presence import Announcement

if TYPE_CHECKING:
    from consumer.worker.key_order.lanes import LaneOwnership

_log = Logger("consumer.inheritance")

#: Maximum claims that are ended per stream. The rest expire.
_MAX_CLAIMS = 10_000


class EarlyExpiry:
    """Acts on the findings of a `PeerWatch`, in the worker's own thread."""

    def __init__(
        self,
        context: WorkerContext,
        peers: PeerWatch,
        subscription: Subscription,
        deliveries: Deliveries,
        fetcher: Fetcher,
        lanes: LaneOwnership | None,
    ) -> None:
        self._context = context
        self._peers = peers
        self._subscription = subscription
        self._deliveries = deliveries
        self._fetcher = fetcher
        self._lanes = lanes

    def run(self) -> None:
        """Free the work of dead workers, and look for work that any worker has left."""
        for worker in self._peers.take_dead():
            self._expire(worker)
            self._fetcher.expect_suspects()
            self._context.pace.hurry()
        if self._peers.has_departures.is_set():
            self._peers.has_departures.clear()
            self._context.pace.hurry()

    def _expire(self, worker: Announcement) -> None:
        gateway = self._context.gateway
        direct_types = worker.direct_types | self._peers.own.direct_types
        has_locked_rows = False
        if CATCH_ALL not in direct_types:
            has_locked_rows = gateway.query(gateway.ledger.retries.expire, worker.token, direct_types)
            if self._lanes:  # a lane's next owner takes its pending entries, however recent they are
                self._lanes.expire(worker.token)
            else:
                self._expire_claims(worker.name, direct_types)
        if not has_locked_rows:  # otherwise its PostgreSQL backend is still running, and the next check repeats this
            self._peers.forget(worker)
            text = "worker %s is no longer connected to Redis; taking over its work"
            _log.info(text, worker.name, extra={"action": "worker_lost"})

    def _expire_claims(self, name: str, direct_types: Collection[str]) -> None:
        group = self._context.consumer.name
        transport = self._context.transport
        self._fetcher.wait_for_prefetch()
        own = set[tuple[str, str]]()
        if name == self._context.name:
            own = {(each.stream, each.receipt) for each in claimed(self._deliveries.of(*State))}
        for stream in self._subscription.usable:
            try:
                pending = transport.left(group, name, stream, _MAX_CLAIMS)
            except (GroupLost, StreamUnusable):
                continue
            abandoned = [each for each in pending if (stream, each.receipt) not in own]
            # A release subtracts one delivery, but this one must count.
            counted = [replace(each, count=each.count + 1) for each in abandoned if not _has_type(each, direct_types)]
            if counted:
                transport.hand_back(group, name, counted)


def _has_type(delivery: Delivery, types: Collection[str]) -> bool:
    try:
        return bool(types) and delivery.event().type in types
    except UndecodableEntry:  # the dead worker's release may have been able to decode it
        return True
