"""One handler call on a lent connection, and the hooks that follow its transaction."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import psycopg
import sqlalchemy

from consumer.handlers import Execute, Registered
from consumer.processing.aio.event_loop import run_on_loop
from consumer.processing.aio.tasks import OwningCall
from consumer.processing.calls.wrapper import (
    Contained,
    Wrapped,
    call_each,
    execute,
    own_context,
    refuse_unexecuted,
    result_of,
)
from consumer.processing.containment import timeouts
from consumer.processing.django_support import requests as django_requests
from consumer.processing.failures import errors
from consumer.processing.lending.connection import HandlerConnection, LentConnection
from consumer.processing.lending.database import Database, current_scope
from consumer.processing.lending.greenlets import outside_loop
from consumer.processing.lending.leftovers import Attempt, current_attempt
from consumer.processing.lending.loan import Hook, Loan, current_loan
from consumer.processing.outcomes import JobResult
from consumer.processing.transactions import HookFailure
from outbox.envelope import Envelope
from outbox.errors import HandlerMisuse

_T = TypeVar("_T")
_NO_SAVEPOINT = "3B001"


class HandlerInvocation:
    """Calls a handler once, and lends it the connection of `loan`.

    Args:
        commits: The caller will really commit, and will send `Loan.returned` with that commit.
    """

    def __init__(self, handler: Registered, database: Database, loan: Loan, *, commits: bool = False) -> None:
        # A timeout and a wrapper must cover all of the handler's work.
        is_covered = handler.timeout_seconds is not None or handler.around is not None
        self._leaves_work_to_commit = commits and loan.driver.uses_libpq and not is_covered
        self._handler = handler
        self.loan = loan
        loan.is_own = database.is_own
        self._scope = database.lend(loan)
        self._attempt = Attempt(self._scope)
        self._raw = HandlerConnection(loan) if handler.raw else None

    @property
    def escaped(self) -> bool:
        """Whether the handler ended the transaction without a view's knowledge, and so may have committed."""
        if self.loan.has_escaped:
            return True
        return self.loan.failure is not None and errors.sqlstate(self.loan.failure) == _NO_SAVEPOINT

    @property
    def has_after_commit_hooks(self) -> bool:
        return bool(self.loan.hooks)

    def call(self, events: Sequence[Envelope], overdue: Callable[[], object], *, is_job: bool = False) -> JobResult:
        self._overdue = overdue
        self._attempt.event_type = events[0].type
        driver = self.loan.driver
        django_requests.reset_queries(is_on_loop=driver.is_async)
        in_own_context = driver.call if driver.is_async else own_context().run  # a task has its own context
        try:
            if is_job:
                with self._scope.watch_locks(events[0]):
                    result = in_own_context(self._call_in_scope, events)
            else:
                result = in_own_context(self._call_in_scope, events)
        except Exception as error:
            self.loan.release_session_locks()
            if not self._hides_conflict(error):
                raise
        if self.loan.failure:
            self.loan.release_session_locks()
            raise self.loan.failure
        if driver.is_closed:
            raise psycopg.OperationalError("the connection was lost and the handler caught the error; let it propagate")
        return result_of(result, is_job=is_job)

    def close(self, *, committed: bool | None) -> list[HookFailure]:
        """Run the hooks of the commit or the rollback, and return their errors. A commit in doubt runs neither."""
        self._attempt.settle(is_committed=bool(committed))
        hooks: Sequence[Hook] = ()
        if committed:
            hooks = self.loan.hooks
        elif committed is False:
            hooks = self._scope.rollback_hooks()
        failures = []
        for hook in list(hooks):
            for error in call_each([partial(outside_loop, hook.context.run, self._call_hook, hook)]):
                failures.append(HookFailure(error, has_lost_work=bool(committed) and not hook.is_robust))
        if self._scope.needs_closing:
            failures += map(HookFailure, call_each([partial(self._scope.close, committed=committed)]))
        return failures

    def _hides_conflict(self, error: Exception) -> bool:
        """Whether a serialization failure has doomed the transaction, but the handler's error does not show it."""
        if self.loan.failure is None or errors.is_rejection(error):
            return False
        return errors.follows_conflict(self.loan.failure) and not errors.follows_conflict(error)

    def _call_in_scope(self, events: Sequence[Envelope]) -> object:
        handler = self._handler
        scope = self._scope
        current_scope.set(scope)
        current_loan.set(self.loan)
        argument = list(events) if handler.batch else events[0]
        # The outer `Contained` covers the application's teardown functions. The inner ones end a child that the handler
        # has forked, before the scope's exit would use the parent's connection.
        with Contained(keyboard_interrupt=self.loan.driver.is_async), self._attempt, scope:
            session = None
            if handler.around or (handler.takes_session and not handler.raw):
                session = scope.open_session(handler)
            arguments = handler.arguments(argument, self._raw or session)
            if handler.around is None:
                with Contained():
                    return self._call_function(arguments)
            with Wrapped(handler.around, argument, scope.session), Contained():
                scope.keep_options()
                result = self._call_function(arguments)
            scope.commit_session()
            return result

    def _call_function(self, arguments: Sequence[object]) -> object:
        handler = self._handler
        if self.loan.unfinished:
            self.loan.keep_settings()  # the wrapper's, which are meant for the whole call
        if handler.asynchronous:
            return self._call_async(partial(handler.function, *arguments))
        if handler.timeout_seconds is None:
            return self._finish(handler.function(*arguments))
        return timeouts.within(
            handler.timeout_seconds, lambda: self._finish(handler.function(*arguments)), self.loan.driver, self._overdue
        )

    def _call_async(self, function: Callable[[], Any]) -> object:
        call = _LendingCall(self._handler, self._overdue, self.loan)

        async def handle() -> object:
            try:
                return await call.without_leftovers(function)
            finally:
                self._attempt.has_returned = True

        async def work() -> object:
            result = await self._scope.run_async(handle)
            if result is None and self._raw is None and self._scope.session is None:
                return None
            return await self._from_task(partial(self._finish, result))

        try:
            return self._scope.wait_for_async(partial(self._wait, call, work))
        finally:
            call.stop_cancelling()

    def _finish(self, result: object) -> object:
        if isinstance(result, Execute):
            self._execute_last(result)
            result = None
        elif result is not None:
            refuse_unexecuted(result)
        self.loan.is_last_commit = self._leaves_work_to_commit
        try:
            if self._raw:
                self._raw.commit()
            if self._scope.session is not None:
                self._scope.commit_session()
        finally:
            self.loan.is_last_commit = False
        return result

    def _execute_last(self, last: Execute) -> None:
        target = self._raw or self._scope.session
        if not hasattr(target, "execute"):
            raise HandlerMisuse("the handler returned an Execute, which needs a session or raw=True")
        has_row_counts = not (self._raw or isinstance(last.parameters, Mapping))  # SQLAlchemy checks those of a list
        if has_row_counts or not self._leaves_work_to_commit:
            execute(last, target)
            return
        if self._raw:
            if not self._raw.hold_back(last.statement, last.parameters):
                execute(last, target)
            return
        if query := self._scope.driver_sql(last.statement):
            view = LentConnection(self.loan, autocommit=True)
            if view.hold_back(query, last.parameters):
                return
        target.flush()  # its statements come first, and their row counts are checked
        self.loan.may_hold_back = True
        try:
            execute(last, target)
        finally:
            self.loan.may_hold_back = False

    def _call_hook(self, hook: Hook) -> None:
        current_attempt.set(None)  # a hook has a copy of the handler's context, but is not a leftover
        if not hook.needs_loop:
            timeouts.within(self._handler.timeout_seconds, hook.function, None, self._overdue)
            return
        call = OwningCall(self._handler, self._overdue)

        async def work() -> None:
            await self._from_task(hook.function)
            await asyncio.gather(*call.owned_tasks())

        self.loan.driver.call(self._wait, call, partial(call.without_leftovers, work))

    def _wait(self, call: OwningCall, work: Callable[[], Any]) -> Any:
        """Await `work` on the event loop, from synchronous code."""

        async def contained() -> object:
            with Contained(keyboard_interrupt=True):
                return await call.run(work())

        if self.loan.driver.is_async:  # this code is already on the loop, in a greenlet
            return sqlalchemy.util.await_only(contained())
        return run_on_loop(contained())

    async def _from_task(self, work: Callable[[], _T]) -> _T:
        """Call synchronous code that uses the database."""
        if not self.loan.driver.is_async:
            return work()
        in_greenlet: Awaitable[_T] = sqlalchemy.util.greenlet_spawn(work)
        return await in_greenlet


class _LendingCall(OwningCall):
    """An async call whose timeout also reaches statements in other threads, such as those of Django's async ORM."""

    def __init__(self, handler: Registered, overdue: Callable[[], object], loan: Loan) -> None:
        super().__init__(handler, overdue)
        self._loan = loan
        self._canceller: timeouts.StatementCanceller | None = None

    def expire(self) -> None:
        super().expire()
        self._loan.failure = self._loan.failure or timeouts.timeout_error(self.timeout_seconds or 0)
        if not self._loan.driver.is_async:
            self._canceller = timeouts.StatementCanceller(self._loan.driver)

    def stop_cancelling(self) -> None:
        if self._canceller:
            with self._loan.driver.lock:  # the statement has ended
                self._canceller.stop()
