"""Decide what follows a transaction that failed: a rerun, a split batch, a recorded failure or an outage."""

from __future__ import annotations

from itertools import chain
from random import choice
from weakref import WeakKeyDictionary, WeakSet

from consumer.handlers import Consumer
from consumer.handlers.retry_later import requested_delay
from consumer.processing.bookkeeping import LockWait
from consumer.processing.failures import errors
from consumer.processing.failures.policy import cause_of, classified_error, may_be_batch_outage
from consumer.processing.failures.reporting import Reporter
from consumer.processing.outcomes import LOCKED, Cause, Item
from consumer.processing.planning import Part, Unit
from consumer.processing.transactions import Transactions
from outbox.errors import HandlerMisuse

#: Immediate retries after a deadlock or serialization failure.
_MAX_RERUNS = 4


class Recovery:
    """Its methods follow the rollback, and return the units to run next in place of the failed one."""

    def __init__(self, consumer: Consumer, lock_wait: LockWait, reporter: Reporter) -> None:
        self._consumer = consumer
        self._lock_wait = lock_wait
        self._reporter = reporter
        # An item keeps these through an outage, which its own handler may have caused.
        self._reruns = WeakKeyDictionary[Item, int]()  # immediate retries after a deadlock or serialization failure
        self._reconnected = WeakSet[Item]()  # it has had its one immediate retry on a new connection

    def after_handler_error(
        self, transactions: Transactions, unit: Unit, running: Unit, error: Exception
    ) -> list[Unit]:
        """Recover from an error of the handler or of its commit. `running` are the items that the handler received."""
        item = running[0]
        if requested_delay(error) is not None and not item.on_dead:
            # The whole unit: splitting it, or running its superseded versions, would call the service again.
            return _postponed(unit, error)
        leaf = classified_error(item, error)
        is_lost = errors.ends_session(leaf) or not (transactions.is_connected or isinstance(leaf, HandlerMisuse))
        if is_lost and self._consumer.has_queues and errors.exceeded_transaction_limit(error):
            is_lost = False  # the job's own duration is the cause
            self._reconnected.add(item)
        if self._take_rerun(item, leaf):
            return [unit]
        if is_lost and item not in self._reconnected:  # only a second loss says anything about this event
            transactions.disconnect()
            self._reconnected.add(item)
            return [unit]
        # An earlier handler's settings may be the cause. That is only a suspicion, so the attempt still counts.
        if transactions.owns_connection and transactions.is_reused and errors.may_be_caused_by_settings(leaf):
            transactions.disconnect()
        follows_probe = isinstance(unit, Part) and unit.follows_probe
        if may_be_batch_outage(item, error) and not (is_lost or follows_probe):
            return _probe_or_postpone(unit, running, error)
        if len(running) > 1:
            return _halves(unit, follows_probe=follows_probe)
        item.fail(error, Cause.CONNECTION if is_lost else cause_of(item, error))
        if others := [other for other in unit if other is not item]:
            return [[item], others]
        return [[item]]

    def after_ledger_error(self, transactions: Transactions, unit: Unit, error: Exception) -> list[Unit]:
        """Recover from an error of the consumer's own statements.

        Raises:
            DatabaseUnavailable: The error is an outage.
        """
        item = unit[0]
        if self._take_rerun(item, error):
            return [unit]
        timed_out = errors.timed_out(error)
        if timed_out:
            if errors.sqlstate(error) != errors.LOCK_TIMEOUT:  # possibly a handler's statement_timeout
                transactions.disconnect()
            transactions.check_writable()  # a lock on the whole table is an outage
            self._lock_wait.shorten()
        elif transactions.is_reused or errors.is_ledger_outage(error):
            transactions.reconnect_or_raise(error)
            return [unit]
        if len(unit) > 1:
            return _halves(unit)
        if not timed_out and item.failure is None:  # PostgreSQL rejects one of the event's values
            item.fail(error, Cause.EVENT)
            return [unit]
        if not timed_out:
            self._reporter.failure_not_written(item, error)
        item.outcome = LOCKED
        return []

    def _take_rerun(self, item: Item, error: BaseException) -> bool:
        """Use one of the item's immediate retries, if the error calls for it."""
        reruns = self._reruns.get(item, 0)
        if not errors.can_rerun(error) or reruns >= _MAX_RERUNS:
            return False
        self._reruns[item] = reruns + 1
        return True


def _probe_or_postpone(unit: Unit, running: Unit, error: Exception) -> list[Unit]:
    """Recover from an error in `retry_on`, which an outage or a few of the batch's events may have caused.

    One event runs alone, as a probe. If it fails too, the batch is postponed, and otherwise it is split. The probe is
    chosen at random, so that an event that always fails cannot keep the others waiting.
    """
    if len(running) == 1:
        return _postponed(unit, error)
    probe = choice(_possible_probes(running))
    others = _halves([item for item in unit if item is not probe], follows_probe=True)
    return [Part([probe], probed=others), *others]


def _possible_probes(running: Unit) -> Unit:
    """Return the items that overtake no earlier event of their key. Retries have lost their order already."""
    keys: set[str | None] = set()
    possible = []
    for item in running:
        key = item.event.key if item.event else None
        if key is None or key not in keys or item.leased_retry:
            possible.append(item)
        keys.add(key)
    return possible


def _postponed(unit: Unit, error: Exception) -> list[Unit]:
    """Fail every item of the unit and, for a probe, of the other parts, which are next in the queue."""
    probed = unit.probed if isinstance(unit, Part) else ()
    for item in chain(unit, *probed):
        item.fail(error, Cause.TRANSIENT)
    return [unit]


def _halves(unit: Unit, *, follows_probe: bool = False) -> list[Unit]:
    """Split a failed batch, to isolate the events that cause the failure."""
    middle = len(unit) // 2
    return [Part(half, follows_probe=follows_probe) for half in (unit[:middle], unit[middle:]) if half]
