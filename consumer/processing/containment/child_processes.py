"""End the processes that a handler has started when its call is interrupted, or when the worker has to exit.

The operating system cannot say which call started a process. Audit and fork hooks can: they run in the call's context.
They do not receive the process ID, so it is read later from the caller of the hook.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from typing import Any, NoReturn

import psutil

_log = logging.getLogger("consumer.timeouts")
_current: ContextVar[ChildProcesses | None] = ContextVar("child_processes", default=None)
_running: set[ChildProcesses] = set()
#: Modules whose Popen object raises an audit event as it starts a process. "spawn" and "forkserver" only open a pipe.
_LAUNCHERS = {"subprocess", *(f"multiprocessing.popen_{name}" for name in ("fork", "spawn_posix", "forkserver"))}


class ChildProcesses:
    """The context of one call. Its processes keep running unless `kill` is called before it ends."""

    def __init__(self, *, is_interruptible: bool = True) -> None:
        if is_interruptible:  # the hooks slow down every audited operation
            _install_hooks()
        #: A key returns a process's ID: 0 before it starts, None once it is reaped. False marks an unknown owner.
        self._started: dict[Callable[[], int | None], bool] = {}

    def __enter__(self) -> None:
        self._token = _current.set(self)
        _running.add(self)

    def __exit__(self, *_: object) -> None:
        _running.discard(self)
        _current.reset(self._token)

    def kill(self) -> None:
        """Kill the call's processes and their descendants. Thread-safe."""
        for get_id, is_owned in self._started.copy().items():
            with suppress(psutil.Error):
                # The ID of a process that has ended may be reused. A fork server's children are not direct children.
                if not (pid := get_id()) or psutil.Process() not in (process := psutil.Process(pid)).parents():
                    continue
                if is_owned:
                    _kill([process])
                elif self._started.pop(get_id, None) is not None:
                    message = "process %d keeps running: a thread pool started it, and its owner is unknown"
                    _log.warning(message, pid, extra={"action": "process_owner_unknown"})

    def add(self, get_id: Callable[[], int | None], *, is_owned: bool) -> None:
        for earlier in self._started.copy():
            if (pid := earlier()) is None or (pid and not psutil.pid_exists(pid)):
                self._started.pop(earlier, None)
        self._started[get_id] = is_owned


_host = ChildProcesses(is_interruptible=False)


def share_process() -> None:
    """Count the application that hosts the workers as a concurrent call, since it may use thread pools too."""
    _running.add(_host)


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
        with suppress(psutil.Error):
            for process in (root, *root.children(recursive=True)):  # listed first: orphans cannot be found
                with suppress(psutil.Error):
                    process.kill()


@cache
def _install_hooks() -> None:
    """Start to observe new processes. Python cannot remove these hooks."""
    sys.addaudithook(_audit)
    os.register_at_fork(before=_before_fork)


def _audit(event: str, _: tuple[Any, ...]) -> None:
    if event not in {"subprocess.Popen", "os.fork", "open"} or not _running or not (frame := sys._getframe().f_back):
        return
    if frame.f_globals.get("__name__") in _LAUNCHERS and frame.f_code.co_name in {"_execute_child", "_launch"}:
        # Keeping the object itself would delay its finalizer.
        state = getattr(frame.f_locals.get("self"), "__dict__", {})
        _record(lambda: (state.get("pid") or 0) if state.get("returncode") is None else None)


def _before_fork() -> None:
    frame = sys._getframe().f_back
    if frame and frame.f_globals.get("__name__") == "asyncio.subprocess":  # uvloop, which raises no audit event
        _record(lambda: transport.get_pid() if (transport := frame.f_locals.get("transport")) else 0)


def _record(get_id: Callable[[], int | None]) -> None:
    modules = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe())}
    if "concurrent.futures.process" in modules:  # its workers are shared, and it cannot replace one that was killed
        return
    if call := _current.get():
        call.add(get_id, is_owned=True)
    elif "concurrent.futures.thread" in modules:  # its threads do not receive the caller's context
        for call in (calls := _running.copy()):
            call.add(get_id, is_owned=len(calls) == 1)
