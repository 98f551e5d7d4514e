"""Run another command of this package as a child process that cannot outlive its parent.

The child has its own session, so that Ctrl-C reaches only the parent, which stops its children in order.
"""

from __future__ import annotations

import mmap
import os
import signal
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, Self

from outbox.cli.interpreter import python_command
from outbox.retry import Stop
from outbox.settings.values import clean
from outbox.telemetry.health import HEARTBEAT_BYTES
from outbox.telemetry.logs import print_error

_POLL_SECONDS: Final = 0.5
_RELAY_STOP_SECONDS: Final = 3.0
#: Acts when the parent's pipe closes, even if the parent was killed. It stops the child, or kills the child's process
#: group if the parent has written a line to say that it was already waiting for the child to stop.
_GUARD: Final = 'if read _; then read _; kill -s KILL -- "-$1"; else kill -s TERM "$1"; fi 2>/dev/null'
#: The process ID of the command that started this one.
_PARENT_VARIABLE: Final = "_OUTBOX_PARENT"
#: The inherited descriptor of the file that holds the relay's heartbeat.
_HEARTBEAT_VARIABLE: Final = "_OUTBOX_RELAY_HEARTBEAT"


class ChildCommand:
    """Starts ``python -m PACKAGE ARGUMENTS``. Leaving the ``with`` block stops it.

    Args:
        stop_seconds: Time between SIGTERM and SIGKILL; None waits indefinitely.
        heartbeat_file: The descriptor for the child's `relay_heartbeat_memory`. Default: this process's own, if any.
    """

    def __init__(
        self, package: str, *arguments: str, stop_seconds: float | None = None, heartbeat_file: int | None = None
    ) -> None:
        heartbeat_file = heartbeat_file or _inherited_heartbeat_file()
        self.name = " ".join((package, *arguments[:1]))
        self._stop_seconds = stop_seconds
        variables = {_PARENT_VARIABLE: str(os.getpid()), _HEARTBEAT_VARIABLE: str(heartbeat_file or "")}
        command = python_command(package, *arguments, variables=variables)
        self._process = subprocess.Popen(
            command.arguments,
            env=command.environment,
            pass_fds=[heartbeat_file] if heartbeat_file else [],
            start_new_session=True,
        )
        self._guard = subprocess.Popen(
            ["/bin/sh", "-c", _GUARD, "sh", str(self._process.pid)],
            stdin=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )

    def exit_code(self) -> int | None:
        """Return None while the child runs. A child that was killed reports 128 plus the signal number."""
        if (code := self._process.poll()) is None:
            return None
        if self._guard.returncode is None:  # it must not signal a reused process ID later
            self._guard.kill()
            self._guard.communicate()
            with suppress(ProcessLookupError, PermissionError):  # processes that the child left behind
                os.killpg(self._process.pid, signal.SIGTERM)
        return 128 - code if code < 0 else code

    def stop(self) -> None:
        """Stop the child and wait for it to exit. If this process ends meanwhile, as on a second Ctrl-C, so does it."""
        assert self._guard.stdin is not None
        if self.exit_code() is not None:
            return
        with suppress(BrokenPipeError):  # a signal to every process has ended the guard
            self._guard.stdin.write(b"\n")
        self._process.terminate()
        try:
            self._process.wait(self._stop_seconds)
        except subprocess.TimeoutExpired:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        self.exit_code()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def _inherited_heartbeat_file() -> int | None:
    number = os.environ.get(_HEARTBEAT_VARIABLE)
    is_child = os.environ.get(_PARENT_VARIABLE) == str(os.getppid())  # a handler's subprocess has only the variables
    return int(number) if number and is_child else None


def relay_heartbeat_memory() -> memoryview | None:
    """Return the buffer that the children of ``consumer run --relay`` share, or None in any other process."""
    if (file := _inherited_heartbeat_file()) is None:
        return None
    os.ftruncate(file, HEARTBEAT_BYTES)
    return memoryview(mmap.mmap(file, HEARTBEAT_BYTES))


def start_relay(*options: str, heartbeat_file: int | None = None) -> ChildCommand:
    """Start a relay. It stops after the consumers have used up the grace period, and killing it loses nothing.

    It shares the consumers' log, so its format defaults to theirs.
    """
    log_format = clean(os.environ.get("OUTBOX_LOG_FORMAT", "")) or clean(os.environ.get("CONSUMER_LOG_FORMAT", ""))
    if log_format:
        options = (f"--log-format={log_format}", *options)  # a later option takes precedence
    return ChildCommand("outbox", "relay", *options, stop_seconds=_RELAY_STOP_SECONDS, heartbeat_file=heartbeat_file)


def wait_for_exit(children: Sequence[ChildCommand], stopping: Stop, steps: Sequence[Callable[[], object]] = ()) -> int:
    """Return 0 after a stop request, or the code of the first child that exits. Call `steps` at each poll."""
    while not stopping.wait(_POLL_SECONDS):
        for step in steps:
            step()
        for child in children:
            if (code := child.exit_code()) is not None:
                print_error(f"`{child.name}` exited with code {code}; stopping.")
                return code
    return 0
