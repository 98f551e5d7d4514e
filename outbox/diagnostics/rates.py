"""Status snapshots and event rates, shared by `outbox top` and the dashboard."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from outbox import clock
from outbox.diagnostics.models import Overview, StreamStatus
from outbox.diagnostics.monitoring import site_overview
from outbox.settings import RelaySettings

#: Response timeout after which PostgreSQL is reported as unavailable.
RESPONSE_TIMEOUT_SECONDS: Final = 5.0


@dataclass(frozen=True, slots=True)
class Rates:
    """Events per second between two snapshots.

    Attributes:
        recorded: Committed to the outbox.
        published: Added to streams and queues, including republished events. Omits foreign queues. None if Redis
            failed.
        applied: Acknowledged, by stream and group.
    """

    recorded: float = 0.0
    published: float | None = 0.0
    applied: Mapping[tuple[str, str], float] = field(default_factory=dict)

    def applied_by(self, consumer: str | None = None) -> float | None:
        """Return the rate of one consumer or of all, or None if Redis failed."""
        if self.published is None:
            return None
        return sum(rate for (_, name), rate in self.applied.items() if consumer in (None, name))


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
        SchemaError, psycopg.Error: See `outbox.diagnostics.monitoring.status`.
    """
    since = {stream.stream: stream.batch for stream in before.found.status.streams} if before else {}
    found = site_overview(settings, consumer_schema, RESPONSE_TIMEOUT_SECONDS, since)
    at = clock.monotonic()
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
        if old is None or (new := _published(old, stream, sealed)) is None:
            continue
        published += new
        left = {group.name: group.outstanding for group in old.groups}
        for group in stream.groups:
            was, rest = left.get(group.name), group.outstanding
            if was is not None and rest is not None:
                applied[stream.stream, group.name] = max(0, new + was - rest) / seconds
    is_unknown = before.status.redis_error or now.status.redis_error
    return Rates(max(0.0, recorded) / seconds, None if is_unknown else published / seconds, applied)


def _published(before: StreamStatus, now: StreamStatus, sealed: int) -> int | None:
    """Return the number of events published between two snapshots of a stream, or None if unknown."""
    if before.added_entries is not None and now.added_entries is not None:
        return max(0, now.added_entries - before.added_entries)
    if before.unpublished is None or now.unpublished is None:
        return None
    return max(0, sealed + before.unpublished - now.unpublished)


def unsealed(found: Overview) -> int:
    """Count committed events that are not sealed yet."""
    return sum(count for count, _ in found.status.unsealed.values())
