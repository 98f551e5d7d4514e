"""Read-only searches of a stream, for event tracing, reconciliation and recovery."""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from itertools import chain, product
from typing import Any

from outbox import clock
from outbox.transport.redis.scripts import Script, ScriptRunner
from outbox.transport.redis.servers import Servers, run_command
from outbox.transport.stream.replies import decode_name, entry_order, parse_deliveries
from outbox.transport.types import Delivery, DeliveryState, batch_number, or_raise

_FIND = Script.of("stream/find")
#: Page size for scans that ignore payloads.
_PAGE = 100
#: Entries scanned per find.lua call, which blocks Redis for 1 to 2 ms.
_FIND_PAGE = 1000
#: Maximum lag of the Redis clock behind PostgreSQL's for `find_entries` to succeed on its first pass.
_CLOCK_SKEW_MS = 2000


def pages_backwards(servers: Servers, key: str, stream: str) -> Iterator[list[Delivery]]:
    """Yield a stream's entries in pages, newest first."""
    end = "+"
    while page := parse_deliveries(stream, run_command(servers, key, (b"XREVRANGE", key, end, "-", b"COUNT", _PAGE))):
        yield page
        end = f"({page[-1].receipt}"


def ids_after(servers: Servers, key: str, stream: str, batch: int, limit: int) -> list[uuid.UUID]:
    """Return up to `limit` event IDs of the batches after `batch`, newest first."""
    ids: list[uuid.UUID] = []
    for entry in chain.from_iterable(pages_backwards(servers, key, stream)):
        number = batch_number(label_of(entry))
        if len(ids) >= limit or (number is not None and number <= batch):
            break
        if event_id := id_of(entry):
            ids.append(event_id)
    return ids


def label_of(entry: Delivery) -> str:
    """Return the label of the batch that an entry ends, or an empty string."""
    return entry.fields.get(b"batch", b"").decode(errors="replace")


def id_of(entry: Delivery) -> uuid.UUID | None:
    """Return an entry's event ID, or None if another client wrote it without a valid one."""
    with suppress(KeyError, ValueError):
        return uuid.UUID(entry.fields[b"id"].decode())
    return None


def find_entries(
    run_script: ScriptRunner, stream: str, batches: Mapping[uuid.UUID, tuple[int, datetime]], limit_seconds: float
) -> dict[uuid.UUID, str | None]:
    """Return each event's entry ID, or None if it has none. An event whose search timed out is omitted.

    Each round trip continues all the unfinished searches by one page.
    """
    deadline = clock.monotonic() + limit_seconds
    entries: dict[uuid.UUID, str | None] = {}
    # The entry IDs at which each event's remaining passes start, the current pass last.
    starts = {
        event_id: ["0", str(max(0, round(since.timestamp() * 1000) - _CLOCK_SKEW_MS))]
        for event_id, (_, since) in batches.items()
    }
    while unfinished := [event_id for event_id in batches if event_id not in entries]:
        calls = [(stream, (each, starts[each].pop(), batches[each][0], _FIND_PAGE)) for each in unfinished]
        for event_id, reply in zip(unfinished, run_script(_FIND, calls), strict=True):
            found, cursor = (part.decode() for part in or_raise(reply))
            if cursor:
                starts[event_id].append(cursor)
            if found or not starts[event_id]:
                entries[event_id] = found or None
        if clock.monotonic() > deadline:
            break
    return entries


def unacknowledged(servers: Servers, key: str, stream: str, group: str) -> tuple[int | None, set[uuid.UUID]]:
    """Return the batch of a group's next entry, if any, and the events up to its end that are not acknowledged.

    A missing group is at the start of the stream. The pending entries are read last, so that an entry which is
    delivered meanwhile is found in one place or the other.
    """
    positions = {decode_name(each[b"name"]): each[b"last-delivered-id"].decode() for each in _groups(servers, key)}
    batch = None
    ids = set[uuid.UUID | None]()
    for entry in _entries_after(servers, key, stream, positions.get(group, "0-0")):
        ids.add(id_of(entry))
        batch = batch_number(label_of(entry))
        if batch is not None:
            break
    if group in positions:
        ids.update(map(id_of, _pending_entries(servers, key, stream, group)))
    return batch, {event_id for event_id in ids if event_id}


def _entries_after(servers: Servers, key: str, stream: str, receipt: str) -> Iterator[Delivery]:
    while True:
        reply = run_command(servers, key, (b"XRANGE", key, f"({receipt}", "+", b"COUNT", _PAGE))
        page = parse_deliveries(stream, reply)
        if not page:
            return
        yield from page
        receipt = page[-1].receipt


def _pending_entries(servers: Servers, key: str, stream: str, group: str) -> Iterator[Delivery]:
    start = "-"
    while page := run_command(servers, key, (b"XPENDING", key, group, start, "+", _PAGE)):
        receipts = [receipt.decode() for receipt, *_ in page]
        for reply in servers.run([(key, (b"XRANGE", key, receipt, receipt)) for receipt in receipts]):
            yield from parse_deliveries(stream, or_raise(reply))
        start = f"({receipts[-1]}"


def _groups(servers: Servers, key: str) -> list[dict[bytes, Any]]:
    reply = run_command(servers, key, (b"XINFO", b"GROUPS", key))
    return [group if isinstance(group, dict) else dict(zip(group[::2], group[1::2], strict=True)) for group in reply]


def delivery_states(servers: Servers, key: str, receipts: Collection[str]) -> dict[str, list[DeliveryState]]:
    """Return every group's delivery state for each entry, in two round trips."""
    found: dict[str, list[DeliveryState]] = {receipt: [] for receipt in receipts}
    pairs = list(product(receipts, _groups(servers, key))) if receipts else []
    if not pairs:
        return found
    replies = servers.run([(key, (b"XPENDING", key, group[b"name"], receipt, receipt, 1)) for receipt, group in pairs])
    for (receipt, group), pending in zip(pairs, replies, strict=True):
        name = decode_name(group[b"name"])
        if or_raise(pending):
            _, consumer, idle_ms, count = pending[0]
            state = DeliveryState(name, True, decode_name(consumer), idle_ms / 1000, count)
        else:
            state = DeliveryState(name, entry_order(group[b"last-delivered-id"].decode()) >= entry_order(receipt))
        found[receipt].append(state)
    return found
