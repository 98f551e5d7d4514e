"""The barrier, which stands between COMMIT and the acknowledgement.

A commit that has not waited for the disk is lost, together with its ledger row, if PostgreSQL crashes. The barrier is
one transaction on the consumer's own connection. It locks the ledger rows of the finished events, so its own COMMIT
flushes every earlier commit of the server. A missing row shows a lost commit, whose event runs again instead of being
acknowledged. Nothing else would show it, because behind a pooler a crash does not even close the connection.

`Durability` decides when a fetch needs the barrier.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import psycopg

from consumer.ledger.statements import LOCK_TIMEOUT_SECONDS
from consumer.processing.bookkeeping import LockWait
from consumer.processing.failures.reporting import Reporter
from consumer.processing.outcomes import DUPLICATE, LOCKED, Item
from consumer.processing.transactions import Transactions

#: `Gateway.execute_barrier`, or its substitute in a rehearsal.
Execute = Callable[..., Sequence[str | None]]


class Barrier:
    """Runs the barrier, and applies its result to the items. Thread-safe. Its methods raise DatabaseUnavailable."""

    def __init__(self, execute: Execute, lock_wait: LockWait, reporter: Reporter) -> None:
        self._execute = execute
        self._lock_wait = lock_wait
        self._reporter = reporter

    def confirm(self, transactions: Transactions, items: Sequence[Item], *, search_duplicates: bool = False) -> bool:
        """Make the items' outcomes durable, and take back those that were lost. Return whether any outcome changed.

        Durable commits are checked too, because a promoted standby may lack them. With `search_duplicates`, items that
        have not run are looked up as well, and settled if they are already in the ledger.
        """
        checked = [item for item in items if item.is_checked_by_barrier and item.outcome is not LOCKED]
        if not search_duplicates:
            checked = [item for item in checked if item.outcome]
        if not checked:
            return False
        transactions.yield_to_barrier()
        # Only a handler's settings justify a second attempt. After a restart, an outage spares the worker a gap,
        # because it verifies its checkpoints before these items are finished.
        stored = self._pass(checked, self._lock_wait.seconds, may_repeat=transactions.owns_connection)
        lost = [item for item in checked if item.outcome and item not in stored]
        duplicates = [item for item in stored if item.outcome is None and not item.in_doubt]
        if lost:
            _check_same_server(transactions)
        for item in checked:
            item.ledger_outcome = stored.get(item)
            item.awaits_barrier = False
        for item in duplicates:
            item.outcome = DUPLICATE
        for item in lost:
            with transactions.after_transaction():
                self._reporter.commit_lost(item)
            item.outcome = LOCKED if item.reverted else None  # it runs again only once
            item.reverted = True
        return bool(lost or duplicates)

    def confirm_delayed(self, items: Sequence[Item]) -> bool:
        """Run the barrier that `AcknowledgementDelay` has put off, if any. Return whether it finds every commit."""
        checked = [item for item in items if item.awaits_barrier]
        if not checked:
            return True
        stored = self._pass(checked, LOCK_TIMEOUT_SECONDS, may_repeat=True)
        lost = [item for item in checked if item not in stored]
        for item in lost:
            self._reporter.commit_lost(item)
        return not lost

    def skip_finished_jobs(self, transactions: Transactions, items: Sequence[Item]) -> None:
        """Mark as DUPLICATE each job that the ledger durably shows as finished, cancelled or scheduled elsewhere."""
        transactions.yield_to_barrier()
        for item, outcome in self._pass(items, self._lock_wait.seconds, after_cancellations=True).items():
            # A retry that is refused admission still needs the transaction that deletes its row.
            if not (item.leased_retry and (outcome == "waiting" or item.needs_admission)):
                item.outcome = DUPLICATE
                item.ledger_outcome = outcome

    def _pass(
        self, items: Sequence[Item], lock_seconds: float, *, may_repeat: bool = False, after_cancellations: bool = False
    ) -> dict[Item, str]:
        """Return the outcome in the ledger of each item that has a row."""
        ids = {item: item.event.id for item in items if item.event}
        outcomes = self._execute(
            list(ids.values()), lock_seconds, after_cancellations=after_cancellations, may_repeat=may_repeat
        )
        return {item: outcome for item, outcome in zip(ids, outcomes, strict=True) if outcome}


def _check_same_server(transactions: Transactions) -> None:
    """Rows are also missing if the handlers' connection reaches another server. Running again would not help then."""
    while True:
        try:
            transactions.check_same_server()
            return
        except psycopg.Error as error:
            transactions.reconnect_or_raise(error)
