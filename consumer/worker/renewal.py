"""Keep a worker's claims, leases and checkpoints alive while its own thread runs a handler.

The threads need the GIL, so a C extension that holds it for too long lets them expire.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import RUNNING, UNSTARTED, Deliveries
from consumer.worker.restores.checkpoints import CHECKS_PER_TAKEOVER, Checkpointer
from consumer.worker.stops import StopRecorder
from outbox import clock
from outbox.errors import DatabaseUnavailable, StaleConsumer, TransportError
from outbox.loggers import Logger
from outbox.scheduler import Scheduler

if TYPE_CHECKING:
    from consumer.worker.key_order.lanes import LaneOwnership

_log = Logger("consumer.claims")

#: Renewals per claim period.
_RENEWALS = 3
#: Delay after a failure.
_RETRY_SECONDS = 1.0
#: Interval for recording a stop request. It covers a failure, Redis losing data, and a `Worker.stop` without a drain.
_STOP_SECONDS = 1.0
#: A thread ends after this long without deliveries, so that it does not keep alive a worker that was never closed.
_IDLE_SECONDS = 60.0
_OUTAGES = TransportError, DatabaseUnavailable, StaleConsumer


class Renewal:
    """Runs its tasks while deliveries are owned.

    Claims need Redis, leases need PostgreSQL, and checkpoints need both. Each kind has a thread, so that an outage
    delays only those that depend on the server.

    A stalled worker lets its claims and leases expire, but only while another worker is active. In a general outage,
    expiry would repeat jobs that have no transaction. Releasing the claims at once could reorder events.
    """

    def __init__(
        self,
        context: WorkerContext,
        deliveries: Deliveries,
        checkpointer: Checkpointer,
        lanes: LaneOwnership | None,
        stop: StopRecorder,
        is_stalled: Callable[[], bool],
    ) -> None:
        self._deliveries = deliveries
        self._checkpointer = checkpointer
        self._stop = stop
        self._is_stalled = is_stalled
        self._was_suspended = False  # at the last renewal of the claims
        self._lost: set[tuple[str, str]] = set()  # stream and receipt of the lost claims that were already logged
        self._redis = _Tasks("renew-claims", deliveries)
        self._postgres = _Tasks("renew-leases", deliveries)
        self._checkpoints = _Tasks("renew-checkpoints", deliveries)
        seconds = context.settings.claim_seconds / _RENEWALS
        self._redis.every(seconds, "renew claims", self._renew_claims)
        self._redis.every(_STOP_SECONDS, "record the stop request", self._record_stop)
        self._checkpoints.every(
            context.settings.takeover_seconds / CHECKS_PER_TAKEOVER, "renew checkpoints", self._touch_checkpoints
        )
        self._postgres.every(seconds, "renew leases", lambda: self._unless_suspended(deliveries.renew_leases))
        if lanes:
            self._postgres.every(seconds, "renew the lease on the lanes", lambda: self._unless_suspended(lanes.keep))

    @property
    def is_suspended(self) -> bool:
        """Whether this worker leaves its deliveries and lanes to the others. Any progress ends that at once."""
        return self._was_suspended and self._is_stalled()

    def every(self, seconds: float, purpose: str, task: Callable[[], None]) -> None:
        """Add a task, which may use both servers. A Redis timeout in it delays the leases' next renewal."""
        self._postgres.every(seconds, purpose, task)

    def start(self) -> None:
        """Call after fetching deliveries."""
        if self._was_suspended and not self._is_stalled():  # the thread may be idle, and so miss the progress
            self._was_suspended = False
        self._stop.mark_responsive()
        self._redis.start()
        self._postgres.start()
        self._checkpoints.start()

    def close(self) -> None:
        """Stop permanently. A task in progress is not awaited."""
        self._redis.close()
        self._postgres.close()
        self._checkpoints.close()

    def _touch_checkpoints(self) -> None:
        if self._deliveries.has(RUNNING):
            self._checkpointer.touch()

    def _unless_suspended(self, renew: Callable[[], None]) -> None:
        if not self.is_suspended:
            renew()

    def _record_stop(self) -> None:
        if not self._checkpointer.is_replaced:  # it would renew the claims
            self._unless_suspended(self._stop.record)

    def _renew_claims(self) -> None:
        is_suspended = self._is_stalled() and self._checkpointer.has_active_peer()
        if is_suspended and not self._was_suspended:
            _log.warning(
                "no progress within CONSUMER_STANDSTILL_SECONDS: this worker's claims and lanes will expire, so that "
                "other workers take over; check its connections to PostgreSQL and the application's connection pool",
                extra={"action": "renewal_suspended"},
            )
        self._was_suspended = is_suspended
        if is_suspended or self._checkpointer.is_replaced:  # a replaced worker's handler may hang for ever
            return
        lost = self._deliveries.renew_claims()
        newly_lost = lost - self._lost
        self._lost = lost
        if newly_lost:
            _log.warning(
                "lost claim: %d deliveries were reclaimed by other workers (this process was frozen or "
                "disconnected) or lost by Redis; the ledger prevents duplicate effects; the first is %s %s",
                len(newly_lost),
                *min(newly_lost),
                extra={"action": "claim_lost", "lost": len(newly_lost)},
            )


class _Tasks:
    """Periodic tasks that run in a thread while deliveries are owned.

    Without deliveries, the thread blocks until `start`. Starting a new one would delay each event that arrives singly.
    """

    def __init__(self, name: str, deliveries: Deliveries) -> None:
        self._name = name
        self._deliveries = deliveries
        self._scheduler = Scheduler()
        self._changed = threading.Condition()  # guards the next three
        self._has_thread = False
        self._is_active = False  # deliveries were owned at the last check, or have been fetched since
        self._is_closed = False

    def every(self, seconds: float, purpose: str, task: Callable[[], None]) -> None:
        def attempt() -> float | None:
            try:
                task()
            except Exception as error:
                text = "cannot %s; will retry: %s"
                if self._is_closed or isinstance(error, _OUTAGES):
                    _log.debug(text, purpose, error, extra={"action": "not_renewed"})
                else:
                    _log.error(text, purpose, error, extra={"action": "not_renewed"}, exc_info=error)
                return min(seconds, _RETRY_SECONDS)
            return None

        self._scheduler.every(seconds, attempt)

    def start(self) -> None:
        with self._changed:
            if self._is_active or self._is_closed:
                return
            self._scheduler.postpone()
            if not self._has_thread:
                threading.Thread(target=self._run, name=self._name, daemon=True).start()
                self._has_thread = True
            self._is_active = True
            self._changed.notify()

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify()

    def _run(self) -> None:
        while self._wait_until_due():
            self._scheduler.run_due()

    def _wait_until_due(self) -> bool:
        """Wait until a task is due while deliveries are owned. Return False if the thread must end instead."""
        with self._changed:
            while not self._is_closed:
                if not self._is_active:
                    self._changed.wait(_IDLE_SECONDS)
                if not self._is_active or self._is_closed:
                    break
                self._changed.wait(self._scheduler.due_at - clock.monotonic())  # only `close` ends it early
                self._is_active = not self._is_closed and self._deliveries.has(RUNNING, *UNSTARTED)
                if self._is_active:
                    return True
            self._has_thread = False
            return False
