"""Leave the event's transaction for a block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from consumer.processing.failures import errors
from consumer.processing.lending import database, leftovers
from consumer.processing.lending.loan import is_separate
from consumer.processing.lending.other_connections import is_intended
from outbox import clock
from outbox.errors import HandlerMisuse


@contextmanager
def separate_transaction() -> Iterator[None]:
    """Within the block, new sessions and connections are outside the event's transaction, and really commit.

    Use it for rows that must survive a failure, such as an audit log. A retry repeats its writes, and it does not see
    the handler's. It also applies to a scoped session, Flask's ``db.session`` and Django's ORM. It does nothing
    outside a handler's transaction, and in a `Rehearsal` on SQLite. Inside a test's transaction, the sessions of
    ``database`` stay in that transaction.

    Only within the block can a handler commit a write to the event's database through another engine or Django alias.
    After a failed attempt, a task or thread that has its context can use the database only within this block.

    Raises:
        HandlerMisuse: The block waited for a lock for 5 seconds.
    """
    scope = database.active_scope()
    if scope is None and leftovers.current_attempt.get():  # a leftover's connections are already its own
        with _marked(is_separate):
            yield
        return
    # A test's transaction and SQLite have no second connection that could commit meanwhile, and be cleaned up.
    if scope is None or is_separate.get() or scope.loan.driver.is_in_test or not scope.loan.driver.is_postgresql:
        with _marked(is_intended):
            yield
        return
    started = clock.monotonic()
    try:
        with _marked(is_intended), _marked(is_separate), scope.separate():
            yield
    except Exception as error:
        has_waited = clock.monotonic() - started >= database.SEPARATE_LOCK_SECONDS
        if has_waited and errors.sqlstate(error) == errors.LOCK_TIMEOUT:  # which would be retried indefinitely
            raise HandlerMisuse(
                "a statement in separate_transaction() timed out waiting for a lock. The event's transaction keeps its "
                "locks until the handler returns, so the block cannot change rows that the handler has changed"
            ) from error
        raise


@contextmanager
def _marked(flag: ContextVar[bool]) -> Iterator[None]:
    token = flag.set(True)
    try:
        yield
    finally:
        flag.reset(token)
