"""Accounts, processes, temporary directories and ports."""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import tempfile
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from outbox.embedded.errors import EmbeddedServerError
from outbox.posix import pwd

HOST = "127.0.0.1"
_PORTS = range(20_000, 32_000)  # below the ephemeral range, so that the port is still free on restart

Account = tuple[int, int]  # user and group id


def postgres_account() -> Account | None:
    if os.geteuid() != 0:
        return None
    nobody = pwd.getpwnam("nobody")
    return nobody.pw_uid, nobody.pw_gid


def as_account(account: Account | None) -> dict[str, Any]:
    """Return `subprocess` arguments that run a program as the account, in the C locale."""
    identity = {"user": account[0], "group": account[1], "extra_groups": []} if account else {}
    return {"env": {**os.environ, "LC_ALL": "C"}, **identity}


def succeeds(command: list[str], account: Account | None) -> bool:
    with suppress(OSError):
        return subprocess.run(command, **as_account(account), cwd="/", capture_output=True).returncode == 0
    return False


def temporary_dir(account: Account | None) -> Path:
    """Create a temporary directory that the account can access."""
    for base in (tempfile.gettempdir(), "/tmp", "/var/tmp"):
        if succeeds(["/bin/sh", "-c", 'test -x "$1"', "sh", base], account):
            folder = Path(tempfile.mkdtemp(prefix="outbox-", dir=base))
            folder.chmod(0o711 if account else 0o700)
            return folder
    raise EmbeddedServerError(
        "the server's account cannot access any temporary directory; set TMPDIR to one that it can"
    )


def child_pids(pid: int) -> list[int]:
    return [child.pid for child in psutil.Process(pid).children()]


def is_port_free(port: int) -> bool:
    """Return whether nothing listens on the port, and no process has called `reserve_port` for it."""
    with socket.socket() as probe, socket.socket(type=socket.SOCK_DGRAM) as marker, suppress(OSError):
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((HOST, port))
        marker.bind((HOST, port))
        return True
    return False


def reserve_port(port: int, owner: object) -> Callable[[], object]:
    """Keep `is_port_free` false in all processes until the result is called or `owner` is collected.

    The reservation is the UDP port with the same number, so a server can still listen, and clients are still refused.
    """
    marker = socket.socket(type=socket.SOCK_DGRAM)
    with suppress(OSError):  # whoever has the UDP port keeps it reserved
        marker.bind((HOST, port))
    return weakref.finalize(owner, marker.close)


def free_port(preferred: int, data_dir: Path | None = None) -> int:
    """Return the port last used with `data_dir`, or else `preferred`. If it is taken, return any free port."""
    if data_dir is not None:
        with suppress(OSError, ValueError):  # the file is missing or incomplete
            preferred = int((data_dir / "port").read_text())
    return preferred if is_port_free(preferred) else random_free_port()


def random_free_port() -> int:
    while not is_port_free(port := secrets.choice(_PORTS)):
        pass
    return port
