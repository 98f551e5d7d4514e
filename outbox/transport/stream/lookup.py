"""Read-only searches of a stream, for event tracing and recovery."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from itertools import chain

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
#: Maximum lag of the Redis clock behind PostgreSQL's for `find_entry` to succeed on its first pass.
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


def find_entry(
    run_script: ScriptRunner, stream: str, event_id: uuid.UUID, batch: int, since: datetime, limit_seconds: float
) -> tuple[str | None, bool]:
    """Return the event's entry ID, if found, and whether the search finished in time."""
    deadline = clock.monotonic() + limit_seconds
    for start in (f"{max(0, round(since.timestamp() * 1000) - _CLOCK_SKEW_MS)}", "0"):
        while start:
            (reply,) = run_script(_FIND, [(stream, (event_id, start, batch, _FIND_PAGE))])
            found, start = (part.decode() for part in or_raise(reply))
            if found:
                return found, True
            if clock.monotonic() > deadline:
                return None, False
    return None, True


def delivery_states(servers: Servers, key: str, receipt: str) -> list[DeliveryState]:
    """Return every group's delivery state for an entry."""
    reply = run_command(servers, key, (b"XINFO", b"GROUPS", key))
    groups = [group if isinstance(group, dict) else dict(zip(group[::2], group[1::2], strict=True)) for group in reply]
    if not groups:
        return []
    replies = servers.run([(key, (b"XPENDING", key, group[b"name"], receipt, receipt, 1)) for group in groups])
    found = []
    for group, pending in zip(groups, replies, strict=True):
        name = decode_name(group[b"name"])
        if or_raise(pending):
            _, consumer, idle_ms, count = pending[0]
            found.append(DeliveryState(name, True, decode_name(consumer), idle_ms / 1000, count))
        else:
            found.append(DeliveryState(name, entry_order(group[b"last-delivered-id"].decode()) >= entry_order(receipt)))
    return found
