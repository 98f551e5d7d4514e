"""Poll PostgreSQL for retries and parked events that are due."""

from __future__ import annotations

from consumer.ledger import KEY_BLOCKED, LeasedRetry
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from outbox import clock
from outbox.scheduler import Timer
from outbox.transport import Delivery

#: Interval for waking parked events that now have a handler.
_WAKE_SECONDS = 5.0
#: Maximum parked events that are woken at a time.
_WAKE_LIMIT = 1000
#: Minimum interval between suspected poison messages while there is other work: each may cost a restart.
_SUSPECTS_SECONDS = 5.0
#: Poll interval for due retries while there is other work.
_LEASE_SECONDS = 0.25
#: Maximum parked events that are read ahead per key.
_READ_AHEAD = 256
#: Minimum delay between sweeps of the blocked keys, as a multiple of the last sweep's duration.
_SWEEP_DELAY_FACTOR = 10.0
#: Interval between sweeps for a consumer that has neither Order.KEY handlers nor blocked keys.
_UNUSED_SWEEP_SECONDS = 60.0


class RetryPoller:
    """Leases due events, including suspected poison messages if `suspects` is set."""

    def __init__(self, context: WorkerContext, sizer: BatchSizer, suspects: bool) -> None:
        self._settings = context.settings
        self._state = context.state
        self._pace = context.pace
        self._gateway = context.gateway
        self._sizer = sizer
        self._lease_suspects = suspects
        self._suspect_lock = context.suspect_lock
        self._token = context.token
        self._timer = context.pace.timer(1)
        self._wake_timer = Timer()
        self._consumer = context.consumer
        self._ledger = context.gateway.ledger
        self._has_key_order = context.consumer.has_key_order
        self._sweep_timer = Timer()
        self._suspects_timer = Timer(clock.monotonic() + _SUSPECTS_SECONDS)
        self._takeover_end = Timer()  # until then, suspects do not wait for `_suspects_timer`
        # The lease must outlast an uninterruptible handler, so that its failure can be recorded.
        longest = context.consumer.longest_timeout_seconds
        self._lease_seconds = context.settings.claim_seconds
        if longest:
            self._lease_seconds += 2 * longest + 10

    @property
    def due_at(self) -> float:
        """The monotonic time of the next poll."""
        if self._pace.is_resting:
            return self._timer.due_at
        return min(self._timer.due_at, self._wake_timer.due_at)

    def postpone(self) -> None:
        self._timer.reset(self._settings.check_seconds)

    def poll_soon(self, idle: bool) -> float:
        """Bring the next poll forward, and return its maximum delay in seconds."""
        delay = 0.0 if idle else _LEASE_SECONDS
        self._timer.trigger(delay)
        return delay

    def expect_suspects(self) -> None:
        """Lease suspects without an interval for a while, because each retry that a dead worker had leased is one."""
        self._takeover_end.reset(_SUSPECTS_SECONDS)

    def lease(self, idle: bool, next_scan: float) -> list[Delivery]:
        """Lease due events. `next_scan` is the monotonic time of the next reclaim scan."""
        if self._wake_timer.is_due():
            self._wake_timer.reset(_WAKE_SECONDS)
            types = None if self._consumer.has_catch_all else self._consumer.types
            digests = self._consumer.handler_table.payload_digests().values()
            if self._gateway.query(self._ledger.retries.wake_types, types, _WAKE_LIMIT, digests):
                self._timer.trigger()  # before a worker that cannot handle them parks them again
        if not self._timer.is_due():
            return []
        has_swept = self._sweep()
        is_suspects_turn = idle or self._suspects_timer.is_due() or not self._takeover_end.is_due()
        suspects = self._lease_suspects and is_suspects_turn and self._suspect_lock.acquire()
        count = self._sizer.retry_count
        found, seconds = self._gateway.lease(self._lease_seconds, count, suspects, self._token)
        has_suspect = bool(found) and found[0].starts > 1
        if suspects and not has_suspect:
            self._suspect_lock.release()
        if not found:
            now = clock.monotonic()
            interval = self._settings.check_seconds
            next_poll = now + interval
            if now < next_scan <= next_poll:  # share one wake-up with the scan
                next_poll = next_scan
            if seconds is not None:  # until the next retry is due
                if idle and seconds < 0:  # an overdue row is locked, as by a slow retry: back off
                    seconds = min(-seconds, _LEASE_SECONDS)
                next_poll = min(next_poll, now + max(seconds, 0.0))
            self._timer.due_at = next_poll
            if self._has_key_order and not has_swept:
                self._timer.due_at = min(self._timer.due_at, self._sweep_timer.due_at)
            return []
        self._state.leased(found[0].lease)
        if has_suspect:
            self._suspects_timer.reset(_SUSPECTS_SECONDS)
        successors = self._read_ahead(found)
        if successors:  # the timer stays due, so that the backlog drains
            return [*found, *successors]
        if not idle and len(found) < count:  # let due events accumulate
            self._timer.reset(min(self._settings.check_seconds, _LEASE_SECONDS))
        return list(found)

    def _sweep(self) -> bool:
        """Release the keys whose first event is gone, if that is due. Return whether it was."""
        if not self._sweep_timer.is_due():
            return False
        started = clock.monotonic()
        any_blocked = self._gateway.query(self._ledger.key_backlog.sweep)
        # Without Order.KEY handlers, only another release of the consumer can have blocked a key.
        if self._has_key_order or any_blocked:
            self._sweep_timer.reset((clock.monotonic() - started) * _SWEEP_DELAY_FACTOR)
        else:
            self._sweep_timer.reset(_UNUSED_SWEEP_SECONDS)
        return True

    def _read_ahead(self, found: list[LeasedRetry]) -> list[LeasedRetry]:
        """Return the events that are parked behind `found`. A suspected poison message stays alone."""
        # With concurrency, events that wait for their key do not delay the others.
        limit = self._settings.batch_size if self._settings.concurrency > 1 else self._sizer.count
        per_key = min(_READ_AHEAD, limit // len(found))
        may_have_successors = self._has_key_order or any(row.reason == KEY_BLOCKED for row in found)
        if not (per_key and may_have_successors) or found[0].starts > 1:
            return []
        return self._gateway.query(self._ledger.key_backlog.read_ahead, found, per_key)
