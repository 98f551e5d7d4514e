"""The CPU time that tests are charged for."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from tests.support import forkserver
from tests.support.children import children

_uncharged_seconds = 0.0


def cpu_seconds() -> float:
    """Return the CPU time of this process and its children. Their own children count once they have exited."""
    seconds = sum(os.times()[:4])
    for child in children():
        if child.pid in forkserver.server_pids:  # its imports would be charged to whichever test needs it first
            continue
        with suppress(psutil.NoSuchProcess):
            seconds += sum(child.cpu_times()[:4])
    return seconds - _uncharged_seconds


@contextmanager
def uncharged() -> Iterator[None]:
    global _uncharged_seconds
    before = cpu_seconds()
    yield
    _uncharged_seconds += cpu_seconds() - before
