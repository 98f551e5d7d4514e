"""Claim stream entries within `READ_BYTES`. Redis limits replies by count, and an entry may be a megabyte."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from outbox.errors import TransportError
from outbox.transport.stream.replies import parse_deliveries
from outbox.transport.types import READ_BYTES, Delivery, bytes_of

#: Entries requested at a time while their size is unknown.
STEP: Final = 16


def claim(xclaim: Callable[[Sequence[str]], Any], stream: str, receipts: Sequence[str]) -> tuple[list[Delivery], int]:
    """Claim a prefix of `receipts`. Return the deliveries and the length of the prefix.

    Args:
        xclaim: Runs XCLAIM for the given receipts.
    """
    found, size = list[Delivery](), 0
    for start in range(0, len(receipts), STEP):
        if size >= READ_BYTES:
            return found, start
        try:
            entries = xclaim(receipts[start : start + STEP])
        except TransportError:
            if not found:
                raise
            return found, start  # keep the claimed deliveries; the next call reports the error
        page = parse_deliveries(stream, (entry for entry in entries if entry and entry[1] is not None))
        found += page
        size += bytes_of(page)
    return found, len(receipts)
