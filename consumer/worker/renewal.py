"""Keep a worker's claims, leases and checkpoints alive while its own thread runs a handler.

The threads need the GIL, so a C extension that holds it for too long lets them expire.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import RUNNING, UNSTARTED, Deliveries
from consumer.worker.key_order.lanes import LaneOwnership
from consumer.worker.restores.checkpoints import CHECKS_PER_TAKEOVER, Checkpointer
from outbox import clock
from outbox.errors import DatabaseUnavailable, StaleConsumer, TransportError
from outbox.loggers import Logger
from outbox.scheduler import Scheduler

_log = Logger("consumer.claims")

#: Renewals per claim period.
_RENEWALS = 3
#: Delay after a failure.
_RETRY_SECONDS = 1.0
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
        is_stalled: Callable[[], bool],
    ) -> None:
        self._deliveries = deliveries
        self._checkpointer = checkpointer
        self._is_stalled = is_stalled
        self._was_suspended = False  # at the last renewal of the claims
        self._lost: set[tuple[str, str]] = set()  # stream and receipt of the lost claims that were already logged
        self._closed = threading.Event()
        self._redis = _Tasks("renew-claims", deliveries, self._closed)
        self._postgres = _Tasks("renew-leases", deliveries, self._closed)
        self._checkpoints = _Tasks("renew-checkpoints", deliveries, self._closed)
        seconds = context.settings.claim_seconds / _RENEWALS
        self._redis.every(seconds, "renew claims", self._renew_claims)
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
        if self._was_suspended and not self._is_stalled():  # the thread may have ended before it saw the progress
            self._was_suspended = False
        self._redis.start()
        self._postgres.start()
        self._checkpoints.start()

    def close(self) -> None:
        """Stop permanently. A task in progress is not awaited."""
        self._closed.set()

    def _touch_checkpoints(self) -> None:
        if self._deliveries.has(RUNNING):
            self._checkpointer.touch()

    def _unless_suspended(self, renew: Callable[[], None]) -> None:
        if not self.is_suspended:
            renew()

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
    """Periodic tasks in a thread that exists only while deliveries are owned."""

    def __init__(self, name: str, deliveries: Deliveries, closed: threading.Event) -> None:
        self._name = name
        self._deliveries = deliveries
        self._scheduler = Scheduler()
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self._closed = closed

    def every(self, seconds: float, purpose: str, task: Callable[[], None]) -> None:
        def attempt() -> float | None:
            try:
                task()
            except Exception as error:
                text = "cannot %s; will retry: %s"
                if self._closed.is_set() or isinstance(error, _OUTAGES):
                    _log.debug(text, purpose, error, extra={"action": "not_renewed"})
                else:
                    _log.error(text, purpose, error, extra={"action": "not_renewed"}, exc_info=error)
                return min(seconds, _RETRY_SECONDS)
            return None

        self._scheduler.every(seconds, attempt)

    def start(self) -> None:
        with self._lock:
            if self._thread is None:
                self._scheduler.postpone()
                thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                thread.start()
                self._thread = thread

    def _run(self) -> None:
        while not self._closed.wait(self._scheduler.due_at - clock.monotonic()):
            with self._lock:
                if not self._deliveries.has(RUNNING, *UNSTARTED):
                    self._thread = None
                    return
            self._scheduler.run_due()
