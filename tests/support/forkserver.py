"""Starts our commands fast: a nursery has imported everything, and forks. To import it takes a second of a busy core each time, and the tests
start thousands of processes.

`Child` is a `subprocess.Popen`, for ``python -m MODULE …``. The process is as if it had been started so: its arguments, folder, environment,
search path, output, its place among the children of who started it, and how it ends.
"""

from __future__ import annotations

import ctypes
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
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final

from tests.support.paths import ROOT

_PR_SET_CHILD_SUBREAPER: Final = 36
_LONGEST_REQUEST: Final = 1 << 17
_asking = threading.Lock()


class Child(subprocess.Popen[bytes]):
    """Whoever is no command in this Python, or needs a library before all others, is started in the usual way; so is everybody where
    there is no Linux."""

    def _execute_child(self, args: Any, *rest: Any) -> None:  # type: ignore[override]  # what Popen has for each platform
        _, _, _, _, cwd, environment, _, _, _, *descriptors = rest[:15]
        start_new_session = rest[-2]
        environment = dict(os.environ if environment is None else environment)
        if args[:2] != [sys.executable, "-m"] or "LD_PRELOAD" in environment or sys.platform != "linux":
            super()._execute_child(args, *rest)  # type: ignore[misc]
            return
        its_input, _, _, its_output, _, its_errors = descriptors
        streams = [number if given == -1 else given for number, given in enumerate((its_input, its_output, its_errors))]
        wanted = {
            "arguments": [str(argument) for argument in args[2:]], "folder": str(cwd or Path.cwd()), "environment": environment, "session": start_new_session,
        }  # fmt: skip
        with _asking:
            nursery = _nursery(os.getpid())
            socket.send_fds(nursery, [json.dumps(wanted).encode()], streams)
            self.pid = int(nursery.recv(20))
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
            child.kill()  # it has ended, or takes too long
    ended = subprocess.CompletedProcess(command, child.returncode, output, errors)
    if check:
        ended.check_returncode()
    return ended


@cache
def _nursery(_process_id: int) -> socket.socket:
    """That of this process: it ends when this is closed, at the latest with us."""
    ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    # Children whose parent has ended are ours then, to be waited for.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    subprocess.Popen(
        [sys.executable, "-m", "tests.support.forkserver", str(its.fileno())], cwd=ROOT, pass_fds=[its.fileno()], start_new_session=True
    )  # fmt: skip
    its.close()
    return ours


def _serve(asked: socket.socket) -> dict[str, Any]:
    """Fork for each request, until nobody can ask any more. Returns in the child, with what it is to do."""
    while True:
        request, streams, _, _ = socket.recv_fds(asked, _LONGEST_REQUEST, 3)
        if not request:
            os._exit(0)
        told, tells = os.pipe()
        if between := os.fork():
            os.close(tells)
            os.waitpid(between, 0)
            asked.send(os.read(told, 20))
            for descriptor in (told, *streams):
                os.close(descriptor)
            continue
        if child := os.fork():
            os.write(tells, str(child).encode())
            os._exit(0)
        for number, descriptor in enumerate(streams):
            os.dup2(descriptor, number)
        for descriptor in (asked.detach(), told, tells, *streams):
            os.close(descriptor)
        return dict(json.loads(request))


def _become(arguments: list[str], folder: str, environment: dict[str, str], session: bool) -> None:
    """Be ``python -m …``."""
    if session:
        os.setsid()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    at_once = 1 if environment.get("PYTHONUNBUFFERED") or os.isatty(1) else -1
    sys.stdin = open(0, closefd=False)  # noqa: SIM115 - these three are open until the end
    sys.stdout = open(1, "w", at_once, closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", 1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    path = environment.get("PYTHONPATH", "")
    sys.path[:] = [folder, *filter(None, path.split(os.pathsep)), *sys.path[1:]]
    sys.argv[:] = arguments
    random.seed()
    runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)


def main() -> None:
    """What the nursery does, and then each of its children."""
    for module in (
        "consumer.cli",
        "outbox.cli",
        "outbox.relay",
        "tests.faults.fire.work",
    ):  # the last has all that handlers want
        importlib.import_module(module)

    gc.collect()
    gc.freeze()  # or each child would copy what is only looked at to be found in use
    _become(**_serve(socket.socket(fileno=int(sys.argv[1]))))


if __name__ == "__main__":
    main()
