"""Parsing of stream replies."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from outbox.transport.types import Delivery, GroupState, Marker, StreamState, batch_number


def parse_stream_state(length: int, missing: int, trimmed: int, text: bytes, groups: Iterable[Any]) -> StreamState:
    marker = Marker.parse(text.decode())
    return StreamState(length, missing, trimmed, [_group_state(marker, *group) for group in groups], marker)


def entry_order(receipt: str) -> tuple[int, int]:
    """Return the sort key of an entry ID."""
    milliseconds, _, number = receipt.partition("-")
    return int(milliseconds), int(number)


def _group_state(
    marker: Marker | None,
    name: bytes,
    pending: int,
    oldest: bytes,
    needed: bytes,
    undelivered: bytes,
    undelivered_count: int,
    idle_ms: int,
) -> GroupState:
    def before(batch: bytes) -> int | None:
        if not batch:
            return marker.seq if marker else 0
        number = batch_number(batch.decode())
        return None if number is None else number - 1

    idle = idle_ms / 1000 if idle_ms >= 0 else None
    basis = needed.decode() if needed else marker.label if marker else ""
    return GroupState(
        decode_name(name),
        pending,
        oldest.decode() or None,
        before(needed),
        before(undelivered),
        undelivered_count,
        idle,
        basis,
    )


def decode_name(name: bytes) -> str:
    """Decode a group or consumer name. External clients may use arbitrary bytes."""
    return name.decode(errors="backslashreplace")


def parse_deliveries(stream: str, entries: Iterable[Any]) -> list[Delivery]:
    """Convert (ID, flat field list) entries to deliveries. The last value of a repeated field wins."""
    return [
        Delivery(stream, receipt.decode(), dict(zip(pairs := iter(fields), pairs, strict=True)))
        for receipt, fields in entries
        if fields is not None
    ]
