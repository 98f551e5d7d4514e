"""A worker that dies after it was asked to stop has not crashed: a platform kills the workers that drain too slowly.

A delivery is counted when it is fetched, so the stopping worker takes that back in advance. It keeps its claims and
leases, so that no other worker starts what it still runs.

* It lowers the count of each claim, as a release would.
* It cannot lower the count of a lease, because the handler's transaction locks the row. It records its token in Redis
  instead, and the worker that leases the row next lowers the count.

Earlier crashes still count, and so does this death if Redis loses the record. A time limit ends a process without a
stop request, so it counts too. A request that a handler may have caused is not recorded:

* The process has a supervisor that is not stopping. A deployment signals the supervisor, whereas a memory monitor
  signals only the process that it is about to kill.
* The process has just been frozen for so long that a liveness probe fails, as when C code holds the GIL.
"""

from __future__ import annotations

import math

from consumer.ledger import LeasedRetry
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import FINISHED, RUNNING, Deliveries, State
from consumer.worker.sources import leased
from outbox import clock
from outbox.errors import StreamUnusable, TransportError


class StopRecorder:
    """Records that this worker was asked to stop."""

    def __init__(self, context: WorkerContext, deliveries: Deliveries) -> None:
        self._context = context
        self._deliveries = deliveries
        self._states: tuple[State, ...] = tuple(State)
        self._responded_at = clock.monotonic()
        self._freeze_ended_at = -math.inf

    def mark_responsive(self) -> None:
        """Call after a fetch, so that the idle time before it does not count as a freeze."""
        self._responded_at = clock.monotonic()

    def record(self) -> None:
        """From any thread; records nothing before a stop request. Idempotent. Raises TransportError.

        Call it regularly while deliveries are owned, because a long pause between calls counts as a freeze.
        """
        context = self._context
        was_frozen = self._check_for_freeze()
        if not context.stopping.is_set() or context.state.would_be_replaced or was_frozen:
            return
        self._deliveries.uncount_claims(*self._states)
        self._states = RUNNING, FINISHED  # a repetition renews the claims, and those that will not start must expire
        if leased(self._deliveries.of(*State)):
            context.transport.stops.add(context.consumer.name, context.token)

    def _check_for_freeze(self) -> bool:
        """Return whether a freeze of over the standstill time has ended within that time."""
        limit = self._context.settings.standstill_seconds
        now = clock.monotonic()
        if now - self._responded_at > limit:
            self._freeze_ended_at = now
        self._responded_at = now
        return now - self._freeze_ended_at <= limit


def release_if_interrupted(context: WorkerContext, suspect: LeasedRetry) -> bool:
    """Release the suspect if a stopped worker had its previous lease, so that neither lease counts.

    Returns:
        Whether it was released.

    Raises:
        TransportError: The suspect has its previous lease again, so that a later call decides.
        DatabaseUnavailable: PostgreSQL failed.
    """
    if suspect.previous_lease is None:
        return False
    gateway = context.gateway
    reset = gateway.ledger.retries.reset
    try:
        was_stopped = context.transport.stops.has(context.consumer.name, suspect.previous_lease)
    except StreamUnusable:  # the refusal may be permanent, and the other worker could not write its record either
        return False
    except TransportError:
        gateway.query(reset, suspect, suspect.previous_lease, suspect.starts - 1)
        raise
    if was_stopped:
        gateway.query(reset, suspect, None, suspect.starts - 2)
    return was_stopped
