"""One handler call inside an open transaction, and the hooks that follow the transaction."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, TypeVar

import psycopg
import sqlalchemy

from consumer.handlers import Execute, Registered
from consumer.processing.aio.event_loop import run_on_loop
from consumer.processing.calls.without_transaction import call_without_transaction, call_without_transaction_async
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
from consumer.processing.django_support.atomic import OuterBlocks, is_atomic_wrapped
from consumer.processing.django_support.thread import serve_async_orm
from consumer.processing.outcomes import JobResult
from consumer.processing.own import sessions
from consumer.processing.own.django_orm import Aliases, DjangoScope
from consumer.processing.own.flask_sessions import refuse_lost_work
from consumer.processing.own.guard import Guard
from consumer.processing.own.text_statements import driver_sql
from consumer.processing.sql.pipeline import Statement
from outbox.envelope import Envelope
from outbox.postgres.watchdog import unproxied

_T = TypeVar("_T")


class OwnInvocation:
    """Calls a handler once. The caller then ends the transaction and calls `close`.

    Args:
        raw: The driver connection under `connection`. Only a `Rehearsal` has one that is not psycopg's.
        django: The Django databases that join the transaction.
        may_return: The caller will send `returned` with COMMIT.
    """

    def __init__(
        self,
        handler: Registered,
        connection: sqlalchemy.Connection,
        raw: Any,
        django: Aliases | None = None,
        *,
        may_return: bool = False,
    ) -> None:
        self._handler = handler
        self._connection = connection
        self._raw = raw
        # Inside any proxy, because a cursor's `connection` bypasses it.
        self._guard = Guard(unproxied(raw)) if isinstance(raw, psycopg.Connection) else None
        self._outer_blocks = OuterBlocks() if django is not None and is_atomic_wrapped() else None
        self._django = None if django is None else DjangoScope(raw, django, self._outer_blocks)
        self._session: sessions.HandlerSession | None = None
        # The timeout and the wrapper must cover the statement.
        self._may_return = may_return and handler.timeout_seconds is None and handler.around is None
        self._hook_context = contextvars.Context()  # replaced by the call's

    @property
    def returned(self) -> Statement | None:
        """The handler's `Execute`, if it has not been sent."""
        return self._guard.returned if self._guard else None

    @property
    def escaped(self) -> bool:
        return self._guard is not None and self._guard.escaped

    @property
    def has_after_commit_hooks(self) -> bool:
        if self._outer_blocks or (self._django and self._django.callbacks):
            return True
        return self._session is not None and sessions.has_after_commit_hooks(self._session)

    def call(self, events: Sequence[Envelope], overdue: Callable[[], object], *, is_job: bool = False) -> JobResult:
        self._overdue = overdue
        self._hook_context = own_context()
        return self._hook_context.run(self._call_in_scope, events, is_job)

    def _call_in_scope(self, events: Sequence[Envelope], is_job: bool) -> JobResult:
        handler = self._handler
        if not handler.transactional:
            if handler.asynchronous:
                return run_on_loop(call_without_transaction_async(handler, events[0], self._overdue))
            return call_without_transaction(handler, events[0], self._overdue)
        argument = list(events) if handler.batch else events[0]
        scoped = handler.session.scoped
        lost_work = refuse_lost_work(set())
        with self._guard or nullcontext(), Contained(), self._django or nullcontext(), lost_work:
            if scoped or handler.around or not handler.raw:
                self._session = sessions.open_session(handler.session, self._connection)
            with sessions.ScopedBinding(scoped, self._session) if scoped and self._session else nullcontext():
                if handler.around:
                    return self._call_wrapped(argument, is_job)
                return self._call_function(argument, is_job)

    def close(self, *, committed: bool | None) -> list[Exception]:
        hooks: list[Callable[[], object]] = []
        if self._outer_blocks:
            hooks.append(partial(self._within_timeout, partial(self._outer_blocks.leave, committed=committed)))
        if self._session:
            close = partial(sessions.close_session, self._session, committed=committed)
            if self._handler.asynchronous and self.has_after_commit_hooks:
                hooks.append(partial(self._run_hook_on_loop, close))
            else:
                hooks.append(partial(self._within_timeout, close))
        if self._django and self._django.callbacks and committed:
            callbacks = [self._django.drop_broken_connections, *self._django.callbacks]
            hooks += [partial(self._within_timeout, callback) for callback in callbacks]
        return call_each(partial(self._hook_context.run, hook) for hook in hooks)

    def _call_wrapped(self, argument: object, is_job: bool) -> JobResult:
        session = self._session
        wrapper = self._handler.around
        assert session is not None
        assert wrapper is not None
        with Wrapped(wrapper, argument, session), Contained():
            self._hook_context = contextvars.copy_context()
            result = self._call_function(argument, is_job)
            sessions.mark_committed(session)
        self._prepare_commit()  # for the wrapper's own changes
        return result

    def _call_function(self, argument: object, is_job: bool) -> JobResult:
        handler = self._handler
        if handler.asynchronous and self._session:
            return self._call_async(argument, self._session, is_job)
        arguments = handler.arguments(argument, self._target)
        return self._within_timeout(lambda: self._finish(handler.function(*arguments), is_job))

    def _call_async(self, argument: object, session: sessions.HandlerSession, is_job: bool) -> JobResult:
        # These modules require greenlet, which is optional.
        from consumer.processing.own.async_call import TransactionCall
        from consumer.processing.own.async_session import async_session

        handler = self._handler
        call = TransactionCall(handler, session, self._raw, self._overdue, handler.session.scoped)
        arguments = handler.arguments(argument, async_session(handler.session.async_classes, session))
        function: Any = partial(handler.function, *arguments)
        work: Any = partial(call.without_leftovers, function)
        if self._django:
            work = partial(self._django.run_async, work)
        if self._outer_blocks and self._guard:  # SQLite's connection cannot move to another thread
            result = serve_async_orm(partial(call.run_and_wait, work))
        else:
            result = call.run_and_wait(work)
        return self._within_timeout(partial(self._finish, result, is_job), call.deadline)

    def _run_hook_on_loop(self, hook: Callable[[], object]) -> None:
        """Call a synchronous hook on the event loop, and wait for the tasks that it starts."""
        from consumer.processing.own.async_call import TransactionCall

        assert self._session is not None
        call = TransactionCall(self._handler, self._session, self._raw, self._overdue)

        async def work() -> None:
            hook()
            await asyncio.gather(*call.owned_tasks())

        call.run_and_wait(partial(call.without_leftovers, work))

    def _within_timeout(self, work: Callable[[], _T], deadline: float | None = None) -> _T:
        return timeouts.within(self._handler.timeout_seconds, work, self._raw, self._overdue, deadline)

    @property
    def _target(self) -> Any:
        """Return the Session or connection to pass to a synchronous handler."""
        return self._raw if self._handler.raw else self._session

    def _finish(self, result: object, is_job: bool) -> JobResult:
        guard = self._guard
        session = self._session
        if guard:
            guard.refuse_unfinished_command()
        if isinstance(result, Execute):
            self._execute_last(result)
            result = None
        elif result is not None:
            refuse_unexecuted(result)
        if session and self._handler.around:  # the wrapper may still use the transaction
            sessions.before_commit(session)
        else:
            self._prepare_commit()
        return result_of(result, is_job=is_job)

    def _prepare_commit(self) -> None:
        if self._session:
            sessions.before_commit(self._session)
        if self._guard and not self._connection.in_nested_transaction():
            self._connection.commit()  # runs the engine's hooks; the guard suppresses the driver's commit

    def _execute_last(self, last: Execute) -> None:
        guard = self._guard
        session = self._session
        is_raw = self._handler.raw
        if session:
            session.flush()
        # Given a list of parameters, SQLAlchemy checks the row counts.
        if guard and not guard.used and self._may_return and (is_raw or isinstance(last.parameters, Mapping)):
            query = driver_sql(last.statement, session, self._connection) if session and not is_raw else None
            if query and guard.capture(self._raw, query, last.parameters):
                return
            guard.capturing = True
        execute(last, self._target)
