"""Start Python commands quickly, by forking a server that has already imported the packages.

Imports cost about a second of CPU time per process, and the tests start thousands. A `Child` has the same arguments,
directory, environment, descriptors, parent and exit status as a process started by `subprocess.Popen`.
A test of a command's imports, or of the interpreter's startup, stream buffering or shutdown, must use `subprocess`.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import importlib
import json
import os
import random
import runpy
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from tests.support.paths import ROOT

_PR_SET_CHILD_SUBREAPER: Final = 36
_MAX_REQUEST_BYTES: Final = 1 << 17
_MAX_DESCRIPTORS: Final = 8
_PRELOADED: Final = (
    "consumer.cli",
    "consumer.cli.application",
    "consumer.extension",
    "consumer.idempotency",
    "consumer.worker",
    "outbox.cli",
    "outbox.cli.application",
    "outbox.doctor.preflight",
    "outbox.migrate",
    "outbox.relay",
    "outbox.relay.loop",
    "outbox.writer",
    "alembic.command",
    "alembic.config",
    "encodings.idna",
    "setproctitle",
    "sqlalchemy.dialects.postgresql.psycopg",
    "sqlalchemy.ext.asyncio",
)
_run_module = partial(runpy.run_module, alter_sys=True)
_lock = threading.Lock()
#: The connections to the fork servers, by client process ID, directory of the packages and extra modules.
_servers: dict[tuple[int, Path, tuple[str, ...]], socket.socket] = {}
server_pids: set[int] = set()


class Child(subprocess.Popen[bytes]):
    """Forks ``python [-P] -m MODULE`` and ``python SCRIPT.py``.

    Falls back to a normal start for other commands, with LD_PRELOAD, and on systems other than Linux.

    Args:
        packages: The directory that contains `outbox` and `consumer`.
        preload: More modules to import before the fork. Each combination with `packages` has its own fork server.
        fork_commands: Also fork the relay and the consumers that the command starts, as ``--relay`` does. The command
            then has its fork server as one more child.
    """

    def __init__(
        self,
        *arguments: Any,
        packages: Path = ROOT,
        preload: tuple[str, ...] = (),
        fork_commands: bool = False,
        **options: Any,
    ) -> None:
        self._packages = packages
        self._preload = preload
        self._fork_commands = fork_commands
        super().__init__(*arguments, **options)

    def _execute_child(self, args: Any, *rest: Any) -> None:  # Popen has no public hook for creating the process
        _, _, _, passed, cwd, environment, _, _, _, *pipes = rest[:15]
        start_new_session = rest[-2]
        environment = dict(os.environ if environment is None else environment)
        if not _is_forkable(args) or "LD_PRELOAD" in environment or sys.platform != "linux":
            super()._execute_child(args, *rest)  # type: ignore[misc]
            return
        stdin, _, _, stdout, _, stderr = pipes
        streams = [number if given == -1 else given for number, given in enumerate((stdin, stdout, stderr))]
        request = {
            "arguments": [str(argument) for argument in args[1:]],
            "folder": str(cwd or Path.cwd()),
            "environment": environment,
            "descriptors": [0, 1, 2, *passed],
            "session": start_new_session,
            "fork_commands": self._fork_commands,
        }
        with _lock:
            server = _server(self._packages, self._preload)
            socket.send_fds(server, [json.dumps(request).encode()], [*streams, *passed])
            self.pid = int(server.recv(20))
        self._child_created = True
        self._close_pipe_fds(*pipes)  # type: ignore[attr-defined]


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


def _is_forkable(command: Sequence[Any]) -> bool:
    if command[0] != sys.executable:
        return False
    return command[1] == "-m" or command[1:3] == ["-P", "-m"] or str(command[1]).endswith(".py")


def _server(packages: Path, preload: tuple[str, ...]) -> socket.socket:
    """Return the connection to one of this process's fork servers, which exits when the connection closes."""
    key = (os.getpid(), packages, preload)
    if key not in _servers:
        _servers[key], theirs = _new_connection()
        with theirs:
            server = subprocess.Popen(
                [sys.executable, "-m", "tests.support.forkserver", str(theirs.fileno()), *preload],
                cwd=packages,
                env=None if packages == ROOT else os.environ | {"PYTHONPATH": str(ROOT)},  # for `tests`
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        server_pids.add(server.pid)
    return _servers[key]


def _new_connection() -> tuple[socket.socket, socket.socket]:
    """Return both ends of a connection to a fork server, and make this process adopt what that server forks."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


# --- the server ----------------------------------------------------------------------------------------------------


def _serve(requests: socket.socket) -> dict[str, Any]:
    """Fork for each request, until the socket closes. Returns only in a child, with its request."""
    while True:
        message, received, _, _ = socket.recv_fds(requests, _MAX_REQUEST_BYTES, _MAX_DESCRIPTORS)
        if not message:
            os._exit(0)
        if _fork_orphan(requests):
            requests.close()
            request = json.loads(message)
            _renumber(received, request["descriptors"])
            return request
        for descriptor in received:
            os.close(descriptor)


def _fork_orphan(requests: socket.socket) -> bool:
    """Fork twice, so that the client adopts the new process. Returns True in the new process only."""
    pid_reader, pid_writer = os.pipe()
    if intermediate := os.fork():
        os.close(pid_writer)
        os.waitpid(intermediate, 0)
        requests.send(os.read(pid_reader, 20))
        os.close(pid_reader)
        return False
    intermediate = os.getpid()
    if child := os.fork():
        os.write(pid_writer, str(child).encode())
        os._exit(0)
    os.close(pid_reader)
    os.close(pid_writer)
    while os.getppid() == intermediate:  # a supervised command checks its parent's ID
        time.sleep(0.001)
    return True


def _renumber(descriptors: list[int], numbers: list[int]) -> None:
    copies = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(numbers) + 1) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)


def _fork_own_server() -> socket.socket | None:
    """Give this process a fork server, before it imports an application.

    Returns the server's socket in the new server, and None in the caller.
    """
    from outbox.cli import children

    ours, theirs = _new_connection()
    if os.fork() == 0:
        ours.close()
        null = os.open(os.devnull, os.O_RDWR)
        for stream in 0, 1, 2:  # or whoever reads the command's output would also wait for the server
            os.dup2(null, stream)
        os.close(null)
        os.setsid()
        return theirs
    theirs.close()
    _servers[os.getpid(), ROOT, ()] = ours
    children.subprocess = SimpleNamespace(**vars(subprocess) | {"Popen": Child})
    return None


def _run(request: dict[str, Any]) -> None:
    """Run the command as a new interpreter would."""
    arguments = request["arguments"]
    environment = request["environment"]
    with suppress(ModuleNotFoundError):  # the environments of the version matrix lack it
        from setproctitle import setproctitle

        setproctitle(" ".join([sys.executable, *arguments]))
    if request["session"]:
        os.setsid()
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(environment)
    buffering = 1 if environment.get("PYTHONUNBUFFERED") or os.isatty(1) else -1
    sys.stdin = open(0, closefd=False)  # noqa: SIM115 - these three are open until the end
    sys.stdout = open(1, "w", buffering, closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", 1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    random.seed()
    sys.path[:1] = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    match arguments:
        case ["-P", "-m", *command]:
            runner = _run_module
        case ["-m", *command]:
            sys.path.insert(0, request["folder"])
            runner = _run_module
        case command:
            command[0] = os.path.abspath(command[0])
            sys.path.insert(0, os.path.dirname(command[0]))
            runner = runpy.run_path
    sys.argv[:] = command
    runner(command[0], run_name="__main__")


class _Ending:
    """Ends a child without destroying the preloaded modules, which costs more than most commands."""

    code: object = None

    def skip_teardown(self) -> None:
        if isinstance(self.code, int):  # otherwise, the interpreter chooses the status
            with suppress(OSError, ValueError):  # it also reports a broken or closed stream
                sys.stdout.flush()
                sys.stderr.flush()
                os._exit(self.code)


def _build_parsers() -> None:
    """Build the parsers of both programs once, which otherwise takes half the CPU time of a short command."""
    import typer.main

    import consumer.cli
    import outbox.cli
    from outbox.cli.commands import unwrap_help

    build = typer.main.get_command
    parsers = {}
    for application in outbox.cli.app, consumer.cli.app:
        unwrap_help(application)
        parsers[application] = build(application)
    typer.main.get_command = lambda application: parsers.get(application) or build(application)


def main() -> None:
    """Import the packages, then serve requests."""
    descriptor, *preload = sys.argv[1:]
    ending = _Ending()
    atexit.register(ending.skip_teardown)  # before the imports, so that it runs after every other exit function
    gc.disable()  # the imports leave little garbage
    for module in _PRELOADED:
        with suppress(ModuleNotFoundError):  # earlier releases lack some
            importlib.import_module(module)
    for module in preload:
        importlib.import_module(module)
    if Path.cwd() == ROOT:  # not for an earlier release, whose modules differ
        _build_parsers()
    gc.collect()
    gc.freeze()  # otherwise a child's garbage collector would copy the shared pages
    gc.enable()
    request = _serve(socket.socket(fileno=int(descriptor)))
    if request["fork_commands"] and (requests := _fork_own_server()):
        request = _serve(requests)
    try:
        _run(request)
    except SystemExit as error:
        ending.code = error.code or 0
        raise
    ending.code = 0


if __name__ == "__main__":
    main()
