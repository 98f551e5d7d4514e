"""Fork children and receive signals in their parent.

The parent waits only on the signal wakeup descriptor, which also reports child exits. Signals are blocked from before a
fork until the child installs its handlers, so that none is lost or reaches the parent's handlers.

A child detects the parent's death through a pipe whose write end only the parent holds, and then stops as on SIGTERM.
Ctrl-C reaches every process; children ignore it and let the parent stop them.
"""

from __future__ import annotations

import logging
import os
import select
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from outbox.telemetry.logs import print_exception
from outbox.telemetry.tracing import flush

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD)


class Forker:
    """Owns the parent's signal and liveness pipes. Use it inside `listening`."""

    def __init__(self) -> None:
        self._wake = self._alive = (-1, -1)

    def wait(self, seconds: float) -> bytes:
        """Wait for signals and return their numbers."""
        return os.read(self._wake[0], 4096) if select.select([self._wake[0]], [], [], seconds)[0] else b""

    def fork(self, work: Callable[[Callable[[], None]], int]) -> int:
        """Fork a child to run `work`, which receives a function to unblock signals once its handlers are installed."""
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            pid = os.fork()
        except OSError:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            raise
        if pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            return pid
        code = 1
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            for descriptor in (*self._wake, self._alive[1]):
                os.close(descriptor)
            code = work(lambda: (signal.pthread_sigmask(signal.SIG_SETMASK, before), None)[1])
        except BaseException as error:
            print_exception(error)
        finally:  # skip the atexit handlers and buffers inherited from the parent
            with suppress(Exception):
                flush()
                logging.shutdown()
                sys.stdout.flush()
                sys.stderr.flush()
            os._exit(code)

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
        handlers = {number: signal.signal(number, lambda _signum, _frame: None) for number in _SIGNALS}
        wakeup = signal.set_wakeup_fd(self._wake[1], warn_on_full_buffer=False)
        try:
            yield
        finally:
            signal.set_wakeup_fd(wakeup)
            for number, handler in handlers.items():
                signal.signal(number, handler)
            for descriptor in (*self._wake, *self._alive):
                os.close(descriptor)
