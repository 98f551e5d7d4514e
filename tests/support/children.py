"""The child processes of the test process."""

import os
from contextlib import suppress
from pathlib import Path

import psutil


def children() -> list[psutil.Process]:
    """Return the direct children. On Linux, only the main thread's are listed, which is much cheaper."""
    listing = Path(f"/proc/self/task/{os.getpid()}/children")
    if not listing.exists():
        return psutil.Process().children()
    found = []
    for pid in listing.read_text().split():
        with suppress(psutil.NoSuchProcess):
            found.append(psutil.Process(int(pid)))
    return found


def reap_zombies() -> None:
    """Wait for every child that has exited. A `subprocess.Popen` of such a child can no longer get its exit status."""
    with suppress(ChildProcessError):  # there are no children
        while os.waitpid(-1, os.WNOHANG) != (0, 0):
            pass


def command_line(process: psutil.Process) -> list[str]:
    """Return the words of a process's command, or none if it has exited since it was listed.

    A forked command has them all in its first argument.
    """
    try:
        return " ".join(process.cmdline()).split()
    except psutil.NoSuchProcess:
        return []
