"""End the processes that a handler has started when its call is interrupted, or when the worker has to exit.

Linux lists each child process under the thread that started it. A call's processes are those that a thread gains while
it executes the call. The main thread also gains the children of threads that end, so older processes are excluded.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, NoReturn, TypeVar

import psutil

from outbox import clock
from outbox.loggers import Logger

_log = Logger("consumer.timeouts")
_T = TypeVar("_T")

#: psutil derives a start time from the boot time, which it has in whole seconds.
_START_ERROR_SECONDS = 1.0
#: The processes of the call that the current context belongs to. None if it has no timeout.
call_processes: ContextVar[ChildProcesses | None] = ContextVar("call_processes", default=None)


class ChildProcesses:
    """The processes of one call. They keep running unless `kill` is called."""

    def __init__(self) -> None:
        self._started_at = clock.since_boot()
        self._processes: set[psutil.Process] = set()  # these objects recognize a reused process ID
        #: For each part of the call that is in progress, its thread's ID and the children that the thread had before.
        self._runs: dict[object, tuple[int, set[int] | None]] = {}

    def run(self, work: Callable[..., _T], /, *arguments: Any, **options: Any) -> _T:
        """Execute a part of the call in this thread."""
        key = self.begin()
        try:
            return work(*arguments, **options)
        finally:
            self.end(key)

    def begin(self) -> object:
        """Attribute the processes that this thread starts to the call, until `end` is called with the returned key."""
        key = object()
        thread = threading.get_native_id()
        self._runs[key] = thread, _children_of(thread)
        return key

    def end(self, key: object) -> None:
        self._collect(key, *self._runs[key])
        del self._runs[key]

    def kill(self) -> None:
        """Kill the call's processes and their descendants. Thread-safe."""
        for key, (thread, earlier) in self._runs.copy().items():
            self._collect(key, thread, earlier)
        shared = _shared_processes()
        _kill(process for process in self._processes.copy() if process.pid not in shared)

    def report_others(self) -> None:
        """After `kill`, log the other processes that have started during the call."""
        known = _shared_processes() | {process.pid for process in self._processes.copy()}
        for process in psutil.Process().children():
            with suppress(psutil.Error):
                if process.pid not in known and self._is_new(process):
                    _log.warning(
                        "process %d (%r) keeps running, because it may not belong to the call that timed out",
                        process.pid,
                        process.name(),
                        extra={"action": "process_owner_unknown"},
                    )

    def _collect(self, key: object, thread: int, earlier: set[int] | None) -> None:
        children = _children_of(thread)
        if earlier is None or children is None or key not in self._runs:  # the thread may now be executing other code
            return
        for pid in children - earlier:
            with suppress(psutil.Error, OSError):
                process = psutil.Process(pid)
                if self._is_new(process):
                    self._processes.add(process)

    def _is_new(self, process: psutil.Process) -> bool:
        return process.create_time() - psutil.boot_time() > self._started_at - _START_ERROR_SECONDS


def exit_now(code: int) -> NoReturn:
    """Exit without the interpreter's cleanup, and leave no descendant running."""
    try:
        _kill(psutil.Process().children())
    finally:
        os._exit(code)


def exit_after(seconds: float, code: int) -> None:
    """Call `exit_now` if the process is still running after `seconds`."""
    timer = threading.Timer(seconds, exit_now, [code])
    timer.daemon = True
    timer.start()


def _kill(roots: Iterable[psutil.Process]) -> None:
    for root in roots:
        with suppress(psutil.Error, OSError):
            for process in (root, *root.children(recursive=True)):  # listed first: orphans cannot be found
                with suppress(psutil.Error):
                    process.kill()


def _children_of(thread: int) -> set[int] | None:
    """Return the IDs of a thread's child processes, or None if there is no list or it cannot be read."""
    try:
        with open(f"/proc/self/task/{thread}/children", "rb", buffering=0) as listing:
            return set(map(int, listing.read().split()))
    except OSError:
        return None


def _shared_processes() -> set[int | None]:
    """Return the IDs of the processes that the standard library starts in one call and shares with later ones.

    It has no public accessors for them. A ProcessPoolExecutor cannot replace a worker that was killed.
    """
    shared: set[int | None] = set()
    if tracking := sys.modules.get("multiprocessing.resource_tracker"):
        shared.add(tracking._resource_tracker._pid)
    if forking := sys.modules.get("multiprocessing.forkserver"):
        shared.add(forking._forkserver._forkserver_pid)
    if pools := sys.modules.get("concurrent.futures.process"):
        for manager in pools._threads_wakeups.copy():
            shared.update(manager.processes.copy())
    return shared
