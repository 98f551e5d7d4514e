"""The interface between `UnitRunner` and an engine: `own` without ``database``, and `joined` with it.

For each unit, the runner calls::

    begin; write the bookkeeping on `raw`
    invocation; Invocation.call
    commit, or rollback after an error
    Invocation.close

A commit that is not durable is lost, together with its ledger row, if PostgreSQL crashes before the next flush.
`barrier` forces that flush. ``tests/consumer/processing/test_contract.py`` runs against both engines.
"""

from __future__ import annotations

import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from consumer.handlers import Registered
from consumer.handlers.table import CATCH_ALL
from consumer.ledger import Connection, InsertResult, Ledger
from consumer.ledger.processed import Insert
from consumer.ledger.session import limit_statements
from consumer.processing.containment import timeouts
from consumer.processing.outcomes import JobResult
from consumer.processing.planning import Unit
from outbox.envelope import Envelope


class Invocation(Protocol):
    """One handler call in an open transaction."""

    @property
    def escaped(self) -> bool:
        """Whether the handler ended the transaction in a way that could not be refused, and so may have committed."""

    @property
    def has_after_commit_hooks(self) -> bool: ...

    def call(self, events: Sequence[Envelope], overdue: Callable[[], object], *, is_job: bool = False) -> JobResult:
        """Call the handler, run the before-commit hooks and flush its session.

        Args:
            overdue: Called from another thread if the handler has timed out and cannot be interrupted.

        Raises:
            HandlerTimeout: The handler exceeded its timeout.
            HandlerMisuse: It ended or aborted the transaction, left work running, or tried to exit the process.
            Exception: Anything that the handler raised.
        """

    def close(self, *, committed: bool | None) -> list[Exception]:
        """Run the hooks that follow the transaction (none if its outcome is unknown), and return their errors."""


class Transactions(ABC):
    """Begins and ends one transaction at a time. It takes a connection when it needs one, and keeps it until `close`.

    Errors of the engine's own statements are psycopg's, whatever the driver.

    Attributes:
        raw: Executes ledger statements in the open transaction.
        always_needs_barrier: Even a durable commit must pass the barrier before it is acknowledged.
        owns_connection: Handlers run on the consumer's connection, where session settings would reach later events.
        is_reused: The connection was used before this transaction, so an error on it does not prove an outage.
    """

    raw: Connection
    always_needs_barrier = False
    owns_connection = False
    is_reused = False

    @property
    @abstractmethod
    def is_connected(self) -> bool:
        """False once the connection of the latest transaction has been lost or discarded."""

    @property
    def is_chained(self) -> bool:
        """Whether the last commit began the next transaction, and that is still open."""
        return False

    @abstractmethod
    def begin(self, unit: Unit) -> InsertResult | None:
        """Begin a unit's transaction. If this also executes the unit's `first_statement`, return its result.

        Raises:
            DatabaseUnavailable: No connection can be had, or `abort` was called.
        """

    @abstractmethod
    def invocation(self, handler: Registered) -> Invocation:
        """Prepare a handler call in the open transaction."""

    @abstractmethod
    def commit(self, journal: Sequence[Insert], *, durable: bool, following: Unit | None) -> None:
        """Execute `journal` and commit. The same round trip may begin the transaction of `following`.

        Raises:
            psycopg.Error: The transaction failed or, if `is_connected` is now false, it may have committed.
        """

    @abstractmethod
    def rollback(self) -> None:
        """Roll back any open transaction. If that fails, discard the connection, which has the same effect."""

    @abstractmethod
    def after_transaction(self) -> AbstractContextManager[None]:
        """Return the context for the hooks and log handlers that follow a transaction."""

    @abstractmethod
    def barrier(self, ids: Sequence[uuid.UUID], *, after_cancellations: bool = False) -> Mapping[uuid.UUID, str]:
        """Roll back, make every commit so far durable, and return the outcome of each event that is in the ledger.

        The rows are checked because the server may have crashed or failed over since their commits. Behind a pooler,
        that does not even close the connection.

        Args:
            after_cancellations: First wait for a cancellation in progress, whose rows are not visible yet.
        """

    @abstractmethod
    def close(self) -> None:
        """Roll back and return the connections to their pools."""

    @abstractmethod
    def disconnect(self) -> None:
        """Discard the connections."""

    def repeat(self, run_next: Callable[[], bool]) -> None:
        """Call `run_next`, and again while it returns True. An engine may stop earlier."""
        while run_next():
            pass

    def check_same_server(self) -> None:  # noqa: B027
        """Raise DatabaseUnavailable if commits and the barrier reach different databases, as after a failover."""

    def check_writable(self) -> None:  # noqa: B027
        """Raise DatabaseUnavailable unless the ledger accepts writes."""

    def abort(self) -> None:  # noqa: B027
        """From another thread: make PostgreSQL roll back the open transaction, and refuse to begin another."""


def first_statement(ledger: Ledger, unit: Unit, lock_seconds: float) -> Insert | None:
    """Return the one statement that prepares a single event for its handler. Other units need `Bookkeeper`."""
    item = unit[0]
    key = item.ordering_key
    if len(unit) > 1 or item.event is None or not item.is_runnable:
        return None
    if row := item.leased_retry:
        if key is None or item.entity:
            return None
        return ledger.processed.insert_from_backlog(item.event.id, key, row, lock_seconds)
    if key:
        return ledger.processed.insert_keyed(item.event.id, key, lock_seconds)
    if item.entity is None:
        return ledger.processed.insert_one(item.event.id, lock_seconds)
    if CATCH_ALL in item.sharing_types:  # only the stored versions show which types it covers
        return None
    return ledger.processed.insert_versioned(item.event, item.entity, item.origin, item.sharing_types, lock_seconds)


def statement_limit(handler: Registered | None) -> list[str]:
    """Return the statement that backs up the handler's timeout on the server, if it has one."""
    if handler is None or handler.timeout_seconds is None:
        return []
    return [limit_statements(timeouts.statement_seconds(handler.timeout_seconds))]
