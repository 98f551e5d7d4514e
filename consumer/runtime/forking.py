"""Fork children and receive signals in their parent.

The parent waits on the signal wakeup descriptor, which also reports child exits. Signals are blocked from before a fork
until the child has replaced the parent's handlers, so that none is lost or reaches those.

A child detects the parent's death through a pipe whose write end only the parent holds, and then stops as on SIGTERM.
Ctrl-C reaches every process; children ignore it and let the parent stop them.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Final, NoReturn

from consumer.processing.containment.child_processes import exit_after
from consumer.runtime.shutdown import run_exit_handlers
from outbox.errors import OutboxError
from outbox.posix import register_at_fork
from outbox.telemetry.logs import print_error, print_exception

#: The longest that an exiting child waits for the application's non-daemon threads.
_THREAD_SECONDS: Final = 3.0
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD)


class Forker:
    """Owns the parent's signal and liveness pipes. Use it inside `listening`."""

    def __init__(self) -> None:
        self._wake = self._alive = (-1, -1)

    def wait(self, seconds: float, *descriptors: int) -> bytes:
        """Wait for signals, or until another descriptor is readable, and return the signals' numbers."""
        readable = select.select([self._wake[0], *descriptors], [], [], seconds)[0]
        return os.read(self._wake[0], 4096) if self._wake[0] in readable else b""

    def fork(self, work: Callable[[], int]) -> int:
        """Fork a child that runs `work` and exits with its result."""
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            if not (pid := os.fork()):
                self._become_child()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return pid or _exit_with(work)

    def _become_child(self) -> None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGINT, ignore_signal)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        for descriptor in (*self._wake, self._alive[1]):
            os.close(descriptor)

    def on_parent_exit(self, end: Callable[[], object]) -> None:
        def wait() -> None:
            select.select([self._alive[0]], [], [])  # under gevent, os.read would block every thread
            end()

        threading.Thread(target=wait, name="parent", daemon=True).start()

    @contextmanager
    def listening(self) -> Iterator[None]:
        self._wake, self._alive = os.pipe(), os.pipe()
        for descriptor in self._wake:
            os.set_blocking(descriptor, False)
        handlers = {number: signal.signal(number, ignore_signal) for number in _SIGNALS}
        wakeup = signal.set_wakeup_fd(self._wake[1], warn_on_full_buffer=False)
        try:
            yield
        finally:
            signal.set_wakeup_fd(wakeup)
            for number, handler in handlers.items():
                signal.signal(number, handler)
            for descriptor in (*self._wake, *self._alive):
                os.close(descriptor)


def ignore_signal(_number: int, _frame: object) -> None:
    """Do nothing. Unlike SIG_IGN, programs that this process executes do not inherit it."""


def _exit_with(work: Callable[[], int]) -> NoReturn:
    """Exit as the interpreter would, but without returning to the parent's callers, which have their own cleanup."""
    code, finishing = 1, threading.Lock()

    def finish() -> NoReturn:
        finishing.acquire()
        try:
            run_exit_handlers()
        finally:
            os._exit(code)

    try:
        code = _exit_code_of(work)
        if code:  # its replacement must not wait for an atexit handler that hangs
            exit_after(2 * _THREAD_SECONDS, code)
        timer = threading.Timer(_THREAD_SECONDS, finish)
        timer.daemon = True
        timer.start()
        threading._shutdown()  # type: ignore[attr-defined]  # as multiprocessing does
    finally:
        finish()


def _exit_code_of(work: Callable[[], int]) -> int:
    try:
        return work()
    except SystemExit as error:
        if error.code is None or isinstance(error.code, int):
            return error.code or 0
        print_error(str(error.code))
    except OutboxError as error:
        print_error(str(error))
    except BaseException as error:
        print_exception(error)
    return 1


@cache
def reset_signals_after_fork() -> None:
    """Give the processes that handlers fork Python's default signal handlers in place of the command's."""
    defaults = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}
    thread = threading.local()

    def block() -> None:  # a signal that is sent right after the fork would be lost
        thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, defaults)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, thread.mask)

    def reset() -> None:
        signal.set_wakeup_fd(-1)  # otherwise a signal to the child would stop the parent
        for number, default in defaults.items():
            if getattr(signal.getsignal(number), "__module__", "").startswith(("consumer.", "outbox.")):
                signal.signal(number, default)  # type: ignore[arg-type]  # both are handlers
        unblock()

    register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)
