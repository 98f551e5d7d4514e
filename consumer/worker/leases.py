"""Renew the leases of retries that no row lock protects.

A running transactional retry locks its ``message_failures`` row, which other workers skip. A job without a transaction
has no such lock, and neither has a retry that waits behind another or for a free handler.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from consumer.ledger import LeasedRetry
from consumer.processing.processor import Processor
from consumer.worker.background import BackgroundTask
from consumer.worker.context import WorkerContext
from outbox.errors import DatabaseUnavailable
from outbox.transport import Delivery

_log = logging.getLogger("consumer.claims")

#: Renewals per claim period.
_RENEWALS = 3


class LeaseRenewal:
    """Extends leases in a background thread.

    Args:
        held: Returns the worker's deliveries. Called from that thread.
    """

    def __init__(self, context: WorkerContext, processor: Processor, held: Callable[[], Sequence[Delivery]]) -> None:
        self._processor, self._held, self._seconds = processor, held, context.settings.claim_seconds
        self._task = BackgroundTask("renew-leases", self._seconds / _RENEWALS, lambda: bool(held()), self._renew)

    def keep(self) -> None:
        """Renew leases until no deliveries are held."""
        self._task.start()

    def close(self) -> None:
        self._task.close()

    def _renew(self) -> None:
        if leased := [delivery for delivery in self._held() if isinstance(delivery, LeasedRetry)]:
            try:
                self._processor.renew(leased, self._seconds)
            except DatabaseUnavailable as error:
                _log.debug("cannot renew leases; will retry: %s", error, extra={"action": "not_renewed"})
