"""Run an async handler on the shared event loop, in the transaction of the worker thread that waits for it.

The connection is blocking, so its waits are sent to that thread while the task is suspended. Invariants:

* The handler's tasks take turns with the Session: a task keeps it until it awaits something else.
* None of them runs during another's flush, which would lose its changes to the objects being flushed.
* When the call ends, none of them is running, and other code on the loop is refused the Session.
"""

from __future__ import annotations

import asyncio
import queue
import sqlite3
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import ExitStack, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any, TypeVar

import psycopg
from sqlalchemy.orm import Session, scoped_session

from consumer.handlers import Registered
from consumer.processing.aio.event_loop import handler_loop, is_on_loop, run_in_this_thread
from consumer.processing.aio.tasks import OwningCall
from consumer.processing.calls.wrapper import Contained
from consumer.processing.containment import timeouts
from consumer.processing.own import driver_lock, sessions
from consumer.processing.own.async_savepoints import SavepointTracker
from consumer.processing.own.suspension import SuspendableSteps
from outbox.errors import HandlerMisuse
from outbox.postgres import watchdog

_T = TypeVar("_T")

_FOREIGN_USE = "a handler's session can be used only during its call, by the handler and the tasks that it starts"

_current: ContextVar[TransactionCall | None] = ContextVar("transaction_call", default=None)

timeouts.never_interrupt(__file__)


class _HandlerSteps(SuspendableSteps):
    """A task that was started during a call.

    Attributes:
        cancels_statements: It is in an AsyncSession method, so a cancellation also cancels its statement.
    """

    _call: TransactionCall
    cancels_statements = False

    def _advance(self, resume: Callable[[Any], Any], value: Any) -> Any:
        call = self._call
        with (
            sessions.ScopedBinding(call.scoped, call.session) if call.scoped and not call.ended else nullcontext(),
            call.savepoints.step(self) if call.savepoints and not call.ended else nullcontext(),
        ):
            awaited = super()._advance(resume, value)
        if call.savepoints and not call.ended:  # this step may have created the tracker
            call.savepoints.register(self)
        return awaited

    def _resume(self, resume: Callable[[Any], Any], value: Any) -> Any:
        call = self._call
        try:
            if self.owned and call.flushes:
                call.wait_for_turn()
                if error := self.take_cancellation():
                    resume = self._coroutine.throw
                    value = error
            return super()._resume(resume, value)
        finally:
            call.end_turn(self)


class TransactionCall(OwningCall):
    """One async handler call, or the after-commit hooks that follow one.

    Args:
        scoped: A scoped_session that refers to `session` while the call's tasks run.
    """

    running: _HandlerSteps | None
    _tasks: dict[asyncio.Task[Any], _HandlerSteps]  # type: ignore[assignment]  # see `_task_steps`

    def __init__(
        self,
        handler: Registered,
        session: Session,
        raw: object,
        overdue: Callable[[], object],
        scoped: scoped_session[Any] | None = None,
    ) -> None:
        super().__init__(handler, overdue)
        self.session = session
        self.scoped = scoped
        self._raw = raw
        self._turns: dict[_HandlerSteps, asyncio.Future[None]] = {}  # the first has the Session; the others wait
        self._requests: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._canceller: timeouts.StatementCanceller | None = None
        self.flushes = 0  # in progress; the handler's other tasks wait for them
        self.savepoints: SavepointTracker | None = None  # created with the first task

    # --- worker thread ---

    def run_and_wait(self, call: Callable[[], Coroutine[Any, Any, _T]]) -> _T:
        """Await `call` on the loop, and perform its database waits in this thread until it has ended."""
        outcome: list[Any] = []

        async def main() -> None:
            _current.set(self)
            try:
                with Contained():
                    outcome.extend((await self.run(call()), None))
            except BaseException as error:
                outcome.extend((None, error))
            for steps in self._tasks.values():
                steps.abandoned = steps.owned
            self._requests.put(None)

        if isinstance(self._raw, sqlite3.Connection):  # a Rehearsal's, which only this thread may use
            run_in_this_thread(main())
        else:
            self._serve(main)
        result, error = outcome
        outcome.clear()
        if error is not None:
            raise error
        return result  # type: ignore[no-any-return]  # the result of `call`

    def _serve(self, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
        session: Any = self.session
        replacements = ExitStack()
        if isinstance(self._raw, psycopg.Connection):
            replacements.callback(driver_lock.wrap(self._raw, partial(_ConnectionLock, self)))
            replacements.enter_context(watchdog.wrapping_waits(self._raw, self._wait))
        session.flush = partial(self._flush, session.flush)
        try:
            task = asyncio.run_coroutine_threadsafe(main(), handler_loop())
            try:
                self._perform_requests()
            except KeyboardInterrupt:
                task.cancel()
                self._perform_requests()
                raise
        finally:
            if self._canceller:
                self._canceller.stop()
            del session.flush
            replacements.close()

    def _perform_requests(self) -> None:
        while request := self._requests.get():
            request()

    # --- deadline thread ---

    def expire(self) -> None:
        super().expire()
        if isinstance(self._raw, psycopg.Connection):
            self._canceller = timeouts.StatementCanceller(self._raw)

    # --- event loop ---

    async def without_leftovers(self, call: Callable[[], Awaitable[_T]]) -> _T:
        """Also raise HandlerMisuse if a savepoint has discarded another task's work."""
        result = await super().without_leftovers(call)
        if self.savepoints:
            self.savepoints.check()
        return result

    def take_turn(self, *, cancellable: bool = False) -> None:
        """Wait until the running task has the Session, and record that it uses it."""
        self.wait_for_turn(cancellable=cancellable)
        if self.savepoints:
            self.savepoints.record_work(self.running)

    def wait_for_turn(self, *, cancellable: bool = False) -> None:
        steps = self.running
        if self.ended or (steps is None and (self._turns or _current.get() is not self)):
            raise HandlerMisuse(_FOREIGN_USE)
        if steps is None or steps in self._turns:
            return
        steps.owned = True
        turn = self.loop.create_future()
        self._turns[steps] = turn
        if len(self._turns) == 1:
            turn.set_result(None)
        if cancellable:
            steps.wait(turn, on_cancel=turn.cancel)
        else:
            steps.wait(turn)
        if turn.cancelled():
            self.end_turn(steps)
            raise steps.take_cancellation() or asyncio.CancelledError()

    def end_turn(self, steps: _HandlerSteps) -> None:
        """Remove a task from the queue for the Session, and wake the task that is now first."""
        if self._turns.pop(steps, None) is None:
            return
        first = next(iter(self._turns.values()), None)
        if first and not first.done():
            first.set_result(None)

    def in_worker(self, work: Callable[[], _T], on_cancel: Callable[[], object] = lambda: None) -> _T:
        """Call a blocking function in the worker thread, while the running task is suspended."""
        if self.running is None:  # a callback cannot be suspended
            return work()
        future: asyncio.Future[tuple[Any, BaseException | None]] = self.loop.create_future()

        def request() -> None:
            try:
                outcome = work(), None
            except BaseException as error:
                self.loop.call_soon_threadsafe(future.set_result, (None, error))
            else:
                self.loop.call_soon_threadsafe(future.set_result, outcome)

        self._requests.put(request)
        self.running.wait(future, on_cancel)
        result, error = future.result()
        if error is not None:
            raise error
        return result  # type: ignore[no-any-return]  # the result of `work`

    def _wait(self, wait: Callable[..., _T], *arguments: Any, **options: Any) -> _T:
        """Perform a round trip of the connection in the worker thread."""
        if not is_on_loop():
            return wait(*arguments, **options)
        steps = self.running
        cancellers: list[timeouts.StatementCanceller] = []  # at most one

        def cancel_statement() -> None:
            if steps and steps.cancels_statements and not cancellers:
                cancellers.append(timeouts.StatementCanceller(self._raw))

        try:
            return self.in_worker(partial(wait, *arguments, **options), cancel_statement)
        finally:
            if cancellers:
                self.in_worker(cancellers[0].stop)

    def _flush(self, flush: Callable[..., None], *arguments: Any, **options: Any) -> None:
        if not is_on_loop():
            return flush(*arguments, **options)
        self.take_turn()
        self.flushes += 1
        try:
            return flush(*arguments, **options)
        finally:
            self.flushes -= 1

    def _steps(self, coroutine: Coroutine[Any, Any, Any]) -> _HandlerSteps:
        return _HandlerSteps(self, coroutine)

    def _task_steps(self, coroutine: Coroutine[Any, Any, Any]) -> _HandlerSteps:
        steps = _HandlerSteps(self, coroutine)
        self.savepoints = self.savepoints or SavepointTracker(self.session)
        self.savepoints.task_started(steps, self.running)
        return steps

    def _cancel_leftover(self, task: asyncio.Task[Any]) -> None:
        self._tasks[task].cancels_statements = True
        task.cancel()


def current_call(session: Session) -> TransactionCall | None:
    """Return the call that the current task belongs to, or None outside the loop.

    Raises:
        HandlerMisuse: The current task's call does not own `session`.
    """
    if not is_on_loop():
        return None
    call = _current.get()
    if call is None or call.ended or call.session is not session:
        raise HandlerMisuse(_FOREIGN_USE)
    return call


class _ConnectionLock:
    """The connection's lock, which a task acquires without blocking the loop. Django's thread may be holding it."""

    def __init__(self, call: TransactionCall, lock: threading.Lock) -> None:
        self._call = call
        self._lock = lock
        self.locked = lock.locked

    def __enter__(self) -> None:
        if not is_on_loop():
            self._lock.acquire()
            return
        self._call.take_turn()
        if not self._lock.acquire(blocking=False):
            self._call.in_worker(self._lock.acquire)

    def __exit__(self, *_: object) -> None:
        self._lock.release()
