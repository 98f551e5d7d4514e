"""Status snapshots, event rates and current problems, shared by `outbox top` and the dashboard.

This module covers runtime state. The doctor checks server configuration.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from outbox.doctor import TRANSACTION_SECONDS, Finding, error, split_remedy, warning
from outbox.envelope import is_queue
from outbox.operations import GroupStatus, Overview, StreamStatus, overview
from outbox.settings import RelaySettings
from outbox.store.moves import NOT_ADOPTED
from outbox.text.counts import format_count
from outbox.text.formatting import format_duration

#: Response timeout after which PostgreSQL is reported as unavailable.
RESPONSE_TIMEOUT_SECONDS: Final = 5.0
#: Backlog ages above which the relay and a consumer, respectively, are reported as behind.
_LATE_SECONDS, BEHIND_SECONDS = 10.0, 60.0


@dataclass(frozen=True, slots=True)
class Rates:
    """Events per second between two snapshots.

    Attributes:
        recorded: Committed to the outbox.
        published: Added to streams and queues, including republished events.
        applied: Acknowledged, by stream and group.
    """

    recorded: float = 0.0
    published: float = 0.0
    applied: Mapping[tuple[str, str], float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class StatusSnapshot:
    """A status snapshot, taken at monotonic time `at`."""

    at: float
    found: Overview
    rates: Rates | None


def take_snapshot(
    settings: RelaySettings, consumer_schema: str = "public", before: StatusSnapshot | None = None
) -> StatusSnapshot:
    """Take a status snapshot.

    Args:
        before: An earlier snapshot, used to compute `StatusSnapshot.rates`.

    Raises:
        SchemaError, psycopg.Error: See `outbox.operations.status`.
    """
    since = {stream.stream: stream.batch for stream in before.found.status.streams} if before else {}
    found = overview(settings, consumer_schema, RESPONSE_TIMEOUT_SECONDS, since)
    at = time.monotonic()
    return StatusSnapshot(at, found, _rates(before.found, found, at - before.at) if before else None)


def sample_rates(settings: RelaySettings, consumer_schema: str = "public") -> StatusSnapshot:
    """Take a snapshot with rates measured over one second."""
    first = take_snapshot(settings, consumer_schema)
    time.sleep(1)
    return take_snapshot(settings, consumer_schema, first)


def _rates(before: Overview, now: Overview, seconds: float) -> Rates:
    earlier = {stream.stream: stream for stream in before.status.streams}
    recorded = float(unsealed(now) - unsealed(before))
    published, applied = 0.0, {}
    for stream in now.status.streams:
        old = earlier.get(stream.stream)
        sealed = now.sealed.get(stream.stream, 0)
        recorded += sealed
        if old is None or old.unpublished is None or stream.unpublished is None:
            continue
        new = max(0, sealed + old.unpublished - stream.unpublished)
        published += new
        left = {group.name: outstanding(group) for group in old.groups}
        for group in stream.groups:
            was, rest = left.get(group.name), outstanding(group)
            if was is not None and rest is not None:
                applied[stream.stream, group.name] = max(0, new + was - rest) / seconds
    return Rates(max(0.0, recorded) / seconds, published / seconds, applied)


def unsealed(found: Overview) -> int:
    """Count committed events that are not sealed yet."""
    return sum(count for count, _ in found.status.unsealed.values())


def outstanding(group: GroupStatus) -> int | None:
    """Count the group's undelivered and pending events, or return None if unknown."""
    return None if group.undelivered is None else group.undelivered + group.pending


def problems(found: Overview) -> list[Finding]:
    """Return current problems and their remedies, errors first."""
    seen = [*_relay_problems(found), *_consumer_problems(found)]
    if found.oldest_transaction_seconds > TRANSACTION_SECONDS:
        seen.append(
            warning(
                "oldest-transaction",
                f"a transaction has been open for {format_duration(found.oldest_transaction_seconds)}",
                "Run: outbox doctor",
            )
        )
    return sorted(seen, key=lambda finding: finding.level != "error")


def _relay_problems(found: Overview) -> Iterator[Finding]:
    status = found.status
    if status.redis_error:
        yield error(
            "redis-unavailable",
            f"Redis is unavailable: {status.redis_error}",
            "Events remain in the outbox. Check that Redis is running and REDIS_URL is correct.",
        )
    if status.stale:
        yield error("stale-relay", *split_remedy(status.stale))
    elif status.moved:
        yield error("relay-missing", *split_remedy(NOT_ADOPTED))
    elif status.relays == 0 and not status.redis_error:  # relays disconnect between retries while Redis fails
        yield error("relay-missing", "no relay is connected", "Start one: outbox relay")
    for stream in status.streams:
        if stream.paused:
            yield _pause(stream)
        if stream.error and stream.error != status.redis_error:
            what = f"stream {stream.stream} cannot be used: {stream.error}"
            yield error("stream-unusable", *split_remedy(what, "Run: outbox doctor"))
    late = [age for _, age in status.unsealed.values()]
    late += [stream.unpublished_seconds or 0 for stream in status.streams if stream.unpublished]
    if late and max(late) > _LATE_SECONDS and status.relays != 0 and not status.redis_error:
        yield error(
            "backlog-old",
            f"the oldest unpublished event has waited for {format_duration(max(late))}",
            "Check the relay's log.",
        )


def _pause(stream: StreamStatus) -> Finding:
    do = {
        "length": "A consumer is slow or stopped. Start it or, if it is decommissioned, run: outbox drop-group",
        "memory": "Redis is low on memory. Free memory or raise maxmemory.",
    }
    what = f"stream {stream.stream} has been paused ({stream.paused}) for {format_duration(stream.paused_seconds or 0)}"
    return error("stream-paused", what, do.get(stream.paused or "", ""))


def _consumer_problems(found: Overview) -> Iterator[Finding]:
    for stream in found.status.streams:
        for group in stream.groups:
            if group.there is False:
                yield warning(
                    "group-missing",
                    f"group {group.name} of stream {stream.stream} is missing from Redis",
                    "Start the consumer to recreate the group. If it is decommissioned, run: outbox drop-group",
                )
            elif (
                not is_queue(stream.stream)
                and group.unacknowledged
                and (group.unacknowledged_seconds or 0) > BEHIND_SECONDS
            ):
                yield warning(
                    "group-behind",
                    f"consumer {group.name} is {format_count(group.unacknowledged, 'event')} behind on stream "
                    f"{stream.stream}; the oldest is {format_duration(group.unacknowledged_seconds or 0)} old",
                    "Check the consumer's log, and add processes if needed.",
                )
    dead = Counter[str]()
    for (_, consumer), count in (found.aside.dead or {}).items():
        dead[consumer] += count
    for consumer, count in sorted(dead.items()):
        yield warning(
            "dead-letters",
            f"consumer {consumer} has {format_count(count, 'dead letter')}",
            f"Run `consumer dead list {consumer}`.",
        )
    for queue in found.queues or ():
        if queue.orphaned:
            yield warning(
                "jobs-orphaned",
                f"queue {queue.queue} has {format_count(queue.orphaned, 'orphaned job')} with an expired or lost claim",
                "Check that a worker is running. It reclaims orphaned jobs automatically.",
            )
