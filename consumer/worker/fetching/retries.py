"""Lease the retries and parked events that are due.

After a lease that finds nothing, the next one is planned only if an event is due within CONSUMER_CHECK_SECONDS.
Otherwise the worker's `Poller` watches for one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from consumer.ledger import KEY_BLOCKED, LeasedRetry
from consumer.ledger.polls import Findings
from consumer.worker.batch_size import BatchSizer
from consumer.worker.context import WorkerContext
from consumer.worker.polling import Poller
from consumer.worker.sources import RETRIES
from consumer.worker.stops import release_if_interrupted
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


class RetryPoller:
    """Leases due events, including suspected poison messages if `suspects` is set."""

    def __init__(self, context: WorkerContext, poller: Poller, sizer: BatchSizer, suspects: bool) -> None:
        self._context = context
        self._settings = context.settings
        self._state = context.state
        self._pace = context.pace
        self._gateway = context.gateway
        self._poller = poller
        self._sizer = sizer
        self._lease_suspects = suspects
        self._suspect_lock = context.suspect_lock
        self._token = context.token
        self._timer = Timer()
        self._wake_timer = Timer()
        self._consumer = context.consumer
        self._ledger = context.gateway.ledger
        self._has_key_order = context.consumer.has_key_order
        self._sweep_timer = Timer()  # while a key is blocked and no lease is due
        self._sweep_delay = Timer()  # no sweep runs before it is due
        self._suspects_timer = Timer(clock.monotonic() + _SUSPECTS_SECONDS)
        self._takeover_end = Timer()  # until then, suspects do not wait for `_suspects_timer`
        # The lease must outlast an uninterruptible handler, so that its failure can be recorded.
        longest = context.consumer.longest_timeout_seconds
        self._lease_seconds = context.settings.claim_seconds
        if longest:
            self._lease_seconds += 2 * longest + 10
        poller.on_poll = self._plan_from

    @property
    def due_at(self) -> float:
        """The monotonic time of the next lease, or of a statement that may make events due."""
        found = self._poller.found
        due_at = self._timer.due_at
        if found.has_blocked_keys:
            due_at = min(due_at, self._sweep_timer.due_at)
        if found.has_waiting and not self._pace.is_resting:
            due_at = min(due_at, self._wake_timer.due_at)
        return due_at

    def postpone(self) -> None:
        self._timer.reset(self._settings.check_seconds)

    def poll_soon(self, idle: bool) -> float:
        """Bring the next lease forward, and return its maximum delay in seconds."""
        delay = 0.0 if idle else _LEASE_SECONDS
        self._timer.trigger(delay)
        return delay

    def expect_suspects(self) -> None:
        """Lease now, and suspects without an interval for a while: each retry that a dead worker had leased is one."""
        self._takeover_end.reset(_SUSPECTS_SECONDS)
        self._timer.trigger()

    def lease(self, idle: bool, except_topics: Sequence[str]) -> list[Delivery]:
        """Lease due events."""
        self._wake_handled()
        has_swept = self._sweep()
        if not self._timer.is_due():
            return []
        is_suspects_turn = idle or self._suspects_timer.is_due() or not self._takeover_end.is_due()
        suspects = self._lease_suspects and is_suspects_turn and self._suspect_lock.acquire()
        count = self._sizer.count(RETRIES)
        while True:
            found, seconds = self._gateway.lease(self._lease_seconds, count, suspects, self._token, except_topics)
            if not (found and release_if_interrupted(self._context, found[0])):  # a suspect is leased alone
                break
        has_suspect = bool(found) and found[0].starts > 1
        if suspects and not has_suspect:
            self._suspect_lock.release()
        if not found:
            if idle and seconds is not None and seconds < 0:  # an overdue row is locked, as by a slow retry: back off
                seconds = min(-seconds, _LEASE_SECONDS, self._settings.check_seconds)
            self._plan(seconds)
            if self._has_key_order and not has_swept:
                self._timer.due_at = min(self._timer.due_at, self._sweep_delay.due_at)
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

    def _plan_from(self, found: Findings) -> None:
        if self._timer.due_at == math.inf:
            self._plan(found.due_seconds)

    def _plan(self, due_seconds: float | None) -> None:
        if due_seconds is None or due_seconds > self._settings.check_seconds:
            self._timer.due_at = math.inf
        else:
            self._timer.reset(max(due_seconds, 0.0))

    def _wake_handled(self) -> None:
        """Wake the parked events that this worker can handle, if that is due."""
        if not (self._poller.found.has_waiting and self._wake_timer.is_due()):
            return
        self._wake_timer.reset(_WAKE_SECONDS)
        table = self._consumer.handler_table
        types = None if self._consumer.has_catch_all else table.unbound_types()
        digests = table.payload_digests().values()
        wake = self._ledger.retries.wake_types
        woken = self._gateway.query(wake, types, _WAKE_LIMIT, digests, table.bound_types())
        if table.ignores_others:
            woken += self._gateway.query(wake, None, _WAKE_LIMIT, digests, (), table.topics)
        if woken:
            self._timer.trigger()  # before a worker that cannot handle them parks them again

    def _sweep(self) -> bool:
        """Release the keys whose first event is gone, if that is due. Return whether it was."""
        has_blocked_keys = self._poller.found.has_blocked_keys
        if self._timer.is_due():  # this worker may have blocked a key since the last poll
            is_needed = has_blocked_keys or self._has_key_order
        else:
            is_needed = has_blocked_keys and self._sweep_timer.is_due()
        if not (is_needed and self._sweep_delay.is_due()):
            return False
        started = clock.monotonic()
        if self._gateway.query(self._ledger.key_backlog.sweep):
            self._timer.trigger()
        delay = (clock.monotonic() - started) * _SWEEP_DELAY_FACTOR
        self._sweep_delay.reset(delay)
        self._sweep_timer.reset(max(delay, self._settings.check_seconds))
        return True

    def _read_ahead(self, found: list[LeasedRetry]) -> list[LeasedRetry]:
        """Return the events that are parked behind `found`. A suspected poison message stays alone."""
        # With concurrency, events that wait for their key do not delay the others.
        limit = self._settings.batch_size if self._settings.concurrency > 1 else self._sizer.count(RETRIES)
        per_key = min(_READ_AHEAD, limit // len(found))
        may_have_successors = self._has_key_order or any(row.reason == KEY_BLOCKED for row in found)
        if not (per_key and may_have_successors) or found[0].starts > 1:
            return []
        return self._gateway.query(self._ledger.key_backlog.read_ahead, found, per_key)
