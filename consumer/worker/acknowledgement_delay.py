"""Decide how long finished deliveries wait for their acknowledgement.

The barrier, the checkpoint and ``XACK`` cost the same for one event as for a full fetch, so events that arrive singly
share them. Their commits are durable by then, and a crash only causes duplicates, which the ledger skips.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from consumer.handlers import Consumer
from consumer.processing.outcomes import APPLIED, DUPLICATE, IGNORED, STALE, Item
from consumer.settings import ConsumerSettings
from outbox.scheduler import Timer
from outbox.transport.types import bytes_of

#: Redis may end a blocking read 0.1 s late, so the acknowledgement follows within half a second.
_DELAY_SECONDS = 0.4
#: A larger fetch is acknowledged at once, which bounds the memory of the waiting deliveries.
_MAX_DELIVERIES = 20
_MAX_BYTES = 100_000
#: After a failure, nothing waits for this long. A fetch's own barrier can name the cause, and limits the reruns.
_INTERRUPTION_SECONDS = 60.0
_ROUTINE = frozenset([APPLIED, DUPLICATE, STALE, IGNORED])


class AcknowledgementDelay:
    """The delay of one worker, which is inactive until `activate`. Thread-safe."""

    def __init__(self, consumer: Consumer, settings: ConsumerSettings) -> None:
        self._consumer = consumer
        self._seconds = min(_DELAY_SECONDS, settings.claim_seconds / 4)
        self._max_waiting = settings.batch_size
        self._start = Timer(math.inf)

    @property
    def is_active(self) -> bool:
        return self._start.is_due()

    def activate(self) -> None:
        """Call when a loop starts that will acknowledge the deliveries on time."""
        if self._consumer.has_queues:  # the acknowledgement stores the job's status, for which callers wait
            return
        if self._consumer.has_key_order:  # a key's next event must not start before the barrier has found this one
            return
        self._start.trigger()

    def interrupt(self) -> None:
        if self.is_active:
            self._start.reset(_INTERRUPTION_SECONDS)

    def seconds_for(self, items: Sequence[Item], waiting: int) -> float:
        """Return how long these finished items may wait. With them, `waiting` deliveries are unacknowledged."""
        if not self.is_active or len(items) > _MAX_DELIVERIES or waiting >= self._max_waiting:
            return 0.0
        for item in items:
            # Another delivery would count against a redelivered event, and would repeat the work of a failure.
            if item.outcome not in _ROUTINE or item.delivery.count > 1:
                return 0.0
        if bytes_of(item.delivery for item in items) > _MAX_BYTES:
            return 0.0
        return self._seconds
