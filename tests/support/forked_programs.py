"""Let a shell script start its Python programs from the fork server.

A small stand-in takes each program's place on PATH. It asks the test process to start a `forkserver.Child` with its own
arguments, directory, environment and streams. It then passes on SIGINT and SIGTERM, and exits with the child's status.
If the stand-in is killed, so is the child.
"""

from __future__ import annotations

import json
import os
import socket
import socketserver
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.forkserver import Child
from tests.support.paths import ROOT

#: The interpreter's arguments that run each program.
_PROGRAMS = {
    "python": [],
    "outbox": ["-P", "-m", "outbox"],
    "consumer": ["-P", "-m", "consumer"],
    "uvicorn": ["-P", "-m", "uvicorn"],
    "waitress-serve": ["-P", "-m", "waitress"],
}
_MAX_REQUEST_BYTES = 1 << 17
_STAND_IN = """#!{python} -IS
import json, os, signal, socket, sys

connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
connection.connect({address!r})
request = [{arguments!r} + sys.argv[1:], os.getcwd(), dict(os.environ)]
socket.send_fds(connection, [json.dumps(request).encode()], [0, 1, 2])
for each in signal.SIGINT, signal.SIGTERM:
    signal.signal(each, lambda number, _: connection.send(bytes([number])))
status = int(connection.recv(8))
os._exit(status if status >= 0 else 128 - status)
"""


class _Server(socketserver.ThreadingUnixStreamServer):
    socket_type = socket.SOCK_SEQPACKET
    packages = ROOT


class _Request(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        child = self._start()
        reporter = threading.Thread(target=self._report_exit, args=[child])
        reporter.start()
        with suppress(ConnectionError):
            while number := self.request.recv(1):
                child.send_signal(number[0])
        child.kill()  # no effect unless the stand-in was killed
        reporter.join()

    def _start(self) -> Child:
        message, streams, _, _ = socket.recv_fds(self.request, _MAX_REQUEST_BYTES, 3)
        try:
            arguments, folder, environment = json.loads(message)
            return Child(
                [sys.executable, *arguments],
                packages=self.server.packages,
                fork_commands=self.server.packages == ROOT,
                cwd=folder,
                env=environment,
                **dict(zip(("stdin", "stdout", "stderr"), streams, strict=True)),
            )
        finally:
            for stream in streams:
                os.close(stream)

    def _report_exit(self, child: Child) -> None:
        status = child.wait()
        with suppress(ConnectionError):
            self.request.send(str(status).encode())


@contextmanager
def forking(environment: dict[str, str], packages: Path = ROOT) -> Iterator[dict[str, str]]:
    """Yield the environment with the stand-ins on its PATH. Leaving the block waits until their programs have ended.

    Args:
        packages: The directory that contains `outbox` and `consumer`.
    """
    if sys.platform != "linux":  # as in `Child`
        yield environment
        return
    with tempfile.TemporaryDirectory() as folder, _Server(f"{folder}/socket", _Request) as server:
        server.packages = packages
        for name, arguments in _PROGRAMS.items():
            file = Path(folder, name)
            file.write_text(_STAND_IN.format(python=sys.executable, address=server.server_address, arguments=arguments))
            file.chmod(0o755)
        threading.Thread(target=server.serve_forever, args=[0.1]).start()
        try:
            yield environment | {"PATH": os.pathsep.join([folder, environment["PATH"]])}
        finally:
            server.shutdown()
