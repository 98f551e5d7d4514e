"""The shared workload of the concurrency suites: a 50 ms wait, and a log of completions in a file."""

from __future__ import annotations

import asyncio
import os
import struct
import time
from functools import cache
from pathlib import Path

WAIT_SECONDS = 0.05
NOTE = "x" * 160
_ENTRY = struct.Struct("qd")  # event number, monotonic time


@cache
def _log() -> int:
    return os.open(os.environ["COMPLETIONS"], os.O_WRONLY | os.O_APPEND)


def complete(number: int) -> None:
    """Log a completion. Appends are atomic, so threads need no lock."""
    os.write(_log(), _ENTRY.pack(number, time.monotonic()))


def wait(number: int, note: str) -> None:
    time.sleep(WAIT_SECONDS)
    complete(number)


async def wait_async(number: int, note: str) -> None:
    await asyncio.sleep(WAIT_SECONDS)
    complete(number)


def count(path: Path) -> int:
    return path.stat().st_size // _ENTRY.size


def read(path: Path) -> list[tuple[int, float]]:
    """Return the number and time of each completion, in order."""
    return list(_ENTRY.iter_unpack(path.read_bytes()))
