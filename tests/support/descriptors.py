"""The open file descriptors of a process, on Linux."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def descriptor_targets(pid: int) -> Iterator[str]:
    """Yield what each descriptor refers to, such as a path or ``socket:[1234]``.

    psutil's list of connections omits unconnected sockets, and those that a peer has reset.
    """
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed since the listing
            yield str(link.readlink())
