"""Run a fetch, one transaction per unit.

Invariants:

* An effect and its ledger row commit together, so running an item again is always safe.
* An item gets its outcome only after COMMIT, and `UnitRunner.run_units` returns only when every outcome is durable.
* An `Order.KEY` item starts only after the earlier items of its key have a ledger row.
* A failure is recorded in a second transaction. If the process dies before that, the event is delivered again.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass
from functools import partial

import psycopg

from consumer.handlers import Consumer
from consumer.processing.bookkeeping import Bookkeeper
from consumer.processing.durability import Durability
from consumer.processing.failures import errors
from consumer.processing.failures.on_dead import bound_callback
from consumer.processing.failures.recovery import Recovery
from consumer.processing.failures.reporting import Reporter, has_log_records
from consumer.processing.ordering.key_order import StoppedKeys, set_aside
from consumer.processing.outcomes import APPLIED, CALLED, DEAD, DUPLICATE, LOCKED, READY, Item, Outcome
from consumer.processing.planning import Unit, plan
from consumer.processing.transactions import Invocation, Transactions
from outbox import clock
from outbox.errors import DatabaseUnavailable, SettingsError
from outbox.telemetry.tracing import HandlerSpan, is_traced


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
    """

    stopping: Callable[[], bool] = lambda: False
    progress: Callable[[], None] = lambda: None
    starting: Callable[[Sequence[Item]], None] = lambda _: None
    overdue: Callable[[Sequence[Item]], None] = lambda _: None
    call_directly: Callable[[Item], None] | None = None
    admit: Callable[[Item], object] = lambda _: None
    announce: Callable[[Sequence[Item]], None] = lambda _: None


class UnitRunner:
    """Runs the units of one fetch, each in its own transaction.

    Args:
        durable: See `Durability`.
        leaves_barrier: If every commit is durable, the caller runs the barrier; see `Item.awaits_barrier`.

    Attributes:
        single_seconds: Time spent in the transactions of handlers that take one event.
        call_seconds: The part of it that was spent in successful calls of those handlers.
    """

    def __init__(
        self,
        consumer: Consumer,
        transactions: Transactions,
        bookkeeper: Bookkeeper,
        reporter: Reporter,
        callbacks: Callbacks,
        *,
        durable: bool | None,
        leaves_barrier: bool = False,
    ) -> None:
        self._leaves_barrier = leaves_barrier
        self._consumer = consumer
        self._transactions = transactions
        self._bookkeeper = bookkeeper
        self._reporter = reporter
        self._callbacks = callbacks
        self._durability = Durability(durable=durable, has_jobs=consumer.has_queues)
        self._recovery = Recovery(consumer, transactions, bookkeeper.lock_wait, reporter)
        self._is_traced = is_traced()
        self._items: list[Item] = []
        self._queue: deque[Unit] = deque()
        self._stopped = StoppedKeys()
        self._latest: Outcome | None = None  # of the last unit that ran
        self._calling: tuple[Unit, float] | None = None  # the unit in the application's code, and since when
        self._detaching = threading.Lock()
        self.single_seconds = 0.0
        self.call_seconds = 0.0

    def run_units(self, items: list[Item]) -> None:
        """Give each item an outcome, unless asked to stop.

        Raises:
            DatabaseUnavailable: Acknowledge nothing, and run the same items again later.
        """
        self._items = items
        transactions = self._transactions
        durability = self._durability
        with closing(transactions):
            self._confirm(items)  # outcomes from before an outage
            self._plan()
            searched_duplicates = False
            while self._has_work():
                if self._callbacks.call_directly and self._queue[0][0].needs_direct_call:
                    self._call_directly(self._callbacks.call_directly)
                    continue
                transactions.repeat(self._run_next)
                if self._latest is DUPLICATE and not searched_duplicates:
                    # Duplicates come in runs, after a crash or a replay, so one lookup saves many transactions.
                    searched_duplicates = True
                    self._confirm(items, search_duplicates=True)
                elif not transactions.is_connected or (durability.needs_barrier and not self._queue):
                    self._confirm(items)
                elif durability.unflushed and not transactions.is_chained:
                    # Lost commits must run again before any later event does, and a pooler reveals a crash only to a
                    # client with an open transaction.
                    self._confirm(durability.unflushed)
            if durability.needs_barrier:
                self._confirm(items)

    # --- one unit ---

    def _run_next(self) -> bool:
        """Run the next unit. Return whether another can follow at once, with no need for the barrier."""
        unit = self._queue.popleft()
        started = clock.monotonic()
        if self._may_start(unit) and (replacements := self._run_transaction(unit)):
            self._queue.extendleft(reversed(replacements))
        first = unit[0]
        self._latest = first.outcome
        if first.outcome and first.entry and first.entry.has_receivers:
            with self._transactions.after_transaction():
                self._call_detachable(unit, partial(self._callbacks.announce, unit))
        if self._latest is not APPLIED:
            self._stop_key(unit)
        if first.is_single:
            self.single_seconds += clock.monotonic() - started
        self._callbacks.progress()
        return self._latest is APPLIED and self._transactions.is_chained and self._has_work()

    def _may_start(self, unit: Unit) -> bool:
        """Return whether the unit gets a transaction. If not, give it its outcome."""
        first = unit[0]
        if outcome := self._stopped.outcome_of(first):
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

    def _run_transaction(self, unit: Unit) -> list[Unit]:
        """Write the ledger, call the handler and commit. If that fails, return the units to run in its place."""
        transactions = self._transactions
        try:
            inserted = transactions.begin(unit)  # usually, the previous commit has already inserted the ledger row
            outcomes = self._bookkeeper.write(transactions.raw, unit, inserted)
            if outcomes[unit[0]] is DEAD and (handler := bound_callback(unit[0])):
                running = list(outcomes)
            else:
                handler = unit[0].handler
                running = [item for item in outcomes if outcomes[item] is APPLIED and item.stage is not CALLED]
            if not running:
                self._commit(outcomes)
                return []
            assert handler is not None
            invocation = transactions.invocation(handler)
        except (DatabaseUnavailable, SettingsError):
            raise
        except Exception as error:
            transactions.rollback()
            return self._recovery.after_ledger_error(unit, error)
        self._callbacks.starting(running)
        try:
            seconds = self._call_handler(invocation, unit, running)
            self._commit(outcomes, invocation, seconds)
        except Exception as error:
            transactions.rollback()
            self._close_failed(invocation, running[0], outcomes)
            return self._recovery.after_handler_error(unit, running, error)
        else:
            self._call_detachable(unit, partial(self._close_committed, invocation, running[0]))
            return []
        finally:
            self._callbacks.starting(())

    def _call_handler(self, invocation: Invocation, unit: Unit, running: Unit) -> float:
        """Call the handler with the events of `running`, and return its duration in seconds."""
        for item in running:
            item.in_doubt = None  # its ledger row was inserted again, so the earlier transaction did not commit
        started = clock.monotonic()
        self._call_detachable(unit, partial(self._invoke, invocation, running))
        seconds = clock.monotonic() - started
        if unit[0].is_single:
            self.call_seconds += seconds
        return seconds

    def _invoke(self, invocation: Invocation, running: Unit) -> None:
        events = [item.event for item in running if item.event]
        overdue = partial(self._callbacks.overdue, running)
        span = HandlerSpan(self._consumer.name, events, errors.for_span) if self._is_traced else nullcontext()
        with span:
            running[0].result = invocation.call(events, overdue, is_job=self._consumer.has_queues)

    def _commit(
        self, outcomes: dict[Item, Outcome], invocation: Invocation | None = None, call_seconds: float = 0.0
    ) -> None:
        """Commit, and only then give the items their outcomes."""
        first, *_ = outcomes
        has_hooks = invocation is not None and invocation.has_after_commit_hooks
        if first.entry and first.entry.has_receivers:
            has_hooks = True
        following = self._following()
        if self._transactions.always_needs_barrier and not self._leaves_barrier:
            self._durability.needs_barrier = True
        durable = self._durability.must_wait(
            outcomes, call_seconds=call_seconds, has_hooks=has_hooks, is_last=following is None
        )
        is_logged = has_log_records(outcomes)
        if has_hooks or is_logged:
            following = None  # hooks and log handlers run outside any transaction
        try:
            journal = []
            for item in outcomes:
                if item.entry:
                    journal += item.entry.end(item, outcomes[item])
            self._transactions.commit(journal, durable=durable, following=following)
        except psycopg.Error as error:
            if not self._transactions.is_connected:  # it may have committed
                for item, outcome in outcomes.items():
                    if outcome is not DUPLICATE:
                        item.in_doubt = outcome
            if invocation and first.handler and not first.handler.raw:  # Retry.reject_on may name SQLAlchemy's classes
                raise errors.as_sqlalchemy(error) from error
            raise
        self._durability.record_commit(outcomes, waited=durable, called_handler=invocation is not None)
        for item, outcome in outcomes.items():
            item.awaits_barrier = self._transactions.always_needs_barrier and item.is_checked_by_barrier
            if outcome is DUPLICATE and item.in_doubt:  # it is a duplicate of this worker's own earlier commit
                item.outcome = item.in_doubt
            else:
                item.outcome = outcome
        if is_logged:
            with self._transactions.after_transaction():
                self._reporter.committed(outcomes)

    def _following(self) -> Unit | None:
        """Return the next unit, if its transaction may begin in the round trip of this unit's COMMIT."""
        if not self._queue:
            return None
        unit = self._queue[0]
        if unit[0].needs_direct_call or unit[0].needs_admission:  # both precede the transaction
            return None
        return unit

    def _close_committed(self, invocation: Invocation, item: Item) -> None:
        if invocation.has_after_commit_hooks:
            with self._transactions.after_transaction():
                self._close(invocation, item, committed=True)
        else:
            self._close(invocation, item, committed=True)

    def _close_failed(self, invocation: Invocation, item: Item, outcomes: dict[Item, Outcome]) -> None:
        with self._transactions.after_transaction():
            if invocation.escaped:
                self._reporter.transaction_ended(item)
                for each, outcome in outcomes.items():
                    each.in_doubt = outcome
            if item.in_doubt and invocation.has_after_commit_hooks:
                self._reporter.hooks_skipped(item)
            self._close(invocation, item, committed=None if item.in_doubt else False)

    def _close(self, invocation: Invocation, item: Item, *, committed: bool | None) -> None:
        for error in invocation.close(committed=committed):
            self._reporter.hook_failed(item, error)

    def _call_directly(self, call: Callable[[Item], None]) -> None:
        """Call a job's handler without a transaction, and leave its unit first in the queue to record the result."""
        unit = self._queue.popleft()
        started = clock.monotonic()
        self._call_detachable(unit, partial(call, unit[0]))
        self.single_seconds += clock.monotonic() - started
        if unit[0].outcome is None:
            self._queue.appendleft(unit)

    # --- the queue of units ---

    def _plan(self) -> None:
        self._stopped.reset(self._items)
        self._queue = deque(plan([item for item in self._items if item.outcome is None]))

    def _has_work(self) -> bool:
        """Whether to run the next unit. A stop request does not keep a handler's result from being recorded."""
        if not self._queue:
            return False
        item = self._queue[0][0]
        return item.failure is not None or item.stage is CALLED or not self._callbacks.stopping()

    def _stop_key(self, unit: Unit) -> None:
        """If the unit is unfinished, keep the later items of its key from running."""
        last = unit[-1]
        self._stopped.record(last)
        same_key = (item for item in self._items if item.ordering_key == last.ordering_key)
        if last.blocks_key and not last.leased_retry and set_aside(same_key):
            self._plan()

    def _confirm(self, items: Sequence[Item], *, search_duplicates: bool = False) -> None:
        """Run the barrier, and queue again every item whose ledger row has disappeared.

        Durable commits are checked too, because a promoted standby may lack them. With `search_duplicates`, items that
        have not run are looked up as well, and settled if they are already in the ledger.
        """
        skipped: list[Outcome | None] = [LOCKED]
        if not search_duplicates:
            skipped.append(None)
        candidates = [item for item in items if item.outcome not in skipped and item.is_checked_by_barrier]
        checked = {item: item.event.id for item in candidates if item.event}
        if not checked:
            return
        while True:
            try:
                stored = self._transactions.barrier(list(checked.values()))
                ledger_outcomes = {item: stored.get(event_id) for item, event_id in checked.items()}
                lost = [item for item in checked if item.outcome and not ledger_outcomes[item]]
                if lost:
                    self._transactions.check_same_server()
                break
            except psycopg.Error as error:
                self._recovery.reconnect_or_raise(error)
        self._durability.record_barrier(checked_all=items is self._items)
        found_duplicate = False
        for item, ledger_outcome in ledger_outcomes.items():
            item.ledger_outcome = ledger_outcome
            item.awaits_barrier = False
            if item.outcome is None and ledger_outcome and not item.in_doubt:
                item.outcome = DUPLICATE
                found_duplicate = True
        for item in lost:
            with self._transactions.after_transaction():
                self._reporter.commit_lost(item)
            item.outcome = LOCKED if item.reverted else None  # it runs again only once
            item.reverted = True
        if lost or found_duplicate:
            self._plan()

    # --- slow calls ---

    def detach(self, seconds: float) -> list[Item] | None:
        """From another thread: if a call has taken `seconds`, remove the other items from the run and return them.

        Their outcomes may not be durable yet. Return None if there is no such call, or if it shares an ordering key.
        """
        with self._detaching:
            if self._calling is None:
                return None
            unit, started = self._calling
            if clock.monotonic() - started < seconds:
                return None
            staying = set(unit)
            others = [item for item in self._items if item not in staying]
            key = unit[0].ordering_key
            if key and any(item.ordering_key == key for item in others):
                return None
            self._items[:] = unit
            self._durability.unflushed = []
            self._queue.clear()
            return others

    def _call_detachable(self, unit: Unit, call: Callable[[], object]) -> None:
        """Call the application's code. Meanwhile, this thread touches no item outside `unit`, so `detach` may."""
        self._calling = unit, clock.monotonic()
        try:
            call()
        finally:
            with self._detaching:
                self._calling = None
