"""Reclaim expired deliveries and isolate suspected poison messages."""

from __future__ import annotations

import time
from dataclasses import replace

from consumer.worker.batch_size import BatchSizer
from consumer.worker.claims import PendingScanner
from consumer.worker.context import WorkerContext
from consumer.worker.crash_recovery import SUSPECT_AFTER
from consumer.worker.held import HeldDeliveries
from consumer.worker.subscription import Subscription
from outbox.scheduler import Timer
from outbox.telemetry import Claimed
from outbox.transport import Delivery

#: Delay between reclaim scans, as a multiple of the last scan's duration. It limits the load from long pending lists to
#: about 2% of the server's time.
_SCAN_DELAY_FACTOR = 50.0


class Reclaimer:
    """Schedules scans of pending deliveries. `timer` is the time of the next scan."""

    def __init__(
        self, context: WorkerContext, subscription: Subscription, sizer: BatchSizer, held: HeldDeliveries
    ) -> None:
        self._consumer = context.consumer
        self._settings = context.settings
        self._transport = context.transport
        self._name = context.name
        self._observe = context.observe
        self._suspect_lock = context.suspect_lock
        self._subscription = subscription
        self._sizer = sizer
        self._held = held
        self._scanner = PendingScanner(self._transport, self._consumer.name, self._name, self._settings.claim_seconds)
        self.timer = Timer()
        self.suspects_timer = Timer()
        self._scan_seconds = 0.0

    @property
    def due_at(self) -> float:
        """The monotonic time at which a blocking read must end."""
        return self.timer.due_at

    def reclaim(self) -> list[Delivery]:
        """Reclaim abandoned deliveries, deferring suspected poison messages. Does nothing while any are deferred."""
        return [] if self._held.suspects else self._defer_suspects(self._claim())

    def _claim(self) -> list[Delivery]:
        if not self.timer.is_due() or self._subscription.usable is None:
            return []
        if len(self._subscription.usable) < len(self._subscription.streams):
            self._subscription.open()
        started = time.monotonic()
        found, missing, more = self._scanner.claim(self._subscription.readable, self._sizer.count)
        self._subscription.record_reclaim(self._scanner.refusal)
        self._scan_seconds += time.monotonic() - started
        if found or missing:
            self._observe(Claimed(self._consumer.name, len(found), missing))
            self._scan_seconds = 0.0
        if not more:
            longest = max(self._settings.check_seconds, self._settings.claim_seconds / 4)
            delay = min(max(self._settings.check_seconds, self._scan_seconds * _SCAN_DELAY_FACTOR), longest)
            self.timer.reset(delay)
            self._scan_seconds = 0.0
        return found

    def _defer_suspects(self, found: list[Delivery]) -> list[Delivery]:
        """Defer suspected poison messages without counting their delivery, and return the other deliveries.

        The highest delivery count runs last, because the others may only have been fetched with that event.
        """
        suspects = sorted((d for d in found if d.count > SUSPECT_AFTER), key=lambda delivery: delivery.count)
        if suspects:
            self._transport.recount(
                self._consumer.name, self._name, [replace(suspect, count=suspect.count - 1) for suspect in suspects]
            )
            self._held.suspects = suspects
            self.suspects_timer.reset(self._settings.claim_seconds / 2)
        return [delivery for delivery in found if delivery.count <= SUSPECT_AFTER]

    def next_suspect(self) -> list[Delivery]:
        """Return the next suspected poison message that this worker still owns, and count its delivery."""
        while self._held.suspects and self._suspect_lock.acquire():
            ours = self._transport.recount(self._consumer.name, self._name, self._held.suspects[:1])
            del self._held.suspects[0]
            if ours:
                return ours
        return []
