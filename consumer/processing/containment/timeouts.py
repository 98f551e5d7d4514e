"""Enforce handler timeouts.

When a call reaches its deadline, `deadlines` starts a watchdog thread for it. The watchdog cancels the running
PostgreSQL statement, kills the call's child processes and raises `_Interrupt` in the worker thread. Blocked C code,
such as a socket without a timeout, cannot be interrupted; the `overdue` callback handles that case. `aio.calls` applies
the same steps to async handlers.

`_Interrupt` can arrive between any two bytecode instructions, which requires three precautions:

* It must never arrive after the call. An atomic `dict.setdefault` decides whether completion or the timeout came first.
  After a timeout, `_TimedCall.run` waits for the watchdog to finish and clears any pending exception.
* It must not corrupt state that outlives the call. It is deferred during lock operations and imports, and inside the
  driver, SQLAlchemy and asyncio. The GIL keeps the worker suspended between that check and the raise, but a busy
  machine may rarely switch threads there. An interrupted statement then costs only the connection, and the `logging`
  locks, which all threads need, are always released.
* Python discards exceptions in finalizers and garbage collector callbacks. It is therefore deferred during ``__del__``,
  and raised again while the call continues.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import math
import os
import selectors
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any, TypeVar

import psycopg
import sqlalchemy
from psycopg.pq import TransactionStatus

from consumer.processing.containment import child_processes, deadlines
from consumer.processing.containment.child_processes import ChildProcesses, call_processes
from consumer.processing.failures.errors import chain
from outbox import clock
from outbox.errors import HandlerTimeout
from outbox.posix import register_at_fork
from outbox.postgres import traffic
from outbox.postgres import watchdog as connection_watchdog
from outbox.retry import Stop

T = TypeVar("T")

#: Interval between attempts to interrupt the handler.
TICK_SECONDS = 0.02
#: Delay before raising again, in case the exception was discarded. Skipped while it is being handled.
REPEAT_SECONDS = 1.0
#: Poll interval while the worker waits for the watchdog to finish.
_RELEASE_POLL_SECONDS = 0.001
#: Timeout for a PostgreSQL cancel request.
_CANCEL_SECONDS = 2.0
#: Minimum time for a handler to exit after its deadline.
_GRACE_SECONDS = 5.0
#: The server's statement_timeout exceeds the handler's timeout by this much, and the grace period exceeds that in turn.
_MARGIN_SECONDS = 0.5
#: In these versions, garbage collection while inspecting other threads can deadlock the process
#: (https://github.com/python/cpython/issues/106883).
_GC_CAN_DEADLOCK = sys.version_info < (3, 11, 9)
_inspection_lock = threading.Lock()
if _GC_CAN_DEADLOCK:  # do not fork during an inspection either
    register_at_fork(
        before=_inspection_lock.acquire,
        after_in_parent=_inspection_lock.release,
        after_in_child=_inspection_lock.release,
    )
#: Code that an asynchronous exception could leave in an inconsistent state.
_uninterruptible_files = [
    __file__,
    child_processes.__file__,
    deadlines.__file__,
    connection_watchdog.__file__,
    traffic.__file__,
    *(str(Path(str(module.__file__)).parent) + os.sep for module in (psycopg, sqlalchemy)),
    str(Path(os.__file__).parent / "asyncio") + os.sep,
    "<frozen importlib",
]
_UNINTERRUPTIBLE_FUNCTIONS = frozenset(
    ["acquire", "release", "__enter__", "__exit__", "_acquire_restore", "_release_save", "_acquireLock", "_releaseLock"]
)


class _Interrupt(BaseException):
    """Raised in the handler's thread on timeout. It bypasses ``except Exception``."""


class _TimedCall:
    """One call with a timeout, in the thread that created it. See `within` for the arguments."""

    def __init__(self, seconds: float, deadline: float, raw: object, overdue: Callable[[], object]) -> None:
        self.seconds = seconds
        self.processes = ChildProcesses()
        self._deadline = deadline
        self._raw = raw
        self._overdue = overdue
        self._worker = threading.get_ident()
        self._winner: dict[str, str] = {}  # its key "first" holds the winner of the race: "end" or "time"
        self._ended = False  # the call has finished
        self._wake = Stop()  # tells the watchdog so at once
        self._released = False  # the watchdog has stopped interrupting

    @property
    def expired(self) -> bool:
        return self._winner.get("first") == "time"

    # --- worker thread ---

    def run(self, work: Callable[[], T]) -> T:
        # _Interrupt can arrive anywhere in this block, but infrequently, and never after _end has completed.
        try:
            try:
                _thread.call = self
                deadlines.schedule(self._expire, self._deadline - clock.monotonic())
                result = work()
            finally:
                self._end()
        except KeyboardInterrupt:
            self._end_despite_interrupts()
            raise
        except BaseException as error:
            self._end_despite_interrupts()
            if self.expired:
                raise timeout_error(self.seconds) from error
            raise
        if self.expired:
            raise timeout_error(self.seconds)
        return result

    def _end(self) -> None:
        """Mark the call as finished and prevent further interruptions. Idempotent."""
        self._ended = True
        _thread.call = None
        deadlines.cancel(self._expire)
        if self._winner.setdefault("first", "end") == "time":
            self._wake.set()
            while not self._released:
                time.sleep(_RELEASE_POLL_SECONDS)
            discard_interrupt()

    def _end_despite_interrupts(self) -> None:
        while True:
            try:
                return self._end()
            except _Interrupt:
                pass

    # --- deadline thread ---

    def _expire(self) -> None:
        if self._ended:
            return
        if self._winner.setdefault("first", "time") == "time":
            deadlines.in_thread("handler watchdog", self._enforce)

    # --- watchdog thread ---

    def _enforce(self) -> None:
        try:
            overdue_at = clock.monotonic() + grace_seconds(self.seconds)
            interrupt_at = 0.0  # the first attempt is immediate
            has_killed = False
            while not self._ended:
                time.sleep(0)  # reacquire the GIL for a full switch interval
                if clock.monotonic() >= interrupt_at and interrupt(self._worker):
                    interrupt_at = clock.monotonic() + REPEAT_SECONDS
                if not (has_killed and _is_handling_interrupt(self._worker)):  # its cleanup may start processes
                    has_killed = True
                    self.processes.kill()
                cancel_statement(self._raw)
                self._wake.wait(TICK_SECONDS)
                if clock.monotonic() >= overdue_at and not self._ended:
                    overdue_at = math.inf
                    deadlines.call_logging_errors(self._overdue)
            self.processes.kill()
        finally:
            self._released = True


class _PerThread(threading.local):
    call: _TimedCall | None = None


_thread = _PerThread()


def within(
    seconds: float | None,
    work: Callable[[], T],
    raw: object,
    overdue: Callable[[], object],
    deadline: float | None = None,
) -> T:
    """Call `work` in this thread, and return its result.

    Args:
        seconds: The timeout, if there is one.
        raw: The connection that `work` uses.
        overdue: Called by the watchdog if `work` continues for another `grace_seconds`.
        deadline: By `clock.monotonic`, if part of `seconds` has already been used.

    Raises:
        HandlerTimeout: The deadline passed, regardless of what `work` then returned or raised.
        BaseException: Any exception from `work`.
    """
    if seconds is None:
        return work()
    call = _TimedCall(seconds, deadline or clock.monotonic() + seconds, raw, overdue)
    call_processes.set(call.processes)
    try:
        result: T = call.processes.run(call.run, work)
    except HandlerTimeout:
        call.processes.report_others()
        raise
    return result


def raise_if_expired() -> None:
    """Raise HandlerTimeout if this thread's call has timed out.

    A loop over quick statements needs this: it is almost always in driver code, where it cannot be interrupted, and
    each statement ends before its cancel request arrives.
    """
    call = _thread.call
    if call and call.expired:
        raise timeout_error(call.seconds)


def never_interrupt(file: str) -> None:
    """Defer interrupts while a thread executes code from this file."""
    _uninterruptible_files.append(file)


def interrupt(thread: int) -> bool:
    """Raise _Interrupt in a thread if that is currently safe. Return whether it was raised."""
    frame = _inspect_threads(sys._current_frames).get(thread)
    if frame is None or _is_uninterruptible(frame) or _is_handling_interrupt(thread):
        return False
    _raise_in(thread, _Interrupt)
    return True


def discard_interrupt() -> None:
    """Clear this thread's pending interrupt, and release the logging locks that an earlier one left held."""
    _raise_in(threading.get_ident(), None)
    _release_logging_locks()


def timeout_error(seconds: float) -> HandlerTimeout:
    return HandlerTimeout(f"the handler exceeded timeout_seconds={seconds:g}")


def grace_seconds(timeout_seconds: float) -> float:
    """Return the time that a handler has to exit after its deadline.

    It is long enough for the server to time out a statement that began just before the deadline.
    """
    return max(statement_seconds(timeout_seconds) + _MARGIN_SECONDS, _GRACE_SECONDS)


def statement_seconds(timeout_seconds: float) -> float:
    """Return the statement_timeout that ends a statement after the deadline, if a proxy drops the cancel request."""
    return timeout_seconds + _MARGIN_SECONDS


def cancel_statement(raw: object) -> None:
    """Cancel the handler's statement. No ledger statement runs on the connection at this point."""
    with suppress(psycopg.Error):  # losing the connection also ends the statement
        if isinstance(raw, psycopg.Connection) and raw.info.transaction_status == TransactionStatus.ACTIVE:
            raw.cancel_safe(timeout=_CANCEL_SECONDS)
        elif cancel := getattr(raw, "cancel_statement", None):  # a connection of the application
            cancel()


class StatementCanceller:
    """A thread that cancels the connection's statements until it is stopped. One request could arrive too early."""

    def __init__(self, raw: object) -> None:
        self._raw = raw
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="statement canceller", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Return once no request is in progress, since it could cancel a later statement."""
        self._stopping.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopping.is_set():
            cancel_statement(self._raw)
            self._stopping.wait(TICK_SECONDS)


def _inspect_threads(inspect: Callable[[], T]) -> T:
    """Call `inspect` to inspect other threads, disabling garbage collection on Python versions that could deadlock."""
    if not _GC_CAN_DEADLOCK:
        return inspect()
    with _inspection_lock:
        collecting = gc.isenabled()
        gc.disable()
        try:
            return inspect()
        finally:
            if collecting:
                gc.enable()


def _is_uninterruptible(frame: FrameType) -> bool:
    """Return whether an asynchronous exception in this frame could corrupt state or be discarded."""
    # A selector only waits on behalf of its caller, so the caller decides.
    if frame.f_code.co_filename == selectors.__file__ and frame.f_back:
        return _is_uninterruptible(frame.f_back)
    if frame.f_code.co_name in _UNINTERRUPTIBLE_FUNCTIONS or frame.f_code.co_filename.startswith(
        tuple(_uninterruptible_files)
    ):
        return True
    return any(caller.f_code.co_name == "__del__" for caller, _ in walk_stack(frame))


def _is_handling_interrupt(thread: int) -> bool:
    """Whether a thread is in a ``finally`` or ``except`` block on account of _Interrupt."""
    active: Any = _inspect_threads(sys._current_exceptions).get(thread)
    error = active[1] if isinstance(active, tuple) else active  # a tuple before Python 3.12
    return error is not None and any(isinstance(link, _Interrupt) for link in chain(error))


def _release_logging_locks() -> None:
    """Release the logging locks that this thread holds. It holds none when a handler call starts.

    Loggers are searched too, because `logging.config`, which Django uses, clears logging's own handler list.
    """
    loggers = [
        logging.root,
        *(logger for logger in list(logging.root.manager.loggerDict.values()) if isinstance(logger, logging.Logger)),
    ]
    handlers = [handler for logger in loggers for handler in list(logger.handlers)]
    handlers += [handler for reference in list(logging._handlerList) if (handler := reference())]  # type: ignore[attr-defined]
    locks: list[Any] = [logging._lock, *(handler.lock for handler in handlers)]  # type: ignore[attr-defined]
    for lock in locks:
        while lock is not None and lock._is_owned():
            lock.release()


def _raise_in(thread: int, kind: type[BaseException] | None) -> None:
    """Raise an exception in a thread when it next runs Python code. None clears a pending exception."""
    exception = ctypes.py_object(kind) if kind else None
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), exception)
