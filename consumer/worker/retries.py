"""Poll PostgreSQL for retries and parked events that are due."""

from __future__ import annotations

import time
import uuid

from consumer.processing.processor import Processor
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from outbox.scheduler import Timer
from outbox.transport import Delivery

#: Interval for waking parked events that now have a handler.
_WAKE_SECONDS = 5.0
#: Minimum interval between suspected poison messages while there is other work: each may cost a restart.
_SUSPECTS_SECONDS = 5.0
#: Poll interval for due retries while there is other work.
_LEASE_SECONDS = 0.25


class RetryPoller:
    """Leases due events, including suspected poison messages if `suspects` is set."""

    def __init__(self, context: WorkerContext, processor: Processor, sizer: BatchSizer, suspects: bool) -> None:
        self._settings, self._state = context.settings, context.state
        self._processor, self._sizer, self._lease_suspects = processor, sizer, suspects
        self._suspect_lock = context.suspect_lock
        # Concurrent retries from several polls share a token, because a transaction or crash record names only one.
        self._token = uuid.uuid4() if context.settings.concurrency > 1 else None
        self.timer, self.wake_timer = Timer(), Timer()
        self._suspects_timer = Timer(time.monotonic() + _SUSPECTS_SECONDS)
        # The lease must outlast an uninterruptible handler, so that its failure can be recorded.
        longest = context.consumer.longest_timeout_seconds
        self._lease_seconds = context.settings.claim_seconds + (2 * longest + 10 if longest else 0)

    def poll_soon(self, idle: bool) -> float:
        """Bring the next poll forward, and return its maximum delay in seconds."""
        delay = 0.0 if idle else _LEASE_SECONDS
        self.timer.trigger(delay)
        return delay

    def lease(self, idle: bool, next_scan: float) -> list[Delivery]:
        """Lease due events. `next_scan` is the monotonic time of the next reclaim scan."""
        if self.wake_timer.is_due():
            self.wake_timer.reset(_WAKE_SECONDS)
            self._processor.wake()
        if not self.timer.is_due():
            return []
        suspects = self._lease_suspects and (idle or self._suspects_timer.is_due()) and self._suspect_lock.acquire()
        found, seconds = self._processor.due(self._lease_seconds, self._sizer.count, suspects, self._token)
        if suspects and not (found and found[0].starts > 1):
            self._suspect_lock.release()
        if found:
            self._state.leased(found[0].lease)
            if found[0].starts > 1:
                self._suspects_timer.reset(_SUSPECTS_SECONDS)
        if not found:
            now, interval = time.monotonic(), self._settings.check_seconds
            later = next_scan if now < next_scan <= now + interval else now + interval  # share one wake-up
            self.timer.due_at = later if seconds is None else min(later, now + max(seconds, 0.0))
        elif not idle and len(found) < self._sizer.count:  # let due events accumulate
            self.timer.reset(min(self._settings.check_seconds, _LEASE_SECONDS))
        return list(found)
