"""Run an async handler's ORM calls in the worker's thread, where add-ons keep the state of its `OuterBlocks`."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

_T = TypeVar("_T")


def serve_async_orm(wait_for_handler: Callable[[], _T]) -> _T:
    """Call a function in another thread. Meanwhile, this thread runs the ``sync_to_async`` calls of its context."""
    from asgiref.sync import SyncToAsync, ThreadSensitiveContext

    executor: Any = _QueueExecutor()
    sensitive = ThreadSensitiveContext()  # in older asgiref, it accepts no executor
    SyncToAsync.context_to_thread_executor[sensitive] = executor
    context = copy_context()
    context.run(SyncToAsync.thread_sensitive_context.set, sensitive)
    outcome: Future[_T] = Future()
    outcome.add_done_callback(lambda _: executor.shutdown())
    # asgiref notes the caller's loop in this thread, and a later handler's async_to_sync would use it.
    thread_state = vars(SyncToAsync.threadlocal)
    original_state = thread_state.copy()
    try:
        arguments = (_complete, outcome, wait_for_handler)
        threading.Thread(target=context.run, args=arguments, name="async handler", daemon=True).start()
        executor.run_until_shutdown()
    finally:
        del SyncToAsync.context_to_thread_executor[sensitive]  # a task that outlives the handler gets another thread
        thread_state.clear()
        thread_state.update(original_state)
    return outcome.result()


class _QueueExecutor(Executor):
    """An executor without a thread of its own."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._is_shut_down = False

    def submit(self, function: Callable[..., _T], /, *arguments: Any, **options: Any) -> Future[_T]:
        future: Future[_T] = Future()
        call = partial(_complete, future, partial(function, *arguments, **options))
        with self._lock:
            if self._is_shut_down:  # the caller has outlived the handler
                threading.Thread(target=call, name="async handler", daemon=True).start()
            else:
                self._calls.put(call)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with self._lock:
            self._is_shut_down = True
            self._calls.put(None)

    def run_until_shutdown(self) -> None:
        while call := self._calls.get():
            call()


def _complete(future: Future[_T], function: Callable[[], _T]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(function())
    except BaseException as error:
        future.set_exception(error)
