"""Process statistics from /proc. Results are empty on systems other than Linux."""

from __future__ import annotations

import os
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
    """Return the CPU time of the process and its descendants, including those that have exited."""
    return sum(int(ticks) for member in process_tree(pid, without) for ticks in stat(member)[11:15]) / os.sysconf(
        "SC_CLK_TCK"
    )


def memory_bytes(pid: int, without: Sequence[int] = ()) -> int:
    """Return the resident memory of the process tree, excluding file-backed and shared pages."""
    pages = 0
    for member in process_tree(pid, without):
        with suppress(OSError):
            _, resident, shared, *_ = Path(f"/proc/{member}/statm").read_text().split()
            pages += int(resident) - int(shared)
    return pages * os.sysconf("SC_PAGE_SIZE")


def peak_resident_bytes(pid: int) -> int:
    """Return the sum of the peak resident sizes in the process tree. Shared pages count once for each process."""
    total = 0
    for member in process_tree(pid):
        with suppress(OSError):
            for line in Path(f"/proc/{member}/status").read_text().splitlines():
                if line.startswith("VmHWM:"):
                    total += 1024 * int(line.split()[1])
    return total
