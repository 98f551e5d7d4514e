"""Spread the lanes of an `Order.KEY` consumer over its workers, one reader per lane.

Like a claim, ownership only avoids wasted work. A worker that has lost a lane cannot reorder its events: see
`consumer.worker.key_order.sequencer`.
"""

from __future__ import annotations

import threading
import uuid
from collections import Counter
from collections.abc import Collection, Sequence

from consumer.ledger.lanes import LaneLeases, Member
from consumer.worker.context import WorkerContext
from consumer.worker.subscription import Subscription
from outbox.errors import DatabaseUnavailable
from outbox.loggers import Logger

_log = Logger("consumer.worker")

#: Minimum number of renewals per lease period.
_RENEWALS = 3


def assign(members: Sequence[Member]) -> dict[str, uuid.UUID]:
    """Return an owner for each lane, so that loads differ by at most one where possible and few lanes move.

    Workers that see the same members compute the same result.
    """
    candidates: dict[str, list[uuid.UUID]] = {}
    for member in members:
        for lane in member.lanes:
            candidates.setdefault(lane, []).append(member.token)
    owners = {lane: member.token for member in members for lane in member.owned}
    load = Counter(owners.values())
    for lane in sorted(candidates, key=lambda lane: (lane in owners, lane)):  # free lanes first
        lightest = min(candidates[lane], key=lambda token: (load[token], token))
        if lane in owners:
            if load[owners[lane]] <= load[lightest] + 1:
                continue
            load[owners[lane]] -= 1
        owners[lane] = lightest
        load[lightest] += 1
    return owners


class LaneOwnership:
    """One worker's lease and lanes. A replay stream goes with the first lane of its topic and outbox.

    Attributes:
        streams: The streams that this worker may read.
        timer: When to call `rebalance`.
    """

    def __init__(self, context: WorkerContext, subscription: Subscription) -> None:
        consumer = context.consumer
        settings = context.settings
        self._consumer = consumer.name
        self._name = context.name
        self._gateway = context.gateway
        self._subscription = subscription
        self._leases = LaneLeases(consumer.name, settings.schema_name)
        self._token = context.token
        self._lease_seconds = settings.claim_seconds
        self._poll_seconds = min(settings.check_seconds, settings.claim_seconds / _RENEWALS)
        self._renewal_lock = threading.Lock()  # prevents a background renewal after `release_all`
        self._has_joined = False  # a lease may exist in PostgreSQL
        self._has_released = False  # `release_all` was called, so the lease is never renewed again
        self._lanes: set[str] = set()
        self.streams: set[str] = set()
        self.timer = context.pace.timer()
        self._resting_poll_seconds = settings.claim_seconds / 2  # within the term of a lease

    def rebalance(self, in_use: Collection[str]) -> None:
        """Renew the lease, take the free lanes assigned to this worker, and stop reading those assigned to others.

        Args:
            in_use: The streams of this worker's unfinished deliveries. Their lanes are handed over later.

        Raises:
            DatabaseUnavailable: PostgreSQL failed.
        """
        self._has_joined = True
        members = self._renew()
        owned = {lane for member in members if member.token == self._token for lane in member.owned}
        wanted = {lane for lane, token in assign(members).items() if token == self._token}
        wanted.intersection_update(self._subscription.published)  # an owned lane may be of a retired outbox
        free = wanted.difference(*(member.owned for member in members))
        if free:
            owned |= self._gateway.query(self._leases.acquire, self._token, free)
        self._set_lanes(owned & wanted)
        finished = [lane for lane in owned - wanted if self._streams_of(lane).isdisjoint(in_use)]
        if finished:
            self._gateway.query(self._leases.release, self._token, finished)
        self.timer.reset(self._poll_seconds, self._resting_poll_seconds)

    def keep(self) -> None:
        """From another thread: renew the lease. During an outage it expires, as other workers may still reach Redis."""
        if self._has_joined and self._subscription.is_open:
            self._renew()

    def evict(self, names: Collection[str]) -> None:
        """Free the lanes of crashed workers without waiting for their leases to expire."""
        self._gateway.query(self._leases.evict, names, self._token)
        self.timer.trigger()

    def expire(self, token: uuid.UUID) -> None:
        """End another worker's lease, which frees its lanes."""
        self._gateway.query(self._leases.leave, token)

    def release_all(self) -> bool:
        """Free this worker's lanes permanently. Return False if PostgreSQL is unavailable, so that the lease stays."""
        self._has_released = True
        self.streams = set()
        if self._has_joined:
            self._has_joined = False
            try:
                with self._renewal_lock:
                    self._gateway.query(self._leases.leave, self._token)
            except DatabaseUnavailable as error:
                _log.debug("could not free the lanes: %s", error)
                return False
        return True

    def _streams_of(self, lane: str) -> set[str]:
        return {lane, self._subscription.replay_streams.get(lane, lane)}

    def _set_lanes(self, lanes: set[str]) -> None:
        if lanes != self._lanes:
            _log.info(
                "consumer %s now reads %d of %d lanes in this worker: %s",
                self._consumer,
                len(lanes),
                len(self._subscription.published),
                ", ".join(sorted(lanes)) or "none (standby)",
                extra={"action": "lanes_changed", "lanes": len(lanes)},
            )
            self._lanes = lanes
            self.streams = {stream for lane in lanes for stream in self._streams_of(lane)}

    def _renew(self) -> list[Member]:
        with self._renewal_lock:
            if self._has_released:
                return []
            lanes = self._subscription.published
            return self._gateway.query(self._leases.renew, self._token, self._name, lanes, self._lease_seconds)
