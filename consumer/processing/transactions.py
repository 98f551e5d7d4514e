"""The interface between `UnitRunner` and its transactions, which a worker and a rehearsal implement.

For each unit, the runner calls::

    begin; write the bookkeeping on `raw`
    invocation; Invocation.call
    commit, or rollback after an error
    Invocation.close

``tests/consumer/processing/test_contract.py`` runs against each driver.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol

from consumer.handlers import Registered
from consumer.handlers.table import CATCH_ALL
from consumer.ledger import Connection, InsertResult, Ledger
from consumer.ledger.processed import Insert
from consumer.ledger.session import limit_statements
from consumer.processing.containment import timeouts
from consumer.processing.failures.errors import unavailable
from consumer.processing.outcomes import NO_RESULT, Item, JobResult
from consumer.processing.planning import Unit
from outbox.envelope import Envelope
from outbox.errors import DatabaseUnavailable


@dataclass(frozen=True, slots=True)
class HookFailure:
    """The error of a step that follows a transaction.

    Attributes:
        has_lost_work: The step was a commit hook on which the application relies.
    """

    error: Exception
    has_lost_work: bool = False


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

    def close(self, *, committed: bool | None) -> list[HookFailure]:
        """Run the hooks that follow the transaction (none if its outcome is unknown), and return their errors."""


@dataclass(frozen=True, slots=True)
class CopyInvocation:
    """The `Invocation` of a kept copy, whose statements need neither a session nor a particular driver."""

    apply: Callable[[Sequence[Envelope]], None]
    escaped = False
    has_after_commit_hooks = False

    def call(self, events: Sequence[Envelope], overdue: Callable[[], object], *, is_job: bool = False) -> JobResult:
        self.apply(events)
        return NO_RESULT

    def close(self, *, committed: bool | None) -> list[HookFailure]:
        return []


class Transactions(ABC):
    """Begins and ends one transaction at a time. It takes a connection when it needs one, and keeps it until `close`.

    Errors of its own statements are psycopg's, whatever the driver.

    Attributes:
        raw: Executes ledger statements in the open transaction.
        owns_connection: Handlers run on the consumer's engine, where session settings would reach its own statements.
            Otherwise, only the barrier proves that a commit has reached the consumer's database.
        is_reused: The connection was used before this transaction, so an error on it does not prove an outage.
    """

    raw: Connection
    owns_connection: bool
    is_reused = False
    _aborted = False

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

    def begin_without_unit(self) -> None:
        """Begin a transaction that has no unit, for statements on `raw` that write to the application's tables.

        Raises:
            DatabaseUnavailable: See `begin`.
        """
        raise NotImplementedError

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
    def close(self) -> None:
        """Roll back and return the connection to its pool."""

    @abstractmethod
    def disconnect(self) -> None:
        """Discard the connection."""

    def repeat(self, first: Item, run_next: Callable[[], bool]) -> None:
        """Call `run_next` for the unit of `first`, and again while it returns True. It may stop earlier."""
        while run_next():
            pass

    def end_request(self) -> None:  # noqa: B027 - optional
        """After a unit and its hooks, close the connections on which they have left session state."""

    def yield_to_barrier(self) -> None:
        """Roll back, and leave the consumer's own connection to the barrier."""
        self.rollback()
        self._refuse_if_aborted()

    def reconnect_or_raise(self, error: Exception) -> None:
        """Discard the connection after a ledger error. Only on a new connection does the error prove an outage."""
        self.disconnect()
        if not self.is_reused:
            raise unavailable(error) from error

    def check_same_server(self) -> None:  # noqa: B027
        """Raise DatabaseUnavailable if commits and the barrier reach different databases, as after a failover."""

    def check_writable(self) -> None:  # noqa: B027
        """Raise DatabaseUnavailable unless the ledger accepts writes."""

    def abort(self) -> None:
        """From another thread: make PostgreSQL roll back the open transaction, and refuse to begin another."""
        self._aborted = True

    def _refuse_if_aborted(self) -> None:
        """Call it after taking a connection, so that `abort` either sees that connection or is seen here."""
        if self._aborted:
            raise DatabaseUnavailable("this process is exiting and cannot begin a transaction")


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
    return ledger.processed.insert_versioned(item.event, item.entity, item.offered, item.sharing_types, lock_seconds)


def statement_limit(handler: Registered | None) -> list[str]:
    """Return the statement that backs up the handler's timeout on the server, if it has one."""
    if handler is None or handler.timeout_seconds is None:
        return []
    return [limit_statements(timeouts.statement_seconds(handler.timeout_seconds))]
