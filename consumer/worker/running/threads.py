"""Threads that run handlers.

`concurrent.futures.ThreadPoolExecutor` is unsuitable: the interpreter joins its threads at exit, so a handler that
never returns would keep the process alive.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from contextvars import Context

from consumer.processing.calls.wrapper import thread_context


class HandlerThreads:
    """Daemon threads, started on demand. The caller serializes `reserve`, `submit` and `close`."""

    def __init__(self) -> None:
        self._tasks: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._count = 0

    def reserve(self, count: int, context: Context) -> bool:
        """Ensure that `count` threads exist, new ones in `context`. Return False if the system refuses another."""
        while self._count < count:
            try:
                name = f"worker-{self._count}"
                threading.Thread(target=thread_context(context).run, args=(self._work,), name=name, daemon=True).start()
            except RuntimeError:
                if not self._count:
                    raise
                return False
            self._count += 1
        return True

    def submit(self, task: Callable[[], None]) -> None:
        """Run a task, which must not raise, in the next idle thread."""
        self._tasks.put(task)

    def close(self) -> None:
        """Make each thread exit after its current task."""
        for _ in range(self._count):
            self._tasks.put(None)
        self._count = 0

    def _work(self) -> None:
        while task := self._tasks.get():
            task()
            del task  # its events must not stay in memory while the thread is idle
