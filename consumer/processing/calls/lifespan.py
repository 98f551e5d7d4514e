"""Run a consumer's lifespan function once per process, from its first worker's start to its last worker's end."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from weakref import WeakKeyDictionary

from consumer.handlers import Consumer
from consumer.processing.aio.event_loop import handler_loop
from consumer.processing.failures.errors import brief
from outbox.errors import SettingsError
from outbox.loggers import Logger
from outbox.posix import register_at_fork
from outbox.text.exceptions import SafeError, trim_traceback

_log = Logger("consumer.worker")
_log.logger.addFilter(trim_traceback)


class LifespanUser:
    """One worker's use of its consumer's lifespan."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._lifespan = _lifespans.setdefault(consumer, _Lifespan())

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()

    def acquire(self) -> None:
        """Start the lifespan unless it is running. Call this before each fetch.

        Raises:
            SettingsError: Its startup failed, or it has ended early.
        """
        if self._consumer.lifespan_function:
            self._lifespan.acquire(self, self._consumer)

    def release(self) -> None:
        """End the lifespan if this is its last user. Errors are logged."""
        self._lifespan.release(self, self._consumer)


class _Lifespan:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users: set[LifespanUser] = set()
        self._running: _SyncContext | _AsyncContext | None = None
        self._failure: BaseException | None = None

    def acquire(self, user: LifespanUser, consumer: Consumer) -> None:
        with self._lock:
            if not (self._running or self._failure):
                try:
                    self._running = _start(consumer.lifespan_function)
                except (Exception, SystemExit, asyncio.CancelledError) as error:
                    self._fail(consumer, error)
            elif isinstance(self._running, _AsyncContext) and self._running.ended.done():
                exit_error = self._running.ended.result()
                self._running = None
                self._fail(consumer, exit_error or RuntimeError("it was cancelled"))
            if self._failure:
                raise SettingsError(
                    f"consumer {consumer.name}: the lifespan function failed: {brief(self._failure)}"
                ) from self._failure
            self._users.add(user)

    def _fail(self, consumer: Consumer, error: BaseException) -> None:
        """Fail the existing workers. A worker that is created later starts the lifespan again."""
        self._failure = error
        _lifespans.pop(consumer, None)
        _log_failure(consumer, error)

    def release(self, user: LifespanUser, consumer: Consumer) -> None:
        if user not in self._users:  # do not wait for another worker's startup
            return
        with self._lock:
            self._users.discard(user)
            if not self._users:
                self._end(consumer)

    def end(self, consumer: Consumer) -> None:
        with self._lock:
            self._end(consumer)

    def _end(self, consumer: Consumer) -> None:
        running = self._running
        self._running = None
        if running:
            error = running.stop()
            if error:
                _log_failure(consumer, error)


def end_lifespans() -> None:
    """End every lifespan, or wait for its end. Call this before the process exits while handlers are still running."""
    for consumer, lifespan in list(_lifespans.items()):
        lifespan.end(consumer)


def _log_failure(consumer: Consumer, error: BaseException) -> None:
    _log.error(
        "consumer %s: the lifespan function failed: %s", consumer.name, brief(error),
        exc_info=SafeError(error).exception(), extra={"action": "lifespan_failed", "consumer": consumer.name},
    )  # fmt: skip


def _start(function: Callable[[], object] | None) -> _SyncContext | _AsyncContext:
    returned = function() if function else None
    if inspect.isasyncgen(returned):
        return _AsyncContext(asynccontextmanager(lambda: returned)())
    if inspect.isgenerator(returned):
        return _SyncContext(contextmanager(lambda: returned)())
    if isinstance(returned, AbstractAsyncContextManager):
        return _AsyncContext(returned)
    if isinstance(returned, AbstractContextManager):
        return _SyncContext(returned)
    raise TypeError(f"it returned a {type(returned).__name__}, but must yield once or return a context manager")


class _SyncContext:
    """An entered context manager. It has its own context variables, because another thread may exit it."""

    def __init__(self, manager: AbstractContextManager[object]) -> None:
        self._manager = manager
        self._context = contextvars.copy_context()
        self._context.run(manager.__enter__)

    def stop(self) -> BaseException | None:
        try:
            self._context.run(self._manager.__exit__, None, None, None)
        except (Exception, SystemExit) as error:
            return error
        return None


class _AsyncContext:
    """An entered async context manager. One task enters and exits it, as task groups require.

    Attributes:
        ended: Its error, or None, once it has exited. A failing task in its task group ends it early.
    """

    def __init__(self, manager: AbstractAsyncContextManager[object]) -> None:
        self._stopping = asyncio.Event()
        self.ended: Future[BaseException | None] = Future()
        started: Future[BaseException | None] = Future()
        self._loop = handler_loop()
        self._task = asyncio.run_coroutine_threadsafe(self._run(manager, started), self._loop)
        try:
            error = started.result()
        except KeyboardInterrupt:
            self._task.cancel()
            raise
        if error:
            raise error

    async def _run(self, manager: AbstractAsyncContextManager[object], started: Future[BaseException | None]) -> None:
        try:
            async with manager:
                started.set_result(None)
                await self._stopping.wait()
        except BaseException as error:
            if started.done():
                self.ended.set_result(error)
            else:
                started.set_result(error)
        else:
            self.ended.set_result(None)

    def stop(self) -> BaseException | None:
        if not self.ended.done():  # an application cancels every task before it closes its loop
            self._loop.call_soon_threadsafe(self._stopping.set)
        return self.ended.result()


_lifespans: WeakKeyDictionary[Consumer, _Lifespan] = WeakKeyDictionary()
#: Lifespans inherited through a fork. Finalizing their generators would run the parent's shutdown code.
_inherited: list[_Lifespan] = []


def _reset_after_fork() -> None:
    _inherited.extend(_lifespans.values())
    _lifespans.clear()


register_at_fork(after_in_child=_reset_after_fork)
