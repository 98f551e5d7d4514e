"""Start ``python -m MODULE`` quickly, by forking a server that has already imported the packages.

Imports cost about a second of CPU time per process, and the tests start hundreds. A `Child` has the same arguments,
directory, environment, standard streams, parent and exit status as a process started by `subprocess.Popen`.
"""

from __future__ import annotations

import ctypes
import gc
import importlib.util
import json
import os
import random
import runpy
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final

from tests.support.paths import ROOT

_PR_SET_CHILD_SUBREAPER: Final = 36
_MAX_REQUEST_BYTES: Final = 1 << 17
_PRELOADED: Final = (
    "consumer.cli",
    "consumer.extension",
    "consumer.worker",
    "outbox.cli",
    "outbox.relay",
    "outbox.writer",
    "alembic.command",
    "sqlalchemy.dialects.postgresql.psycopg",
    "sqlalchemy.ext.asyncio",
)
_lock = threading.Lock()


class Child(subprocess.Popen[bytes]):
    """Falls back to a normal start for other commands, with LD_PRELOAD, and on systems other than Linux.

    Args:
        packages: The directory that contains `outbox` and `consumer`. Each directory has its own fork server.
    """

    def __init__(self, *arguments: Any, packages: Path = ROOT, **options: Any) -> None:
        self._packages = packages
        super().__init__(*arguments, **options)

    def _execute_child(self, args: Any, *rest: Any) -> None:  # Popen has no public hook for creating the process
        _, _, _, _, cwd, environment, _, _, _, *descriptors = rest[:15]
        start_new_session = rest[-2]
        environment = dict(os.environ if environment is None else environment)
        if args[:2] != [sys.executable, "-m"] or "LD_PRELOAD" in environment or sys.platform != "linux":
            super()._execute_child(args, *rest)  # type: ignore[misc]
            return
        stdin, _, _, stdout, _, stderr = descriptors
        streams = [number if given == -1 else given for number, given in enumerate((stdin, stdout, stderr))]
        request = {
            "arguments": [str(argument) for argument in args[2:]],
            "folder": str(cwd or Path.cwd()),
            "environment": environment,
            "session": start_new_session,
        }
        with _lock:
            server = _server(os.getpid(), self._packages)
            socket.send_fds(server, [json.dumps(request).encode()], streams)
            self.pid = int(server.recv(20))
        self._child_created = True
        self._close_pipe_fds(*descriptors)  # type: ignore[attr-defined]


def run(
    command: Sequence[str], *, input: Any = None, timeout: float | None = None, check: bool = False, **options: Any
) -> subprocess.CompletedProcess[Any]:
    """`subprocess.run` with a `Child`."""
    if options.pop("capture_output", False):
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with Child(command, **options) as child:
        try:
            output, errors = child.communicate(input, timeout)
        finally:
            child.kill()  # no effect unless it timed out
    result = subprocess.CompletedProcess(command, child.returncode, output, errors)
    if check:
        result.check_returncode()
    return result


@cache
def _server(_process_id: int, packages: Path) -> socket.socket:
    """Start this process's fork server, which exits when the returned socket closes."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    # Adopt orphaned descendants, so that `wait` works on the double-forked children.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    subprocess.Popen(
        [sys.executable, "-m", "tests.support.forkserver", str(theirs.fileno())],
        cwd=packages,
        env=None if packages == ROOT else os.environ | {"PYTHONPATH": str(ROOT)},  # for `tests`
        pass_fds=[theirs.fileno()],
        start_new_session=True,
    )
    theirs.close()
    return ours


def _serve(requests: socket.socket) -> dict[str, Any]:
    """Fork for each request, until the socket closes. Returns only in a child, with its request."""
    while True:
        request, streams, _, _ = socket.recv_fds(requests, _MAX_REQUEST_BYTES, 3)
        if not request:
            os._exit(0)
        pid_reader, pid_writer = os.pipe()
        if intermediate := os.fork():
            os.close(pid_writer)
            os.waitpid(intermediate, 0)
            requests.send(os.read(pid_reader, 20))
            for descriptor in (pid_reader, *streams):
                os.close(descriptor)
            continue
        if child := os.fork():
            os.write(pid_writer, str(child).encode())
            os._exit(0)
        for number, descriptor in enumerate(streams):
            os.dup2(descriptor, number)
        for descriptor in (requests.detach(), pid_reader, pid_writer, *streams):
            os.close(descriptor)
        return dict(json.loads(request))


def _run_module(arguments: list[str], folder: str, environment: dict[str, str], session: bool) -> None:
    """Run as ``python -m …``."""
    if session:
        os.setsid()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    buffering = 1 if environment.get("PYTHONUNBUFFERED") or os.isatty(1) else -1
    sys.stdin = open(0, closefd=False)  # noqa: SIM115 - these three are open until the end
    sys.stdout = open(1, "w", buffering, closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", 1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    path = environment.get("PYTHONPATH", "")
    sys.path[:] = [folder, *filter(None, path.split(os.pathsep)), *sys.path[1:]]
    sys.argv[:] = arguments
    random.seed()
    runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)


def main() -> None:
    """Import the packages, then serve requests."""
    for module in _PRELOADED:
        if importlib.util.find_spec(module):  # earlier releases lack some
            importlib.import_module(module)

    gc.collect()
    gc.freeze()  # otherwise a child's garbage collector would copy the shared pages
    _run_module(**_serve(socket.socket(fileno=int(sys.argv[1]))))


if __name__ == "__main__":
    main()
