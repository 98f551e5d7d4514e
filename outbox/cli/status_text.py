"""Text output of ``status`` and ``queues``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import get_args

from outbox import operations
from outbox.envelope import Priority
from outbox.store.moves import NOT_ADOPTED
from outbox.text.counts import format_count


def status_lines(found: operations.Status) -> Iterator[str]:
    """Format the status as human-readable lines."""
    memory = "?" if found.redis_error else "no limit"
    if found.memory_share is not None:
        memory = f"{found.memory_share:.0%} used"
    relays = "?" if found.relays is None else found.relays
    yield f"relays {relays} · epoch {found.epoch} · batch {found.batch} · Redis memory: {memory}"
    if found.stale:
        yield f"PUBLISHING HAS STOPPED: {found.stale}"
    elif found.moved:
        yield f"PUBLISHING HAS STOPPED: {NOT_ADOPTED}"
    elif found.relays == 0 and found.unpublished and not found.redis_error:
        yield f"NO RELAY IS CONNECTED: {format_count(found.unpublished, 'unpublished event')}. Start one: outbox relay"
    if found.redis_error:
        yield f"REDIS IS UNAVAILABLE ({found.redis_error}): showing data from PostgreSQL only"
    for topic, (count, age) in sorted(found.unsealed.items()):
        yield f"topic {topic}: {format_count(count, 'event')} not sealed yet (oldest {_seconds(age)})"
    for stream in found.streams:
        yield ""
        state = f"PAUSED ({stream.paused}) for {_seconds(stream.paused_seconds)}" if stream.paused else ""
        if found.redis_error and stream.error == found.redis_error:
            yield f"stream {stream.stream}  batch ? of {stream.batch}  {state}"
        else:
            state += f"cannot be used: {stream.error}" if stream.error else ""
            newest = "-" if stream.published_batch is None else stream.published_batch
            yield (f"stream {stream.stream}  {stream.entries:,} entries, batch {newest} of {stream.batch}  {state}")
        if stream.unpublished:
            yield (
                f"  {format_count(stream.unpublished, 'event')} not published (oldest "
                f"{_seconds(stream.unpublished_seconds)})"
            )
        if stream.missing:
            yield f"  entries removed outside the relay: {stream.missing:,}"
        for group in stream.groups:
            name = group.name if group.name.isprintable() else repr(group.name)
            waiting = "?" if group.undelivered is None else f"{group.undelivered:,}"
            pending = "?" if group.there is None else f"{group.pending:,}"
            since = f" (oldest {_seconds(group.unacknowledged_seconds)})" if group.unacknowledged else ""
            orphaned = f", {group.orphaned:,} of them orphaned" if group.orphaned else ""
            yield (
                f"  group {name}: {group.unacknowledged:,} not acknowledged{since}, {waiting} undelivered, {pending} "
                f"pending (oldest {_seconds(group.oldest_pending_seconds)}){orphaned}, acknowledged to batch "
                f"{group.acked_batch} {_seconds(group.still_seconds)} ago"
                + _failure_counts(group)
                + (
                    ""
                    if group.there is not False
                    else "  NOT IN REDIS: start the consumer to recreate the group, or run outbox drop-group"
                )
                + (f"  last seen {_seconds(group.idle_seconds)} ago" if group.idle_seconds is not None else "")
            )
    if found.side_streams:
        yield ""
    for side in found.side_streams:
        entries, waiting = ("?" if n is None else f"{n:,}" for n in (side.entries, side.undelivered))
        pending = "?" if side.entries is None else f"{side.pending:,}"
        yield (
            f"stream {side.stream}  replay for group {side.group}: {entries} entries, {waiting} undelivered, "
            f"{pending} pending (oldest {_seconds(side.oldest_pending_seconds)})" + _failure_counts(side)
        )


QUEUE_COLUMNS = (
    "queue",
    "consumer",
    "ready",
    "oldest",
    "delayed",
    "next due",
    "running",
    "orphaned",
    "waiting",
    "dead",
    "completed",
    "failed",
    "cancelled",
)


def queue_cells(found: operations.QueueStatus) -> tuple[str, ...]:
    consumer = "-" if found.consumer is None else found.consumer
    ended = (found.kept.get(status, 0) for status in ("completed", "failed", "cancelled"))
    ready = "/".join(f"{found.ready.get(priority, 0):,}" for priority in get_args(Priority))
    counts = (found.running, found.orphaned, found.waiting, found.dead, *ended)
    return (
        found.queue,
        consumer if consumer.isprintable() else repr(consumer),
        ready if found.whole else f"{ready} INCOMPLETE",
        _seconds(found.oldest_ready_seconds),
        f"{found.delayed:,}",
        found.next_due.isoformat(timespec="seconds").replace("+00:00", "Z") if found.next_due else "-",
        *("?" if number is None else f"{number:,}" for number in counts),
    )


def table_lines(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()


def _failure_counts(group: operations.GroupStatus | operations.ReplayStreamStatus) -> str:
    """Format the consumer's counts of waiting events and dead letters."""
    dead = (
        ", ? dead letters"
        if group.dead is None
        else f", {format_count(group.dead, 'dead letter')}"
        if group.dead
        else ""
    )
    return (f", {group.waiting:,} awaiting retry" if group.waiting else "") + dead


def _seconds(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.1f} s" if value < 120 else f"{value / 60:.0f} min" if value < 7200 else f"{value / 3600:.0f} h"
