"""The interface to the handlers' database, which `adapters` implements for each library."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Any

from consumer.handlers import Registered
from consumer.processing.lending.drivers import Driver
from consumer.processing.lending.loan import Hook, Loan
from outbox.envelope import Envelope
from outbox.posix import register_at_fork

#: The lock timeout in `separate_transaction`. PostgreSQL cannot see that the event's transaction is waiting too.
SEPARATE_LOCK_SECONDS = 5

current_scope: ContextVar[Scope | None] = ContextVar("handler_scope", default=None)


class Database(ABC):
    """The value of ``Consumer(database=…)``, or an engine of the consumer's own.

    Attributes:
        is_own: The consumer has no ``database``; see `Loan.is_own`.
        is_async: Its connections work only on the handlers' event loop.
        serves_async_handlers: It is synchronous, but keeps its statements off that loop.
        closes_after_request: The application closes its connection after each request, which ends all session state.
    """

    is_own = False
    is_async = False
    serves_async_handlers = False
    closes_after_request = False

    @abstractmethod
    def url(self) -> str:
        """Return a connection string for the consumer's own connections."""

    @abstractmethod
    def check_out(self) -> Driver:
        """Take a connection. Raises the library's error if that fails."""

    @abstractmethod
    def log_in(self) -> None:
        """Open and close a new connection, since those in the pool may predate a change of password."""

    @abstractmethod
    def lend(self, loan: Loan) -> Scope:
        """Return the context of a handler call."""

    def request(self) -> AbstractContextManager[object]:
        """Return the context of a job without a transaction."""
        return nullcontext()

    def after_rollback(self, driver: Driver) -> None:  # noqa: B027 - optional
        """Do what follows the driver's own rollback of an open transaction."""

    def end_fetch(self) -> None:  # noqa: B027 - optional
        """Do what follows a request, after a fetch."""

    def close(self) -> None:  # noqa: B027 - optional
        """Close the idle connections that only workers use."""


class Scope(AbstractContextManager[None]):
    """A context in which the application's database is the event's transaction. Its exit ends the loan.

    Attributes:
        session: What `open_session` returned, in its synchronous form.
        needs_closing: `close` has something to do.
    """

    loan: Loan
    session: Any
    needs_closing = True

    @abstractmethod
    def open_session(self, handler: Registered) -> Any:
        """Return the handler's second argument."""

    def keep_options(self) -> None:
        """Let the execution options that the wrapper has set on `session` last until the event ends."""

    def commit_session(self) -> None:
        """Commit `session` if it is a Session in a transaction. Django commits by itself."""

    def driver_sql(self, statement: object) -> str | None:
        """Return SQL for the driver that has the same effect as executing `statement` in `session`, if there is any."""
        return None

    @abstractmethod
    def separate(self) -> AbstractContextManager[object]:
        """Return the library's part of `separate_transaction`."""

    def watch_locks(self, job: Envelope) -> AbstractContextManager[object]:
        """Return a context that fails a job whose other connections wait for its transaction, if they can be seen."""
        return nullcontext()

    async def run_async(self, call: Callable[[], Awaitable[object]]) -> object:
        """Await an async handler."""
        return await call()

    def wait_for_async(self, wait: Callable[[], object]) -> object:
        """Call the function with which the worker waits for `run_async`."""
        return wait()

    def rollback_hooks(self) -> Sequence[Hook]:
        """Return the hooks that replace `Loan.hooks` if the event's transaction is rolled back."""
        return ()

    @abstractmethod
    def close(self, *, committed: bool | None) -> None:
        """Clean up after the event's transaction and its hooks, without using the connection. None means in doubt."""


def active_scope() -> Scope | None:
    """Return the scope of the running handler. Tasks and threads can outlive it with a copy of its context."""
    scope = current_scope.get()
    if scope is None or scope.loan.has_ended:
        return None
    return scope


# A child that a handler forks must not use its parent's connection.
register_at_fork(after_in_child=lambda: current_scope.set(None))
