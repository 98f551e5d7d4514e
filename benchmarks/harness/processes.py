"""Process statistics from /proc. Results are empty on systems other than Linux."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path


def process_tree(pid: int, without: Sequence[int] = ()) -> Iterator[int]:
    """Yield the process and its descendants, skipping the subtrees in `without`."""
    yield pid
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            for child in listing.read_text().split():
                if int(child) not in without:
                    yield from process_tree(int(child), without)


def stat(pid: int) -> list[str]:
    """Return the proc(5) stat fields from the state onwards, or an empty list if the process has exited.

    Index 1 is the parent, 3 is the session, and 11 to 14 are CPU times.
    """
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return []


def cpu_seconds(pid: int, without: Sequence[int] = ()) -> float:
    """Return the CPU time of the process and its descendants.

    It is exact for those that are running, and rounded down to clock ticks for those that have exited.
    """
    total = 0.0
    for member in process_tree(pid, without):
        if fields := stat(member):
            exited_children_ticks = int(fields[13]) + int(fields[14])
            with suppress(OSError):
                total += time.clock_gettime(_cpu_clock(member)) + exited_children_ticks / os.sysconf("SC_CLK_TCK")
    return total


def _cpu_clock(pid: int) -> int:
    """Return what clock_getcpuclockid(3) does on Linux. Python has no binding for it."""
    return ~pid << 3 | 2


def memory_bytes(pid: int, without: Sequence[int] = ()) -> int:
    """Return the resident memory of the process tree, excluding file-backed and shared pages."""
    pages = 0
    for member in process_tree(pid, without):
        with suppress(OSError):
            _, resident, shared, *_ = Path(f"/proc/{member}/statm").read_text().split()
            pages += int(resident) - int(shared)
    return pages * os.sysconf("SC_PAGE_SIZE")


def peak_memory_bytes(pid: int) -> int:
    """Return the highest resident memory that a child process has had so far, or 0 if it has exited."""
    found = re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return 1024 * int(found[1]) if found else 0
