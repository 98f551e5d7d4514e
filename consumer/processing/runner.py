"""The main path: ledger row, handler, COMMIT, barrier. The worker acknowledges the deliveries afterwards.

Invariants:

* An effect and its ledger row commit together, so running an item again is always safe.
* An item that needs a transaction gets its outcome only after COMMIT, and `UnitRunner.run_units` returns only when
  every outcome is durable. The worker acknowledges only items that have an outcome.
* An `Order.KEY` item starts only after the earlier items of its key have a ledger row.
* A failure is recorded in a second transaction. If the process dies before that, the event is delivered again.
* The notice of a failed commit hook is stored before the next unit runs. After an outage, it is stored first.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass
from functools import partial

import psycopg

from consumer.handlers import Consumer, Registered
from consumer.ledger import DeadLetter
from consumer.processing.barrier import Barrier
from consumer.processing.bookkeeping import Bookkeeper, select_handler
from consumer.processing.django_support.journal import closing_statements, has_receivers
from consumer.processing.durability import Durability
from consumer.processing.failures import errors
from consumer.processing.failures.policy import hook_notice
from consumer.processing.failures.reporting import Reporter, has_log_records, in_error_scope
from consumer.processing.outcomes import APPLIED, DUPLICATE, LOCKED, READY, Cause, Item, Outcome
from consumer.processing.planning import Unit
from consumer.processing.recovery import Recovery
from consumer.processing.transactions import HookFailure, Invocation, Transactions
from consumer.processing.unit_queue import UnitQueue
from outbox import clock
from outbox.envelope.context import RestoredContext
from outbox.envelope.scope import scope_headers
from outbox.errors import DatabaseUnavailable, SettingsError
from outbox.telemetry.sentry import new_error_scope
from outbox.telemetry.tracing import HandlerSpan, is_traced

_NO_SPAN = nullcontext()


@dataclass(frozen=True, slots=True)
class Steps:
    """The owners of the steps around a handler. All runs of one worker share them."""

    consumer: Consumer
    bookkeeper: Bookkeeper
    barrier: Barrier
    recovery: Recovery
    reporter: Reporter


@dataclass(frozen=True, slots=True)
class Callbacks:
    """The worker's hooks into a run.

    Attributes:
        stopping: Checked before each unit, possibly on the event loop. If it returns True, the remaining items get no
            outcome.
        progress: Called after each unit.
        starting: Called with the items of each handler call, and with none once the call is over.
        overdue: Called from another thread with the items of a handler that cannot be interrupted.
        call_directly: Calls a job's handler without a transaction. The job is recorded before the next one starts, so
            that a crash repeats at most one call.
        admit: Called with an item that `Item.needs_admission`, while no transaction is open.
        announce: Called with items whose outcome is durable and whose entries have receivers, likewise.
        keep_notices: Stores the notices of failed commit hooks, on the consumer's own connection.
        is_outage: Called with an item's error before it is recorded. If it returns True, no attempt is counted.
    """

    stopping: Callable[[], bool] = lambda: False
    progress: Callable[[], None] = lambda: None
    starting: Callable[[Sequence[Item]], None] = lambda _: None
    overdue: Callable[[Sequence[Item]], None] = lambda _: None
    call_directly: Callable[[Item], None] | None = None
    admit: Callable[[Item], object] = lambda _: None
    announce: Callable[[Sequence[Item]], None] = lambda _: None
    keep_notices: Callable[[Sequence[DeadLetter]], None] = lambda _: None
    is_outage: Callable[[BaseException], bool] = lambda _: False


class UnitRunner:
    """Runs the items of one fetch. A unit is the items of one transaction, and usually a single event.

    Attributes:
        single_seconds: Time spent in the transactions of handlers that take one event.
        call_seconds: The part of it that was spent in successful calls of those handlers.
    """

    def __init__(
        self, items: list[Item], steps: Steps, transactions: Transactions, durability: Durability, callbacks: Callbacks
    ) -> None:
        self._items = items
        self._steps = steps
        self._transactions = transactions
        self._durability = durability
        self._callbacks = callbacks
        self._queue = UnitQueue(items, callbacks.stopping)
        self._is_traced = is_traced()
        self._latest: Outcome | None = None  # of the last unit that ran
        self._has_searched_duplicates = False
        self._with_notices = [item for item in items if item.notice]
        self.single_seconds = 0.0
        self.call_seconds = 0.0

    # --- the main path ---

    def run_units(self) -> None:
        """Give each item an outcome, unless asked to stop.

        Raises:
            DatabaseUnavailable: Acknowledge nothing, and run the same items again later.
        """
        with closing(self._transactions):
            self._pass_barrier(self._items)  # outcomes from before an outage
            self._keep_notices()
            self._queue.plan()
            while self._queue.has_work():
                if self._callbacks.call_directly and self._queue.first.needs_direct_call:
                    self._call_directly(self._callbacks.call_directly)
                    continue
                self._transactions.repeat(self._queue.first, self._run_next)
                self._pass_barrier_if_due()
                self._keep_notices()
            if self._durability.needs_barrier:
                self._pass_barrier(self._items)

    def _run_next(self) -> bool:
        """Run the next unit. Return whether another can follow at once, with no need for the barrier."""
        unit = self._queue.pop()
        started = clock.monotonic()
        first = unit[0]
        if first.failure and self._callbacks.is_outage(first.failure.error):
            first.fail(first.failure.error, Cause.TRANSIENT)
        if self._may_start(unit):
            self._run_transaction(unit)
        self._latest = first.outcome
        if first.outcome and has_receivers(first):
            self._announce(unit)
        self._transactions.end_request()
        if self._latest is not APPLIED:
            self._queue.stop_key(unit)
        seconds = clock.monotonic() - started
        first.seconds += seconds
        if first.is_single:
            self.single_seconds += seconds
        self._callbacks.progress()
        return self._latest is APPLIED and self._transactions.is_chained and self._queue.has_work()

    def _run_transaction(self, unit: Unit) -> None:
        """Insert the ledger row, call the handler and commit. If that fails, `Recovery` queues what runs instead."""
        transactions = self._transactions
        try:
            inserted = transactions.begin(unit)  # INSERT … ON CONFLICT DO NOTHING
            outcomes = self._steps.bookkeeper.write(transactions.raw, unit, inserted)
            handler, running = select_handler(unit, outcomes)
            if not running:  # as for a duplicate, whose row was already in the ledger
                self._commit(outcomes)
                return
            assert handler is not None
            invocation = transactions.invocation(handler)
        except (DatabaseUnavailable, SettingsError):
            raise
        except Exception as error:
            transactions.rollback()
            self._queue.push(self._steps.recovery.after_ledger_error(transactions, unit, error))
            return

        self._callbacks.starting(running)
        try:
            seconds = self._call_handler(handler, invocation, unit, running)
            self._commit(outcomes, invocation, seconds)
        except Exception as error:
            transactions.rollback()
            self._close_failed(invocation, running[0], outcomes)
            self._queue.push(self._steps.recovery.after_handler_error(transactions, unit, running, error))
        else:
            self._queue.call_detachable(unit, partial(self._close_committed, invocation, running))
        finally:
            self._callbacks.starting(())

    def _call_handler(self, handler: Registered, invocation: Invocation, unit: Unit, running: Unit) -> float:
        """Call the handler with the events of `running`, and return its duration in seconds."""
        for item in running:
            item.in_doubt = None  # its ledger row was inserted again, so the earlier transaction did not commit
        started = clock.monotonic()
        self._queue.call_detachable(unit, partial(self._invoke, handler, invocation, running))
        seconds = clock.monotonic() - started
        if unit[0].is_single:
            self.call_seconds += seconds
        return seconds

    def _invoke(self, handler: Registered, invocation: Invocation, running: Unit) -> None:
        consumer = self._steps.consumer
        events = [item.event for item in running if item.event]
        overdue = partial(self._callbacks.overdue, running)
        span = HandlerSpan(consumer.name, events, errors.for_span) if self._is_traced else _NO_SPAN
        headers = events[0].headers
        if handler.batch:  # its events share only their scope
            headers = scope_headers(headers)
        error_scope = new_error_scope()
        for item in running:
            item.error_scope = error_scope
        with error_scope(), span, RestoredContext(headers):
            running[0].result = invocation.call(events, overdue, is_job=consumer.has_queues)

    def _commit(
        self, outcomes: dict[Item, Outcome], invocation: Invocation | None = None, call_seconds: float = 0.0
    ) -> None:
        """Send COMMIT, and only then give the items their outcomes."""
        is_logged = has_log_records(outcomes)
        durable, following = self._plan_commit(outcomes, invocation, call_seconds, is_logged)
        try:
            self._transactions.commit(closing_statements(outcomes), durable=durable, following=following)
        except psycopg.Error as error:
            self._commit_failed(outcomes, invocation, error)
            raise
        self._durability.record_commit(outcomes, waited=durable, called_handler=invocation is not None)
        for item, outcome in outcomes.items():
            if outcome is DUPLICATE and item.in_doubt:  # it is a duplicate of this worker's own earlier commit
                item.outcome = item.in_doubt
            else:
                item.outcome = outcome
        if is_logged:
            with self._transactions.after_transaction():
                self._steps.reporter.committed(outcomes)

    def _pass_barrier(self, items: Sequence[Item], *, search_duplicates: bool = False) -> None:
        """Make the commits so far durable, and queue again each item whose commit was lost."""
        has_changed = self._steps.barrier.confirm(self._transactions, items, search_duplicates=search_duplicates)
        self._durability.record_barrier(checked_all=items is self._items)
        if has_changed:
            self._queue.plan()

    # --- around a commit ---

    def _plan_commit(
        self, outcomes: dict[Item, Outcome], invocation: Invocation | None, call_seconds: float, is_logged: bool
    ) -> tuple[bool, Unit | None]:
        """Return whether the commit waits for the disk, and the unit whose BEGIN may share its round trip."""
        first, *_ = outcomes
        has_hooks = has_receivers(first) or (invocation is not None and invocation.has_after_commit_hooks)
        following = self._queue.following()
        durable = self._durability.must_wait(
            outcomes, call_seconds=call_seconds, has_hooks=has_hooks, is_last=following is None
        )
        if has_hooks or is_logged:
            following = None  # hooks and log handlers run outside any transaction
        return durable, following

    def _commit_failed(
        self, outcomes: dict[Item, Outcome], invocation: Invocation | None, error: psycopg.Error
    ) -> None:
        """If COMMIT got no reply, it may have succeeded, so the items are in doubt and get no outcome yet.

        `Recovery` runs the unit again on a new connection, where the ledger insert decides. A conflict proves the
        commit, and the item gets the outcome that was in doubt. Otherwise the handler is called again.
        """
        if not self._transactions.is_connected:
            for item, outcome in outcomes.items():
                if outcome is not DUPLICATE:
                    item.in_doubt = outcome
        first, *_ = outcomes
        if invocation and first.handler and not first.handler.raw:  # Retry.reject_on may name SQLAlchemy's classes
            raise errors.as_sqlalchemy(error) from error

    def _close_committed(self, invocation: Invocation, running: Unit) -> None:
        if not invocation.has_after_commit_hooks:
            self._close(invocation, running[0], committed=True)
            return
        with self._transactions.after_transaction():
            failures = self._close(invocation, running[0], committed=True)
        lost = [failure.error for failure in failures if failure.has_lost_work]
        if lost and running[0].outcome is APPLIED:  # the event of an `on_dead` callback has a dead letter already
            for item in running:
                item.notice = hook_notice(item, lost[0])
            self._with_notices += running

    def _close_failed(self, invocation: Invocation, item: Item, outcomes: dict[Item, Outcome]) -> None:
        with self._transactions.after_transaction():
            if invocation.escaped:
                self._steps.reporter.transaction_ended(item)
                for each, outcome in outcomes.items():
                    each.in_doubt = outcome
            if item.in_doubt and invocation.has_after_commit_hooks:
                self._steps.reporter.hooks_skipped(item)
            self._close(invocation, item, committed=None if item.in_doubt else False)

    def _close(self, invocation: Invocation, item: Item, *, committed: bool | None) -> list[HookFailure]:
        """Run the hooks that follow the transaction, and log their failures."""
        with in_error_scope(item):
            failures = invocation.close(committed=committed)
        for failure in failures:
            self._steps.reporter.hook_failed(item, failure.error)
        return failures

    # --- between transactions ---

    def _keep_notices(self) -> None:
        if not self._with_notices:
            return
        self._transactions.yield_to_barrier()  # the notices need the same connection
        self._callbacks.keep_notices([item.notice for item in self._with_notices if item.notice])
        for item in self._with_notices:
            item.notice = None
        self._with_notices = []

    def _pass_barrier_if_due(self) -> None:
        durability = self._durability
        if self._latest is DUPLICATE and not self._has_searched_duplicates:
            # Duplicates come in runs, after a crash or a replay, so one lookup saves many transactions.
            self._has_searched_duplicates = True
            self._pass_barrier(self._items, search_duplicates=True)
        elif not self._transactions.is_connected or (durability.needs_barrier and self._queue.is_empty):
            self._pass_barrier(self._items)
        elif durability.unflushed and not self._transactions.is_chained:
            # Lost commits must run again before any later event does, and a pooler reveals a crash only to a client
            # with an open transaction.
            self._pass_barrier(durability.unflushed)

    def _may_start(self, unit: Unit) -> bool:
        """Return whether the unit gets a transaction. If not, give it its outcome."""
        first = unit[0]
        if outcome := self._queue.stopped_keys.outcome_of(first):
            self._transactions.rollback()  # the previous commit may have begun this unit's transaction
            for item in unit:
                item.outcome = outcome
            return False
        if first.stage is READY and first.needs_admission:
            self._transactions.rollback()
            try:
                self._callbacks.admit(first)  # if the job must not run, the ledger insert then finds a duplicate
            except DatabaseUnavailable as error:
                # A replaced or expired job may be redelivered while its first attempt holds the ledger row.
                if errors.sqlstate(error.__cause__ or error) != errors.LOCK_TIMEOUT:
                    raise
                first.outcome = LOCKED
                return False
        return True

    def _call_directly(self, call: Callable[[Item], None]) -> None:
        """Call a job's handler without a transaction, and leave its unit first in the queue to record the result."""
        unit = self._queue.pop()
        started = clock.monotonic()
        self._queue.call_detachable(unit, partial(call, unit[0]))
        self.single_seconds += clock.monotonic() - started
        if unit[0].outcome is None:
            self._queue.push([unit])

    def _announce(self, unit: Unit) -> None:
        with self._transactions.after_transaction():
            self._queue.call_detachable(unit, partial(self._callbacks.announce, unit))

    @property
    def is_splitting(self) -> bool:
        return self._queue.is_splitting

    def detach(self, seconds: float) -> list[Item] | None:
        """From another thread: see `UnitQueue.detach`."""
        return self._queue.detach(seconds, self._durability)
