"""The process's event loop, which runs in a daemon thread and serves all workers and consumers."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os
import queue
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, TypeVar

_log = logging.getLogger("consumer.worker")
_T = TypeVar("_T")

#: Threads for `asyncio.to_thread` and name resolution, started on demand. asyncio's default, CPUs + 4, would limit the
#: concurrency of all handlers.
_EXECUTOR_THREADS = 256

#: Creates the tasks that start in the current context, in place of `asyncio.Task`.
task_factory: contextvars.ContextVar[Callable[..., asyncio.Task[Any]]] = contextvars.ContextVar(
    "task_factory", default=asyncio.Task
)


class _LoopThread:
    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.loop.set_task_factory(_create_task)
        self.loop.set_default_executor(ThreadPoolExecutor(_EXECUTOR_THREADS, "asyncio"))
        self._borrowers: queue.SimpleQueue[tuple[threading.Event, threading.Event]] = queue.SimpleQueue()
        self._borrowing = threading.Lock()
        thread = threading.Thread(target=self._run, name="handler event loop", daemon=True)
        contextvars.Context().run(thread.start)

    def _run(self) -> None:
        while True:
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
        stopped, returned = threading.Event(), threading.Event()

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
#: Loops inherited through a fork. Finalizing one would remove descriptors from the parent's selector.
_inherited: list[_LoopThread | None] = []


def process_loop() -> asyncio.AbstractEventLoop:
    """Return this process's event loop, starting it on first use. It runs until the process exits."""
    return _loop_thread().loop


def is_on_loop() -> bool:
    """Return whether the calling thread is running the process's event loop."""
    try:
        return _current is not None and asyncio.get_running_loop() is _current.loop
    except RuntimeError:
        return False


def has_ready_callbacks(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop may have callbacks to run now. Only asyncio's own loop can say that it has none."""
    return bool(getattr(loop, "_ready", True))


def run_on_loop(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine on the loop, in a copy of the current context, and wait for its result."""
    return asyncio.run_coroutine_threadsafe(coroutine, process_loop()).result()


def run_in_this_thread(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Like `run_on_loop`, but the calling thread runs the loop meanwhile. For objects that are bound to a thread."""
    with _loop_thread().borrowed() as loop:
        return loop.run_until_complete(coroutine)


def _loop_thread() -> _LoopThread:
    global _current
    if _current is None:
        with _lock:
            _current = _current or _LoopThread()
    return _current


def _create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    context = options.get("context")
    create = task_factory.get() if context is None else context.get(task_factory, asyncio.Task)
    return create(coroutine, loop=loop, **options)


def _reset_after_fork() -> None:
    global _current, _lock
    _inherited.append(_current)
    _current, _lock = None, threading.Lock()


os.register_at_fork(after_in_child=_reset_after_fork)
