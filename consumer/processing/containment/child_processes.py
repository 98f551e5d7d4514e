"""End the processes that a handler has started when its call is interrupted, or when the worker has to exit.

The operating system cannot say which of several concurrent calls started a process. The standard library's process
classes are therefore wrapped, and report to the call in whose context they run.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from asyncio.subprocess import Process as AsyncProcess
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial, wraps
from multiprocessing.process import BaseProcess
from typing import Any, NoReturn

import psutil

_current: ContextVar[ChildProcesses | None] = ContextVar("child_processes", default=None)
_wrapping = threading.Lock()


class ChildProcesses:
    """The context of one call. Its processes keep running unless `kill` is called before it ends."""

    def __init__(self) -> None:
        self._processes: set[psutil.Process] = set()

    def __enter__(self) -> None:
        with _wrapping:
            _wrap_process_classes()
        self._token = _current.set(self)

    def __exit__(self, *_: object) -> None:
        _current.reset(self._token)

    def kill(self) -> None:
        """Kill the call's processes and their descendants. Thread-safe."""
        _kill(self._processes.copy())

    def add(self, pid: int) -> None:
        self._processes -= {process for process in self._processes.copy() if not process.is_running()}
        with suppress(psutil.Error):
            self._processes.add(psutil.Process(pid))


def exit_now(code: int) -> NoReturn:
    """Exit without the interpreter's clean-up, and leave no descendant running."""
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
def _wrap_process_classes() -> None:
    # uvloop starts processes without Popen.
    for owner, name in ((subprocess.Popen, "__init__"), (BaseProcess, "start"), (AsyncProcess, "__init__")):
        setattr(owner, name, _reporting(getattr(owner, name)))
    ThreadPoolExecutor.submit = _passing_call(ThreadPoolExecutor.submit)  # type: ignore[method-assign]  # a wrapper


def _reporting(start: Callable[..., None]) -> Any:
    @wraps(start)
    def start_and_report(process: Any, *arguments: Any, **options: Any) -> None:
        start(process, *arguments, **options)
        # An executor starts its shared workers during some call, and cannot replace one that was killed.
        if (call := _current.get()) and sys._getframe(1).f_globals.get("__name__") != "concurrent.futures.process":
            call.add(process.pid)

    return start_and_report


def _passing_call(submit: Callable[..., Any]) -> Any:
    """Executors, and so ``loop.run_in_executor``, do not pass the context to their threads."""

    @wraps(submit)
    def submit_in_call(executor: object, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        call = _current.get()
        return submit(executor, partial(_run_in, call, function) if call else function, *arguments, **options)

    return submit_in_call


def _run_in(call: ChildProcesses, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    token = _current.set(call)
    try:
        return function(*arguments, **options)
    finally:
        _current.reset(token)
