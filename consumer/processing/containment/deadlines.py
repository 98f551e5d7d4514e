"""The process's deadline thread, which calls each scheduled function at its time.

All handler calls depend on this thread, so a scheduled function must return quickly. It passes any work that waits for
a server, logs or runs the application's code to another thread, usually with `in_thread`. `AsyncCall.expire` does kill
child processes in this thread, which requires reading the process table, but does not wait for them to exit.

The thread starts on first use, and again after a fork. While nothing is scheduled, it never wakes.
`schedule` and `cancel` never wait for a lock, which an interrupted handler could leave held.
"""

from __future__ import annotations

import contextvars
import math
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from outbox import clock
from outbox.loggers import Logger
from outbox.posix import register_at_fork

_log = Logger("consumer.timeouts")


class _DeadlineThread:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._due_at: dict[Callable[[], object], float] = {}  # by `clock.monotonic`
        self._started = threading.Lock()  # held once the thread exists
        # The thread sleeps until the earliest deadline that it saw, so only an earlier one needs to wake it.
        self._wakes_at = -math.inf

    def schedule(self, function: Callable[[], object], seconds: float) -> None:
        """Call `function` once, after `seconds`. If it is already scheduled, it keeps its time.

        Raises:
            RuntimeError: The system refused to start the thread. The next call tries again.
        """
        if function in self._due_at:
            return
        if self._started.acquire(blocking=False):
            self._start()
        due_at = clock.monotonic() + seconds
        self._due_at[function] = due_at
        if due_at < self._wakes_at:
            with suppress(RuntimeError):  # it is already being woken
                self._sleep.release()

    def cancel(self, function: Callable[[], object]) -> None:
        """Remove `function` from the schedule. A call that has begun is not awaited."""
        self._due_at.pop(function, None)

    def _start(self) -> None:
        # Releasing it wakes the thread. It is not created at import, which may precede gevent's patch.
        self._sleep = threading.Lock()
        thread = threading.Thread(target=self._run, name="deadlines", daemon=True)
        try:
            contextvars.Context().run(thread.start)  # it outlives the call that starts it
        except RuntimeError:
            self._started.release()
            raise

    def _run(self) -> None:
        while True:
            self._call_due()
            self._wakes_at = math.inf  # a function that is scheduled during the scan causes another scan
            self._wakes_at = min(self._due_at.copy().values(), default=math.inf)
            if self._wakes_at == math.inf:
                self._sleep.acquire()
            else:
                self._sleep.acquire(timeout=max(0.0, self._wakes_at - clock.monotonic()))

    def _call_due(self) -> None:
        now = clock.monotonic()
        for function, due_at in self._due_at.copy().items():
            if due_at <= now and self._due_at.pop(function, None) is not None:
                try:
                    function()
                except Exception as error:
                    in_thread("handler watchdog", partial(_log_failure, error))


_thread = _DeadlineThread()
register_at_fork(after_in_child=_thread.reset)
schedule = _thread.schedule
cancel = _thread.cancel


def in_thread(name: str, work: Callable[[], object]) -> None:
    """Do `work` in a new thread. If the system refuses one, do it in this thread, since a delay is the lesser harm."""
    try:
        threading.Thread(target=call_logging_errors, args=(work,), name=name, daemon=True).start()
    except RuntimeError:
        call_logging_errors(work)


def call_logging_errors(work: Callable[[], object]) -> None:
    try:
        work()
    except Exception as error:
        _log_failure(error)


def _log_failure(error: Exception) -> None:
    with suppress(Exception):  # a broken log handler must not end the deadline thread
        _log.error("a step in checking or interrupting a handler failed; the handler may keep running", exc_info=error)
