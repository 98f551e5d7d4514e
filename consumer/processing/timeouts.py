"""Enforce handler timeouts.

At the deadline, a watchdog thread cancels the running PostgreSQL statement, cancels an async handler's task, and raises
`_TimeUp` in the worker thread. Blocked C code, such as a socket without a timeout, cannot be interrupted; the `overdue`
callback handles that case.

`_TimeUp` can arrive between any two bytecode instructions, which requires three precautions:

* It must never arrive after the call. An atomic `dict.setdefault` decides whether completion or the timeout came first.
  After a timeout, `Watch.run` waits for the watchdog to finish and clears any pending exception.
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
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any, TypeVar

import psycopg
import sqlalchemy
from psycopg.pq import TransactionStatus

from outbox.errors import HandlerTimeout

_log = logging.getLogger("consumer.timeouts")
T = TypeVar("T")

#: Interval between attempts to interrupt the handler.
_TICK_SECONDS = 0.02
#: Delay before raising again, in case the exception was discarded. Skipped while it is being handled.
_AGAIN_SECONDS = 1.0
#: Poll interval while the worker waits for the watchdog to finish.
_LET_GO_SECONDS = 0.001
#: Timeout for a PostgreSQL cancel request.
_CANCEL_SECONDS = 2.0
#: Minimum time for a handler to exit after its deadline.
_GRACE_SECONDS = 5.0
#: Maximum depth searched in an exception chain.
_CHAIN = 100
#: In these versions, garbage collection while inspecting other threads can deadlock the process
#: (https://github.com/python/cpython/issues/106883).
_LOCKS_UP = sys.version_info < (3, 11, 9)
_looking = threading.Lock()
if _LOCKS_UP:  # do not fork during an inspection either
    os.register_at_fork(before=_looking.acquire, after_in_parent=_looking.release, after_in_child=_looking.release)
#: Code that an asynchronous exception could leave in an inconsistent state.
_DELICATE_FILES = (
    __file__,
    *(str(Path(str(module.__file__)).parent) + os.sep for module in (psycopg, sqlalchemy)),
    str(Path(os.__file__).parent / "asyncio") + os.sep,
    str(Path(os.__file__).parent / "selectors.py"),
    "<frozen importlib",
)
_DELICATE_FUNCTIONS = frozenset(
    ["acquire", "release", "__enter__", "__exit__", "_acquire_restore", "_release_save", "_acquireLock", "_releaseLock"]
)


class _TimeUp(BaseException):
    """Raised in the handler's thread on timeout. It bypasses ``except Exception``."""


@dataclass(slots=True)
class _Limit:
    """The timeout state of one call.

    Attributes:
        due: The deadline, by `time.monotonic`.
        verdict: Its ``first`` key holds the winner of the race: ``end`` (the worker) or ``time`` (the watchdog).
        ended: Set by the worker when the call has finished.
        let_go: Set by the watchdog when it has stopped interrupting.
    """

    seconds: float
    due: float
    raw: psycopg.Connection[Any]
    time_up: Callable[[], object]
    overdue: Callable[[], object]
    verdict: dict[str, str] = field(default_factory=dict)
    ended: bool = False
    let_go: bool = False


class Watch:
    """Runs calls with a timeout in the thread that created it. The watchdog thread starts on first use."""

    def __init__(self) -> None:
        self._worker = threading.get_ident()
        self._thread: threading.Thread | None = None
        self._limit: _Limit | None = None
        # The watchdog sleeps until the last deadline it saw, so only an earlier deadline needs to wake it.
        self._wakes_at = math.inf
        self._wake: queue.SimpleQueue[bool] = queue.SimpleQueue()

    def run(
        self,
        work: Callable[[], T],
        seconds: float,
        raw: psycopg.Connection[Any],
        time_up: Callable[[], object],
        overdue: Callable[[], object],
    ) -> T:
        """Call `work` and return its result.

        Args:
            seconds: The timeout.
            raw: The connection that `work` uses.
            time_up: Called by the watchdog at the deadline, to cancel work that `_TimeUp` cannot reach.
            overdue: Called by the watchdog if `work` continues for another `seconds` (at least 5).

        Raises:
            HandlerTimeout: The deadline passed, regardless of what `work` then returned or raised.
            BaseException: Any exception from `work`.
        """
        if self._thread is None or not self._thread.is_alive():  # first use, or after a fork
            self._thread = threading.Thread(target=self._watched, name="time limits of handlers", daemon=True)
            self._thread.start()
        limit = _Limit(seconds, time.monotonic() + seconds, raw, time_up, overdue)
        # _TimeUp can arrive anywhere in this block, but infrequently, and never after _end has completed.
        try:
            try:
                self._limit = limit
                if limit.due < self._wakes_at:
                    self._wake.put(True)
                result = work()
            finally:
                self._end(limit)
        except KeyboardInterrupt:
            self._surely_end(limit)
            raise
        except BaseException as error:
            self._surely_end(limit)
            if "time" in limit.verdict.values():
                raise _timeout(limit) from error
            raise
        if "time" in limit.verdict.values():
            raise _timeout(limit)
        return result

    def close(self) -> None:
        """Stop the watchdog thread."""
        if self._thread is not None:
            self._wake.put(False)
            self._thread = None

    def _end(self, limit: _Limit) -> None:
        """Mark the call as finished and prevent further interruptions. Idempotent."""
        limit.ended = True
        self._limit = None
        if limit.verdict.setdefault("first", "end") == "time":
            self._wake.put(True)
            while not limit.let_go:
                time.sleep(_LET_GO_SECONDS)
            _raise_in(self._worker, None)
            _give_back_logging()

    def _surely_end(self, limit: _Limit) -> None:
        while True:
            try:
                return self._end(limit)
            except _TimeUp:
                pass

    # --- watchdog thread --- ---

    def _watched(self) -> None:
        while True:
            limit = self._limit
            self._wakes_at = limit.due if limit else math.inf
            if self._limit is not limit:
                continue  # the worker may have compared its deadline with a stale _wakes_at
            pause = limit.due - time.monotonic() if limit else None
            if pause is None or pause > 0:
                if not self._sleep(pause):
                    return
            elif limit is not None:
                self._enforce(limit)
                if self._limit is limit:
                    self._limit = None

    def _sleep(self, seconds: float | None) -> bool:
        """Sleep for up to `seconds`. Return False if the watch was closed."""
        try:
            return self._wake.get(timeout=seconds)
        except queue.Empty:
            return True

    def _enforce(self, limit: _Limit) -> None:
        if limit.verdict.setdefault("first", "time") == "end":
            return
        try:
            _guarded(limit.time_up)
            overdue_at, strike_at = time.monotonic() + max(limit.seconds, _GRACE_SECONDS), 0.0
            while not limit.ended:
                time.sleep(0)  # reacquire the GIL for a full switch interval
                if time.monotonic() >= strike_at and self._strike():
                    strike_at = time.monotonic() + _AGAIN_SECONDS
                _cancel_statement(limit.raw)
                self._sleep(_TICK_SECONDS)
                if time.monotonic() >= overdue_at and not limit.ended:
                    overdue_at = math.inf
                    _guarded(limit.overdue)
        finally:
            limit.let_go = True

    def _strike(self) -> bool:
        """Raise _TimeUp in the worker thread if that is currently safe. Return whether it was raised."""
        frame = _looked_up(sys._current_frames).get(self._worker)
        if frame is None or _is_delicate(frame) or _is_tidying_up(self._worker):
            return False
        _raise_in(self._worker, _TimeUp)
        return True


def _guarded(hook: Callable[[], object]) -> None:
    try:
        hook()
    except Exception:
        _log.exception("the end of a handler's time")


def _timeout(limit: _Limit) -> HandlerTimeout:
    return HandlerTimeout(f"the handler took longer than its timeout_seconds, {limit.seconds:g}")


def _cancel_statement(raw: psycopg.Connection[Any]) -> None:
    """Cancel the handler's statement. No ledger statement runs on the connection at this point."""
    try:
        # A Rehearsal may use another driver.
        if isinstance(raw, psycopg.Connection) and raw.info.transaction_status == TransactionStatus.ACTIVE:
            raw.cancel_safe(timeout=_CANCEL_SECONDS)
    except psycopg.Error:
        pass  # losing the connection also ends the statement


def _looked_up(look: Callable[[], T]) -> T:
    """Call `look` to inspect other threads, disabling garbage collection on Python versions that could deadlock."""
    if not _LOCKS_UP:
        return look()
    with _looking:
        collecting = gc.isenabled()
        gc.disable()
        try:
            return look()
        finally:
            if collecting:
                gc.enable()


def _is_delicate(frame: FrameType) -> bool:
    """Return whether an asynchronous exception in this frame could corrupt state or be discarded."""
    if frame.f_code.co_name in _DELICATE_FUNCTIONS or frame.f_code.co_filename.startswith(_DELICATE_FILES):
        return True
    at: FrameType | None = frame
    while at is not None and at.f_code.co_name != "__del__":
        at = at.f_back
    return at is not None


def _is_tidying_up(thread: int) -> bool:
    """Whether a thread is in a ``finally`` or ``except`` block on account of _TimeUp."""
    active: Any = _looked_up(sys._current_exceptions).get(thread)
    error = active[1] if isinstance(active, tuple) else active  # a tuple before Python 3.12
    for _ in range(_CHAIN):
        if error is None or isinstance(error, _TimeUp):
            break
        error = error.__context__
    return isinstance(error, _TimeUp)


def _give_back_logging() -> None:
    """Release the logging locks that this thread holds. It holds none when a handler call starts.

    Loggers are searched too, because `logging.config`, which Django uses, clears logging's own handler list.
    """
    loggers = [
        logging.root,
        *(some for some in list(logging.root.manager.loggerDict.values()) if isinstance(some, logging.Logger)),
    ]
    handlers = [handler for logger in loggers for handler in list(logger.handlers)]
    handlers += [handler for reference in list(logging._handlerList) if (handler := reference())]  # type: ignore[attr-defined]
    locks: list[Any] = [logging._lock, *(handler.lock for handler in handlers)]  # type: ignore[attr-defined]
    for lock in locks:
        while lock is not None and lock._is_owned():
            lock.release()


def _raise_in(thread: int, kind: type[BaseException] | None) -> None:
    """Raise an exception in a thread when it next runs Python code. None clears a pending exception."""
    wanted = ctypes.py_object(kind) if kind else None
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), wanted)
