"""Enforce handler timeouts.

At the deadline, a watchdog thread cancels the running PostgreSQL statement, kills the call's child processes and raises
`_Interrupt` in the worker thread. Blocked C code, such as a socket without a timeout, cannot be interrupted; the
`overdue` callback handles that case. `aio.calls` applies the same steps to async handlers.

`_Interrupt` can arrive between any two bytecode instructions, which requires three precautions:

* It must never arrive after the call. An atomic `dict.setdefault` decides whether completion or the timeout came first.
  After a timeout, `HandlerWatchdog.run` waits for the watchdog to finish and clears any pending exception.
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
import queue
import selectors
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any, TypeVar

import psycopg
import sqlalchemy
from psycopg.pq import TransactionStatus

from consumer.processing.containment import child_processes
from consumer.processing.containment.child_processes import ChildProcesses, call_processes
from consumer.processing.failures.errors import chain
from outbox import clock
from outbox.errors import HandlerTimeout
from outbox.loggers import Logger
from outbox.posix import register_at_fork
from outbox.postgres import traffic
from outbox.postgres import watchdog as connection_watchdog

_log = Logger("consumer.timeouts")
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


@dataclass(slots=True)
class _TimedCall:
    """The timeout state of one call.

    Attributes:
        deadline: The deadline, by `clock.monotonic`.
        winner: Its ``first`` key holds the winner of the race: ``end`` (the worker) or ``time`` (the watchdog).
        ended: Set by the worker when the call has finished.
        released: Set by the watchdog when it has stopped interrupting.
    """

    seconds: float
    deadline: float
    raw: object
    overdue: Callable[[], object]
    processes: ChildProcesses = field(default_factory=ChildProcesses)
    winner: dict[str, str] = field(default_factory=dict)
    ended: bool = False
    released: bool = False


class HandlerWatchdog:
    """Runs calls with a timeout in the thread that created it. The watchdog thread starts on first use."""

    def __init__(self) -> None:
        self._worker = threading.get_ident()
        self._thread: threading.Thread | None = None
        self._call: _TimedCall | None = None
        # The watchdog sleeps until the last deadline it saw, so only an earlier deadline needs to wake it.
        self._wakes_at = math.inf
        self._wake: queue.SimpleQueue[bool] = queue.SimpleQueue()

    def run(
        self,
        work: Callable[[], T],
        seconds: float,
        raw: object,
        overdue: Callable[[], object],
        deadline: float | None = None,
    ) -> T:
        """Call `work` and return its result.

        Args:
            seconds: The timeout.
            raw: The connection that `work` uses.
            overdue: Called by the watchdog if `work` continues for another `grace_seconds`.
            deadline: By `clock.monotonic`, if part of `seconds` has already been used.

        Raises:
            HandlerTimeout: The deadline passed, regardless of what `work` then returned or raised.
            BaseException: Any exception from `work`.
        """
        if self._thread is None or not self._thread.is_alive():  # first use, or after a fork
            self._thread = threading.Thread(target=self._monitor, name="handler watchdog", daemon=True)
            self._thread.start()
        call = _TimedCall(seconds, deadline or clock.monotonic() + seconds, raw, overdue)
        call_processes.set(call.processes)
        try:
            return call.processes.run(lambda: self._run(work, call))
        except HandlerTimeout:
            call.processes.report_others()
            raise

    def _run(self, work: Callable[[], T], call: _TimedCall) -> T:
        # _Interrupt can arrive anywhere in this block, but infrequently, and never after _end has completed.
        try:
            try:
                self._call = call
                if call.deadline < self._wakes_at:
                    self._wake.put(True)
                result = work()
            finally:
                self._end(call)
        except KeyboardInterrupt:
            self._end_despite_interrupts(call)
            raise
        except BaseException as error:
            self._end_despite_interrupts(call)
            if "time" in call.winner.values():
                raise timeout_error(call.seconds) from error
            raise
        if "time" in call.winner.values():
            raise timeout_error(call.seconds)
        return result

    @property
    def expired_seconds(self) -> float | None:
        """The timeout of the running call, if it has expired."""
        call = self._call
        return call.seconds if call and call.winner.get("first") == "time" else None

    def close(self) -> None:
        """Stop the watchdog thread."""
        if self._thread is not None:
            self._wake.put(False)
            self._thread = None

    def _end(self, call: _TimedCall) -> None:
        """Mark the call as finished and prevent further interruptions. Idempotent."""
        call.ended = True
        self._call = None
        if call.winner.setdefault("first", "end") == "time":
            self._wake.put(True)
            while not call.released:
                time.sleep(_RELEASE_POLL_SECONDS)
            discard_interrupt()

    def _end_despite_interrupts(self, call: _TimedCall) -> None:
        while True:
            try:
                return self._end(call)
            except _Interrupt:
                pass

    # --- watchdog thread ---

    def _monitor(self) -> None:
        while True:
            call = self._call
            self._wakes_at = call.deadline if call else math.inf
            if self._call is not call:
                continue  # the worker may have compared its deadline with a stale _wakes_at
            remaining = call.deadline - clock.monotonic() if call else None
            if remaining is None or remaining > 0:
                if not self._sleep(remaining):
                    return
            elif call is not None:
                self._enforce(call)
                if self._call is call:
                    self._call = None

    def _sleep(self, seconds: float | None) -> bool:
        """Sleep for up to `seconds`. Return False if the watchdog was closed."""
        try:
            return self._wake.get(timeout=seconds)
        except queue.Empty:
            return True

    def _enforce(self, call: _TimedCall) -> None:
        if call.winner.setdefault("first", "time") == "end":
            return
        try:
            overdue_at = clock.monotonic() + grace_seconds(call.seconds)
            interrupt_at = 0.0  # the first attempt is immediate
            has_killed = False
            while not call.ended:
                time.sleep(0)  # reacquire the GIL for a full switch interval
                if clock.monotonic() >= interrupt_at and interrupt(self._worker):
                    interrupt_at = clock.monotonic() + REPEAT_SECONDS
                if not (has_killed and _is_handling_interrupt(self._worker)):  # its cleanup may start processes
                    has_killed = True
                    call.processes.kill()
                cancel_statement(call.raw)
                self._sleep(TICK_SECONDS)
                if clock.monotonic() >= overdue_at and not call.ended:
                    overdue_at = math.inf
                    call_hook(call.overdue)
            call.processes.kill()
        finally:
            call.released = True


class _PerThread(threading.local):
    watchdog: HandlerWatchdog | None = None


_thread = _PerThread()


def within(
    seconds: float | None,
    work: Callable[[], T],
    raw: object,
    overdue: Callable[[], object],
    deadline: float | None = None,
) -> T:
    """Call `work` under this thread's watchdog, or directly if `seconds` is None. See `HandlerWatchdog.run`."""
    if seconds is None:
        return work()
    if _thread.watchdog is None:
        _thread.watchdog = HandlerWatchdog()
    return _thread.watchdog.run(work, seconds, raw, overdue, deadline)


def raise_if_expired() -> None:
    """Raise HandlerTimeout if this thread's call has timed out.

    A loop over quick statements needs this: it is almost always in driver code, where it cannot be interrupted, and
    each statement ends before its cancel request arrives.
    """
    if _thread.watchdog and (seconds := _thread.watchdog.expired_seconds):
        raise timeout_error(seconds)


def close_watchdog() -> None:
    """Stop this thread's watchdog."""
    if _thread.watchdog:
        _thread.watchdog.close()
        _thread.watchdog = None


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


def call_hook(hook: Callable[[], object]) -> None:
    try:
        hook()
    except Exception:
        _log.exception("a step in interrupting a timed-out handler failed; the handler may keep running")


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
