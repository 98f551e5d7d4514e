"""The owner of a worker's deliveries. No other class acknowledges, releases or renews one.

INTERNALS.md has a diagram of the states. Another thread may release a delivery at any time, so a
transition skips the deliveries that are no longer owned. Any other illegal transition raises RuntimeError.

Ownership only avoids wasted work. The ledger applies each event once, so a worker that has lost a claim or a lease can
safely finish.
"""

from __future__ import annotations

import enum
import math
import threading
import uuid
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

from consumer.ledger import LeasedRetry
from consumer.processing.barrier import Barrier
from consumer.processing.outcomes import DUPLICATE, LOCKED, PARKED, STALE, Item
from consumer.worker.context import WorkerContext
from consumer.worker.restores.checkpoints import Checkpointer
from consumer.worker.sources import claimed, leased
from outbox.errors import DatabaseUnavailable, TransportError
from outbox.loggers import Logger
from outbox.scheduler import Timer
from outbox.transport import Delivery, Settled

_log = Logger("consumer.worker")


class State(enum.Enum):
    """The state of an owned delivery."""

    PREFETCHED = enum.auto()  # read ahead, and not yet admitted
    FETCHED = enum.auto()  # waits for a handler
    RUNNING = enum.auto()  # passed to a processor
    BLOCKED = enum.auto()  # waits for a row that another transaction has locked
    SUSPECT = enum.auto()  # may have crashed a process, and waits to run alone
    FINISHED = enum.auto()  # has a durable outcome, and waits for its acknowledgement


PREFETCHED, FETCHED, RUNNING, BLOCKED, SUSPECT, FINISHED = State
UNSTARTED = PREFETCHED, FETCHED, BLOCKED, SUSPECT


class Deliveries:
    """The deliveries that a worker owns, in the order of their arrival. Thread-safe.

    Methods that reach a server raise TransportError or DatabaseUnavailable.
    """

    def __init__(self, context: WorkerContext, checkpointer: Checkpointer, barrier: Barrier) -> None:
        self._barrier = barrier
        self._group = context.consumer.name
        self._name = context.name
        self._transport = context.transport
        self._context = context
        self._gateway = context.gateway
        self._checkpointer = checkpointer
        self._delay = context.acknowledgement_delay
        self._acknowledgement = Timer(math.inf)  # of the finished deliveries
        self._lock = threading.RLock()  # guards the dictionaries; never held during a request
        self._deliveries: dict[int, Delivery] = {}  # by id(delivery), like the next two
        self._states: dict[int, State] = {}
        self._finished: dict[int, Item] = {}
        self._unreleased: list[Delivery] = []  # their release failed during shutdown, and the next one repeats it
        self._claims_lock = threading.Lock()  # prevents renewing a claim that was just released

    @property
    def due_at(self) -> float:
        """The monotonic time at which the finished deliveries must be acknowledged."""
        return self._acknowledgement.due_at

    def has(self, *states: State) -> bool:
        with self._lock:
            return any(state in self._states.values() for state in states)

    def of(self, *states: State) -> list[Delivery]:
        """Return the deliveries that are in one of `states`."""
        with self._lock:
            return [self._deliveries[number] for number, state in self._states.items() if state in states]

    def add(self, deliveries: Sequence[Delivery], state: State = FETCHED) -> None:
        numbers = list(map(id, deliveries))
        with self._lock:
            if not self._states.keys().isdisjoint(numbers):
                raise RuntimeError("a delivery is already owned")
            self._deliveries.update(zip(numbers, deliveries, strict=True))
            self._states.update(dict.fromkeys(numbers, state))

    def start(self, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Return those that may start."""
        return self._move(deliveries, (FETCHED,), RUNNING)

    def put_back(self, deliveries: Sequence[Delivery]) -> None:
        """Make deliveries wait for a handler again, in their original places."""
        self._move(deliveries, (RUNNING, BLOCKED, SUSPECT), FETCHED)

    def block(self, deliveries: Sequence[Delivery]) -> None:
        self._move(deliveries, (FETCHED, RUNNING), BLOCKED)

    def forget(self, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Stop owning deliveries without telling a server, and return those that were owned."""
        with self._lock:
            owned = [delivery for delivery in deliveries if self._states.pop(id(delivery), None)]
            for number in map(id, owned):
                del self._deliveries[number]
                self._finished.pop(number, None)
        return owned

    def finish(self, items: Sequence[Item]) -> None:
        """Make items with a durable outcome FINISHED, and stop owning those that need no acknowledgement."""
        done = {id(item.delivery): item for item in items if item.outcome is not LOCKED and not item.leased_retry}
        others: list[Item] = []  # locked, or leased from PostgreSQL
        if len(done) < len(items):
            others = [item for item in items if id(item.delivery) not in done]
        with self._lock:
            finished = self._move([item.delivery for item in done.values()], (FETCHED, RUNNING), FINISHED)
            self._finished.update((number, done[number]) for number in map(id, finished))
            self.forget([item.delivery for item in others])
        if finished:
            self._acknowledgement.trigger(self._delay.seconds_for(items, len(self._finished)))
        if self._context.consumer.has_queues:
            self._update_statuses(others)
        # A retry's transaction ends its lease. None ran if the retry was locked, or was read ahead and stays parked.
        unstarted = [
            item for item in others if item.outcome is LOCKED or (item.outcome is PARKED and not item.next_retry)
        ]
        self._gateway.release(leased(item.delivery for item in unstarted))
        # Locked deliveries stay pending until their claims expire. Counting them would make them poison messages.
        locked = claimed(item.delivery for item in others if item.outcome is LOCKED)
        uncounted = [replace(each, count=each.count - 1) for each in locked if each.count > 1]
        if uncounted:
            self._transport.recount(self._group, self._name, uncounted)

    def acknowledge_when_due(self) -> None:
        """Call `acknowledge`, unless every finished delivery may still wait; see `AcknowledgementDelay`."""
        if self._acknowledgement.is_due():
            self.acknowledge()

    def acknowledge(self) -> None:
        """Save a checkpoint that covers the finished deliveries, then acknowledge them, with the status of jobs.

        Those whose checkpoint could not be saved stay pending in Redis, and are later claimed and deduplicated.

        Raises:
            DatabaseUnavailable: Also if the barrier, which runs first, misses a commit. The deliveries then run again.
            StaleConsumer: See `Checkpointer.save`.
        """
        with self._lock:
            items = list(self._finished.values())
        if items:
            if not self._barrier.confirm_delayed(items):
                self._put_back_finished()
                # As after any outage, the worker then verifies its checkpoints and reads the lists of lost events.
                raise DatabaseUnavailable("PostgreSQL: the ledger lacks events that this worker has just committed")
            self._acknowledge(items)
        self._acknowledgement = Timer(math.inf)

    def retract(self) -> None:
        """After a failure of PostgreSQL, make delayed deliveries wait for a handler again, in their original places.

        The ledger skips those whose commits it still has.
        """
        if self._delay.is_active:
            self._put_back_finished()

    def _put_back_finished(self) -> None:
        self._delay.interrupt()
        with self._lock:
            self._move(self.of(FINISHED), (FINISHED,), FETCHED)
            self._finished.clear()

    def _acknowledge(self, items: Sequence[Item]) -> None:
        deliveries = [item.delivery for item in items]
        unsaved_streams = self._checkpointer.save(deliveries)
        if unsaved_streams:
            items = [item for item in items if item.delivery.stream not in unsaved_streams]
        if items and self._context.consumer.has_queues:
            statuses = [item.settled for item in items]
            self._transport.ack(self._group, [item.delivery for item in items], statuses)
        elif items:
            self._transport.ack(self._group, [item.delivery for item in items])
        self.forget(deliveries)

    def release(self, *states: State, only: Callable[[Delivery], bool] = lambda _: True) -> None:
        """Return the deliveries that are in one of `states` to the other workers at once, without counting them.

        Events that were read ahead stay while a handler runs, because its commit may pass its lease to one of them.
        """
        with self._lock:
            chosen = list(filter(only, self.of(*states)))
            if RUNNING not in states and self.has(RUNNING):
                chosen = [each for each in chosen if not (isinstance(each, LeasedRetry) and each.read_ahead_of)]
            deliveries = [*self._unreleased, *self.forget(chosen)]
            self._unreleased = []
        self.release_unowned(deliveries)

    def release_unowned(self, deliveries: Sequence[Delivery]) -> None:
        """Release deliveries that were never added, or were forgotten.

        After a failure their claims and leases expire, except that a stopping worker tries again with its next release.
        """
        try:
            try:
                if pending := claimed(deliveries):
                    with self._claims_lock:
                        self._transport.hand_back(self._group, self._name, pending)
            finally:
                self._gateway.release(leased(deliveries))
        except (TransportError, DatabaseUnavailable):
            if self._context.stopping.is_set():
                self._unreleased += deliveries
            raise

    def uncount_claims(self, *states: State) -> None:
        """Set the count of the claims in one of `states` as `release` would, but keep and renew them. Idempotent."""
        with self._claims_lock:
            if uncounted := [replace(each, count=each.count - 1) for each in claimed(self.of(*states))]:
                self._transport.recount(self._group, self._name, uncounted)

    def renew_claims(self) -> set[tuple[str, str]]:
        """Renew the claims in Redis, and return the stream and receipt of each that was lost."""
        with self._claims_lock:
            # A delayed acknowledgement also waits for a handler that has started meanwhile.
            requested = claimed(self._renewable(FINISHED))
            renewed = self._transport.renew(self._group, self._name, requested) if requested else []
        # Deliveries that are finished or no longer owned may have been acknowledged during the renewal.
        return _receipts(requested) & _receipts(self._renewable()) - _receipts(renewed)

    def renew_leases(self) -> None:
        """Renew the leases in PostgreSQL. A row lock protects a retry only during its own transaction."""
        if rows := leased(self._renewable()):
            self._gateway.query(self._gateway.ledger.retries.renew, rows, self._context.settings.claim_seconds)

    def _update_statuses(self, items: Sequence[Item]) -> None:
        """Update the Redis status of jobs retried from PostgreSQL. On failure, lookups return a stale status."""
        by_queue: dict[str, dict[uuid.UUID, Settled]] = defaultdict(dict)
        for item in items:
            if item.outcome not in (LOCKED, DUPLICATE, STALE) or item.ledger_outcome == "stale":
                with suppress(ValueError):  # an external client's entry, without a job ID
                    job = item.event.id if item.event else uuid.UUID(item.delivery.receipt)
                    by_queue[item.delivery.stream][job] = item.settled
        for queue, statuses in by_queue.items():
            try:
                self._transport.settle(queue, statuses)
            except TransportError as error:
                _log.debug("queue %s: could not update the status of %d jobs: %s", queue, len(statuses), error)

    def _renewable(self, *also: State) -> list[Delivery]:
        if self._context.stopping.is_set():  # no other delivery will start
            return self.of(RUNNING, *also)
        return self.of(RUNNING, *UNSTARTED, *also)

    def _move(self, deliveries: Sequence[Delivery], sources: Collection[State], target: State) -> list[Delivery]:
        with self._lock:
            states = self._states
            owned = [delivery for delivery in deliveries if id(delivery) in states]
            numbers = list(map(id, owned))
            illegal = [state for state in map(states.__getitem__, numbers) if state not in sources]
            if illegal:
                raise RuntimeError(f"a delivery cannot go from {illegal[0].name} to {target.name}")
            states.update(dict.fromkeys(numbers, target))
        return owned


def _receipts(deliveries: Iterable[Delivery]) -> set[tuple[str, str]]:
    return {(delivery.stream, delivery.receipt) for delivery in deliveries}
