"""Find a command's descendants, including orphans, by an inherited environment variable."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

TAG_VARIABLE = "TEST_PROCESS_TAG"


def tagged_processes(tag: str) -> list[int]:
    """Return the IDs of the processes started with `TAG_VARIABLE` set to `tag`. Requires /proc."""
    pids = []
    for environ in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):  # the process exited or belongs to another user
            if f"{TAG_VARIABLE}={tag}".encode() in environ.read_bytes().split(b"\0"):
                pids.append(int(environ.parent.name))
    return pids
