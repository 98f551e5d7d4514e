"""Decide whether a task or thread that has outlived its handler may use the application's database.

`aio.tasks` cancels the tasks that it attributes to the handler, but a wrapper of ``create_task`` hides them, and a
thread cannot be cancelled. If a task or thread carries the attempt's context, the attempt's outcome decides:

* Not known yet: the leftover waits for it.
* Failed, or in doubt: the leftover is refused, because the retry would repeat its writes.
* Committed: the leftover uses connections of its own. A crash would lose its writes, so this is logged.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakSet

from consumer.processing.lending.database import Scope
from consumer.processing.lending.loan import is_separate
from outbox import clock
from outbox.errors import HandlerMisuse
from outbox.loggers import Logger
from outbox.posix import register_at_fork

_log = Logger("consumer.process")

#: The longest wait for an outcome. The event's commit may itself be waiting for a lock that the leftover holds.
_OUTCOME_SECONDS = 30.0
_POLL_SECONDS = 0.005
_REMEDY = (
    "Wait for it in the handler, as a TaskGroup does, or start it in the consumer's lifespan. If its work is "
    "independent of the event, put that in `with separate_transaction():`"
)
STILL_IN_USE = (
    "the handler returned while one of its tasks or threads was still using the event's transaction. Wait for it in "
    "the handler, as a TaskGroup does, or start it in the consumer's lifespan"
)

current_attempt: ContextVar[Attempt | None] = ContextVar("joined_attempt", default=None)
#: The event types whose leftovers have been logged.
_reported: set[str] = set()
_guarded_connections: WeakSet[Any] = WeakSet()


class Attempt:
    """The context of one handler call, which its tasks and threads inherit.

    Attributes:
        has_returned: An async handler's coroutine has ended, which precedes the end of the loan.
    """

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.event_type = ""
        self.has_returned = False
        self._is_committed: bool | None = None  # until the outcome is known

    def __enter__(self) -> None:
        self._token = current_attempt.set(self)

    def __exit__(self, *_: object) -> None:
        current_attempt.reset(self._token)  # with an async driver, the worker continues in the handler's task

    def settle(self, *, is_committed: bool) -> None:
        self._is_committed = is_committed

    def admit_leftover(self) -> None:
        """Wait for the outcome, and raise `HandlerMisuse` unless it is a commit."""
        if self._is_committed is None:
            self._wait()
        if not self._is_committed:
            raise HandlerMisuse(
                f"a task or thread outlived the handler of {self.event_type!r} and cannot use the database: that "
                f"attempt has failed or its commit is in doubt, so a retry would repeat the work. {_REMEDY}"
            )
        if self.event_type in _reported:
            return
        _reported.add(self.event_type)
        _log.warning(
            "a task or thread outlived the handler of %r and uses the consumer's database. Its writes are outside "
            "the event's transaction, so nothing retries them after an error or a crash. %s",
            self.event_type, _REMEDY, extra={"action": "separate_commit"},
        )  # fmt: skip

    def _wait(self) -> None:
        """Poll, because leftovers are rare, whereas every event would pay for a condition variable."""
        deadline = clock.monotonic() + _OUTCOME_SECONDS
        while self._is_committed is None and clock.monotonic() < deadline:
            self.scope.loan.driver.sleep(_POLL_SECONDS)


def ended_attempt() -> Attempt | None:
    """Return the attempt that the calling code has outlived, unless that code is in `separate_transaction`."""
    attempt = current_attempt.get()
    if attempt is None or not attempt.scope.loan.has_ended or is_separate.get():
        return None
    return attempt


def guard_django_connections() -> None:
    """Guard every connection that Django opens, because any pool's thread may serve a leftover."""
    from django.db.backends.signals import connection_created

    connection_created.connect(_guard_django_connection)  # Django ignores a repeated receiver


def _guard_django_connection(connection: Any, **_: object) -> None:
    # Not an execute wrapper, which `record`, `delay` and COPY bypass.
    if connection not in _guarded_connections:
        _guarded_connections.add(connection)
        connection.create_cursor = partial(_create_django_cursor, connection, connection.create_cursor)


def _create_django_cursor(connection: Any, create: Callable[..., Any], name: str | None = None) -> Any:
    attempt = current_attempt.get()
    if attempt is None or connection is attempt.scope.session or is_separate.get():
        return create(name)
    # The async ORM's thread ends before the loan does, and a leftover then gets another thread and connection.
    is_leftover = attempt.has_returned or attempt.scope.loan.has_ended
    if is_leftover and connection.alias == getattr(attempt.scope.session, "alias", None):
        try:
            attempt.admit_leftover()
        except HandlerMisuse:
            connection.close()  # the refusal may have interrupted its initialization
            raise
    return create(name)


# In a forked child, nothing would settle the attempt.
register_at_fork(after_in_child=lambda: current_attempt.set(None))
