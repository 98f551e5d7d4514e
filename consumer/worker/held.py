"""Track deliveries from fetch to acknowledgement or release."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from consumer.ledger import LeasedRetry
from consumer.processing.outcomes import Item
from consumer.processing.processor import Processor
from consumer.worker.checkpoints import Checkpointer
from consumer.worker.claims import Claims
from consumer.worker.context import WorkerContext
from consumer.worker.leases import LeaseRenewal
from consumer.worker.prefetch import Prefetcher
from outbox.errors import TransportError
from outbox.transport import Delivery


class HeldDeliveries:
    """The deliveries that a worker owns. The renewal and shutdown threads also read the lists."""

    def __init__(self, context: WorkerContext, processor: Processor, checkpointer: Checkpointer) -> None:
        self._consumer = context.consumer
        self._transport = context.transport
        self._name = context.name
        self._stopping = context.stopping
        self._processor = processor
        self._checkpointer = checkpointer
        self.fetched: list[Delivery] = []  # fetched deliveries, including running
        self.running: list[Delivery] = []  # the current group, or with concurrency all that the pool may have started
        self.suspects: list[Delivery] = []  # run last, in isolation; counted as delivered only then
        self.deferred: list[Delivery] = []  # see `consumer.worker.deferred`
        self.unacknowledged: list[Item] = []
        self.prefetcher = Prefetcher()
        self.claims = Claims(
            self._transport, self._consumer.name, self._name, context.settings.claim_seconds, self._renewable
        )
        self._leases = LeaseRenewal(context, processor, lambda: self.fetched)

    def keep(self) -> None:
        """Renew claims, leases and checkpoints in the background until no deliveries are held."""
        self.claims.keep()
        self._leases.keep()
        self._checkpointer.keepalive.start()

    def stop_renewal(self) -> None:
        self.claims.close()
        self._leases.close()

    def all(self) -> list[Delivery]:
        """Return this worker's fetched and leased deliveries, waiting for any prefetch."""
        return [*self.fetched, *self.suspects, *self.deferred, *self.prefetcher.wait()]

    def release(self, deliveries: Sequence[Delivery]) -> None:
        try:
            self.claims.release(pending_in_redis(deliveries))
        finally:
            if waiting := [delivery for delivery in deliveries if isinstance(delivery, LeasedRetry)]:
                self._processor.release(waiting)

    def release_all(self) -> None:
        """Release everything, including finished deliveries that could not be acknowledged."""
        deliveries = [*self.all(), *(item.delivery for item in self.unacknowledged)]
        self.fetched, self.suspects, self.deferred, self.unacknowledged = [], [], [], []
        with suppress(TransportError):  # a failed prefetch holds no deliveries
            self.prefetcher.take()
        self.release(deliveries)

    def _renewable(self) -> list[Delivery]:
        """Return the deliveries to renew. During shutdown that is only the current group; the rest are released."""
        if self._stopping.is_set():
            return pending_in_redis(self.running)
        return pending_in_redis([*self.fetched, *self.suspects, *self.deferred, *self.prefetcher.held])

    def acknowledge(self) -> None:
        """Acknowledge finished deliveries, including the final status of jobs."""
        if self.unacknowledged:
            self.acknowledge_items(self.unacknowledged)
        self.unacknowledged = []

    def acknowledge_items(self, items: Sequence[Item]) -> None:
        """Save a checkpoint that covers the items' outcomes, then acknowledge them."""
        self._checkpointer.save({item.delivery.stream for item in items})
        settled = [[item.settled for item in items]] if self._consumer.has_queues else []
        self._transport.ack(self._consumer.name, [item.delivery for item in items], *settled)


def pending_in_redis(deliveries: Iterable[Delivery]) -> list[Delivery]:
    """Return the deliveries pending in Redis, excluding those leased from PostgreSQL."""
    return [delivery for delivery in deliveries if not isinstance(delivery, LeasedRetry)]
