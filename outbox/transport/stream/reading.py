"""Read and claim stream entries within `READ_BYTES`. Redis limits replies by count, and an entry may be a megabyte."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from outbox.errors import TransportError
from outbox.transport.redis.scripts import Script, ScriptRunner
from outbox.transport.stream.replies import parse_deliveries
from outbox.transport.types import READ_BYTES, Delivery, bytes_of

_READ = Script.of("stream/read")
#: Entries requested at a time while their size is unknown, across all streams.
STEP: Final = 16


def read(
    first_page: Callable[[int], list[Delivery]],
    run_script: ScriptRunner,
    reader: tuple[str, str],
    streams: int,
    count: int,
) -> list[Delivery]:
    """Read a small page, which may block, then more from the streams that filled it. read.lua measures as it reads.

    Args:
        first_page: Runs XREADGROUP on all streams with the given count.
        reader: The group and the consumer.
    """
    first = min(count, max(1, STEP // max(1, streams)))
    found = first_page(first)
    full = [stream for stream, entries in Counter(d.stream for d in found).items() if first <= entries < count]
    room = (READ_BYTES - bytes_of(found)) // len(full) if full else 0
    if room > 0:
        arguments = (*reader, count - first, room, max(1, STEP // len(full)))
        with suppress(TransportError):  # keep the first page; the next read reports the error
            for stream, reply in zip(full, run_script(_READ, [(stream, arguments) for stream in full]), strict=True):
                found += [] if isinstance(reply, TransportError) else parse_deliveries(stream, reply)
    return found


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
