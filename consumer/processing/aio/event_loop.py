"""The event loop of async handlers: the process's own, in a daemon thread, or one that the application runs."""

from __future__ import annotations

import asyncio
import contextvars
import queue
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol, TypeVar

from consumer.handlers.enqueueing import running_loop
from consumer.processing.containment.child_processes import call_processes
from outbox import clock
from outbox.envelope.context import hide_from_finalizers
from outbox.loggers import Logger
from outbox.posix import register_at_fork

_log = Logger("consumer.worker")
_T = TypeVar("_T")

#: Threads for `asyncio.to_thread` and name resolution, started on demand. asyncio's default, CPUs + 4, would limit the
#: concurrency of all handlers.
_EXECUTOR_THREADS = 256
#: Time for cancelled calls to clean up.
_CANCEL_SECONDS = 2.0
#: Poll interval while waiting for them.
_POLL_SECONDS = 0.01

#: Creates the tasks that start in the current context. It gets the loop's own task factory and the coroutine.
task_factory: contextvars.ContextVar[Callable[[Callable[[Any], asyncio.Task[Any]], Any], asyncio.Task[Any]] | None] = (
    contextvars.ContextVar("task_factory", default=None)
)


class _Call(Protocol):
    def cancel(self) -> None: ...


class HandlerLoop:
    """One worker's use of an event loop.

    Args:
        application: The application's loop, inside `running_handlers`. Default: the process's own.

    Attributes:
        calls: The worker's running async calls.
    """

    def __init__(self, application: asyncio.AbstractEventLoop | None = None) -> None:
        self.application = application
        self.calls: set[_Call] = set()

    @contextmanager
    def selected(self) -> Iterator[None]:
        """A context in which handlers use this loop."""
        token = _selected.set(self)
        try:
            yield
        finally:
            _selected.reset(token)

    def cancel_calls(self) -> None:
        """From another thread: cancel the running calls, and wait briefly for them to end."""
        cancelled: set[_Call] = set()
        deadline = clock.monotonic() + _CANCEL_SECONDS
        while (calls := self.calls.copy()) and clock.monotonic() < deadline:
            for call in calls - cancelled:
                call.cancel()
            cancelled |= calls
            threading.Event().wait(_POLL_SECONDS)  # time.sleep fails under libfaketime


_selected = contextvars.ContextVar("handler_loop", default=HandlerLoop())  # noqa: B039 - for calls without a worker


class _Executor(ThreadPoolExecutor):
    """Counts a function that a call submits, as with `asyncio.to_thread`, as a part of that call."""

    def submit(self, function: Callable[..., _T], /, *arguments: Any, **options: Any) -> Future[_T]:
        if processes := call_processes.get():
            function = partial(processes.run, function)
        return super().submit(function, *arguments, **options)


class _SelectorLoop(asyncio.SelectorEventLoop):
    """A loop whose timers, and so the handlers' timeouts, keep running when a test freezes time."""

    def time(self) -> float:
        return clock.monotonic()


def _new_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    if type(loop) is asyncio.SelectorEventLoop:  # others, such as uvloop, read the system's clock themselves
        loop.__class__ = _SelectorLoop  # keeps what the application's policy has configured
    return loop


class _LoopThread:
    def __init__(self) -> None:
        self.loop = _new_loop()
        self.loop.set_task_factory(partial(_create_task, None))
        self.loop.set_default_executor(_Executor(_EXECUTOR_THREADS, "asyncio"))
        self._borrowers: queue.SimpleQueue[tuple[threading.Event, threading.Event]] = queue.SimpleQueue()
        self._borrowing = threading.Lock()
        thread = threading.Thread(target=self._run, name="handler event loop", daemon=True)
        contextvars.Context().run(thread.start)

    def _run(self) -> None:
        while True:
            self.loop.call_soon(hide_from_finalizers)
            try:
                self.loop.run_forever()
            except BaseException as error:  # asyncio lets a task's SystemExit end the loop, which others still need
                _log.debug("a task raised %s; the event loop continues", type(error).__name__)
            if not self._borrowers.empty():
                stopped, returned = self._borrowers.get()
                stopped.set()
                returned.wait()

    @contextmanager
    def borrowed(self) -> Iterator[asyncio.AbstractEventLoop]:
        """A context in which the loop's own thread pauses, so that the calling thread can run the loop."""
        stopped = threading.Event()
        returned = threading.Event()

        def stop() -> None:
            self._borrowers.put((stopped, returned))
            self.loop.stop()

        with self._borrowing:
            try:
                self.loop.call_soon_threadsafe(stop)
                stopped.wait()
                yield self.loop
            finally:
                returned.set()


_lock = threading.Lock()
_current: _LoopThread | None = None
_application_loops: list[asyncio.AbstractEventLoop] = []
#: Loops inherited through a fork. Finalizing one would remove descriptors from the parent's selector.
_inherited: list[_LoopThread | None] = []


def selected_loop() -> HandlerLoop:
    return _selected.get()


def handler_loop() -> asyncio.AbstractEventLoop:
    """Return the selected event loop. The process's own starts on first use, and runs until the process exits."""
    return _selected.get().application or _loop_thread().loop


@contextmanager
def running_handlers(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """A context in which an application's loop can run handlers, whose tasks must be tracked."""
    previous = loop.get_task_factory()
    ours = partial(_create_task, previous)
    loop.set_task_factory(ours)
    loop.call_soon_threadsafe(hide_from_finalizers)
    _application_loops.append(loop)
    try:
        yield
    finally:
        _application_loops.remove(loop)
        if loop.get_task_factory() is ours:  # otherwise a later factory still calls it
            loop.set_task_factory(previous)


def is_on_loop() -> bool:
    """Return whether the calling thread is running an event loop that runs handlers."""
    loop = running_loop()
    # An abandoned call can outlast `running_handlers`, so its selected loop may no longer be in `_application_loops`.
    return loop is not None and (is_on_own_loop() or loop is _selected.get().application or loop in _application_loops)


def is_on_own_loop() -> bool:
    """Return whether the calling thread is running the process's own event loop."""
    return _current is not None and running_loop() is _current.loop


def has_ready_callbacks(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop may have callbacks to run now. Only asyncio's own loop can say that it has none."""
    return bool(getattr(loop, "_ready", True))


def run_on_loop(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine on the loop, in a copy of the current context, and wait for its result."""
    return asyncio.run_coroutine_threadsafe(coroutine, handler_loop()).result()


def run_in_this_thread(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Like `run_on_loop`, but the calling thread runs the loop meanwhile. For objects that are bound to a thread."""
    with _loop_thread().borrowed() as loop:
        return loop.run_until_complete(coroutine)


async def with_own_loop(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Await a coroutine on a loop that serves only one call with a timeout, which thus owns the loop's processes."""
    processes = call_processes.get()
    assert processes is not None
    asyncio.get_running_loop().set_default_executor(_Executor())
    key = processes.begin()
    try:
        return await coroutine
    finally:
        processes.end(key)


def _loop_thread() -> _LoopThread:
    global _current
    if _current is None:
        with _lock:
            _current = _current or _LoopThread()
    return _current


def _create_task(previous: Any, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
    def create(tracked: Any) -> Any:
        if previous:
            return previous(loop, tracked, **options)
        return asyncio.Task(tracked, loop=loop, **options)

    context = options.get("context")
    factory = task_factory.get() if context is None else context.get(task_factory)
    is_nested = getattr(coroutine, "is_tracked", False) is True  # two services may share an application's loop
    if factory and not is_nested:
        return factory(create, coroutine)
    return create(coroutine)


def _reset_after_fork() -> None:
    global _current, _lock
    _inherited.append(_current)
    _current = None
    _lock = threading.Lock()
    _selected.set(HandlerLoop())


register_at_fork(after_in_child=_reset_after_fork)
