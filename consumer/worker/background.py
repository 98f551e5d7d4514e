"""A periodic task that continues while the worker's own thread runs a handler."""

from __future__ import annotations

import threading
from collections.abc import Callable

from outbox.scheduler import Task


class BackgroundTask:
    """Runs a task in a thread that exists only while it is needed.

    Args:
        is_needed: Checked in that thread before each run. The thread exits when it returns False.
        task: Must not raise.
    """

    def __init__(self, name: str, interval_seconds: float, is_needed: Callable[[], bool], task: Task) -> None:
        self._name, self._interval_seconds, self._is_needed, self._task = name, interval_seconds, is_needed, task
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self._closed = threading.Event()

    @property
    def is_closed(self) -> bool:
        return self._closed.is_set()

    def start(self) -> None:
        """Start the thread, unless it is running."""
        with self._lock:
            if self._thread is None or not self._thread.is_alive():  # threads do not survive a fork
                self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                self._thread.start()

    def close(self) -> None:
        """Stop permanently. A run in progress is not awaited."""
        self._closed.set()

    def _run(self) -> None:
        delay = self._interval_seconds
        while not self._closed.wait(delay):
            with self._lock:
                if not self._is_needed():
                    self._thread = None
                    return
            delay = self._task() or self._interval_seconds
