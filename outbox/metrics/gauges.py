"""Server state gauges, collected on demand.

Collection runs in a background thread at most every five seconds. A scrape waits at most two seconds, so a hung server
does not block other metrics. Late values are omitted rather than served stale. If collection is consistently slow, as
with very many streams, the previous result is served.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

import psycopg

from outbox import operations
from outbox.envelope import is_queue
from outbox.errors import OutboxError
from outbox.settings import RelaySettings, Settings
from outbox.text.formatting import one_line
from outbox.transport.base import topic_of

_log = logging.getLogger("outbox.gauges")

FRESH_SECONDS: Final = 5.0
PATIENCE_SECONDS: Final = 2.0
#: Timeout for each PostgreSQL request.
_DATABASE_SECONDS: Final = 1.5
#: Maximum age at which the result of a slow collection is served.
_SLOW_SECONDS: Final = 60.0

#: Values by metric name and label values.
Series = dict[str, dict[tuple[str, ...], float]]


@dataclass(slots=True)
class GaugeValues:
    """The result of one collection.

    Attributes:
        series: See `outbox.metrics.METRICS`.
        streams: All existing streams, or None if unknown.
    """

    series: Series = field(default_factory=dict)
    streams: frozenset[str] | None = None


@dataclass(slots=True)
class _Look:
    began: float
    took: float = 0.0
    up: dict[str, bool] = field(default_factory=lambda: {"postgresql": False, "redis": False})
    found: GaugeValues = field(default_factory=GaugeValues)
    done: threading.Event = field(default_factory=threading.Event)


class Gauges:
    """Collects gauges from the servers of a relay or consumer.

    Args:
        settings: With `RelaySettings`, all gauges are collected. With consumer settings, only server availability, dead
            letters and waiting events.
        consumer_schema: Schema of the consumer tables.
    """

    def __init__(self, settings: Settings, consumer_schema: str) -> None:
        self._settings, self._consumer_schema = settings, consumer_schema
        self._choosing = threading.Lock()
        self._look: _Look | None = None
        self._before: _Look | None = None
        self._problem = ""

    def latest(self) -> GaugeValues:
        """Return the cached result, refreshing it if it is older than five seconds."""
        with self._choosing:
            look, now = self._look, time.monotonic()
            if look is None or (look.done.is_set() and now >= look.began + FRESH_SECONDS):
                self._before, look = look, _Look(now)
                self._look = look
                threading.Thread(target=self._run, args=(look,), name="gauges", daemon=True).start()
            before = self._before
        done = look.done.wait(max(0.0, look.began + PATIENCE_SECONDS - time.monotonic()))
        if not done and before and before.took > PATIENCE_SECONDS and now < before.began + before.took + _SLOW_SECONDS:
            look = before
        up: Series = {"outbox_server_up": {(server,): float(well) for server, well in look.up.items()}}
        return GaugeValues(look.found.series | up, look.found.streams)

    def _run(self, look: _Look) -> None:
        problem = ""
        try:
            # Query Redis first, so that its result is available even if PostgreSQL hangs.
            look.up["redis"], share = operations.redis_memory(self._settings)
            if share is not None:
                look.found = GaugeValues({"outbox_redis_memory_ratio": {(): share}})
            if isinstance(self._settings, RelaySettings):
                seen = operations.overview(self._settings, self._consumer_schema, _DATABASE_SECONDS)
                look.up["redis"] = seen.status.redis_error is None
                look.found = _relay(seen)
            else:
                aside = operations.aside(self._settings, self._consumer_schema, _DATABASE_SECONDS)
                look.found = GaugeValues(_aside(aside))
            look.up["postgresql"] = True
        except (OutboxError, psycopg.Error) as error:
            problem = one_line(error)
        finally:
            look.took = time.monotonic() - look.began
            look.done.set()
        if problem and problem != self._problem:
            _log.warning("some metrics are missing for now: %s", problem, extra={"action": "gauges_missing"})
        self._problem = problem


def _relay(seen: operations.Overview) -> GaugeValues:
    status, series = seen.status, _aside(seen.aside)

    def add(name: str, labels: tuple[str, ...], value: float | None) -> None:
        """Add to a series, summing across a topic's streams."""
        if value is not None:
            known = series.setdefault(name, {})
            known[labels] = known.get(labels, 0.0) + value

    def oldest(name: str, labels: tuple[str, ...], seconds: float | None) -> None:
        known = series.setdefault(name, {})
        known[labels] = max(known.get(labels, 0.0), seconds or 0.0)

    for topic, (events, seconds) in status.unsealed.items():
        add("outbox_backlog_events", (topic,), events)
        oldest("outbox_backlog_seconds", (topic,), seconds)
    for stream in status.streams:
        topic = topic_of(stream.stream)
        if stream.unpublished is not None:
            add("outbox_backlog_events", (topic,), stream.unpublished)
            oldest("outbox_backlog_seconds", (topic,), stream.unpublished_seconds)
        if stream.error is None:
            add("outbox_stream_entries", (stream.stream,), stream.entries)
        if stream.paused:
            add("outbox_stream_paused", (stream.stream, stream.paused), 1)
        for group in stream.groups:
            labels = topic, group.name
            add("outbox_group_unacknowledged_events", labels, group.unacknowledged)
            oldest("outbox_group_unacknowledged_seconds", labels, group.unacknowledged_seconds)
            if group.there:
                add("outbox_group_pending_events", labels, group.pending)
                if not is_queue(topic):  # queues record when claims expire, not when they began
                    oldest("outbox_group_pending_seconds", labels, group.oldest_pending_seconds)
    for queue in seen.queues or ():
        counts = dict(queue.counts) | {"orphaned": queue.orphaned}
        counts["running"] = max(0, counts.get("running", 0) - queue.orphaned)
        for what in ("ready", "delayed", "running", "orphaned"):
            add("outbox_queue_jobs", (queue.queue, what), counts.get(what, 0))
        oldest("outbox_queue_ready_seconds", (queue.queue,), queue.oldest_ready_seconds)
    for table, size in seen.table_bytes.items():
        add("outbox_table_bytes", (table,), size)
    add("outbox_oldest_transaction_seconds", (), seen.oldest_transaction_seconds)
    add("outbox_redis_memory_ratio", (), status.memory_share)
    add("outbox_relays", (), status.relays)
    return GaugeValues(series, frozenset(stream.stream for stream in status.streams))


def _aside(aside: operations.FailureCounts) -> Series:
    """Count dead letters and waiting events by consumer and topic, summing lanes and replay streams."""
    series: Series = {}
    for name, numbers in (("outbox_dead_letters", aside.dead), ("outbox_waiting_events", aside.waiting)):
        if numbers is not None:
            series[name] = _by_topic(aside.readers, numbers)
    return series


def _by_topic(
    readers: Iterable[tuple[str, str]], numbers: Mapping[tuple[str, str], int]
) -> dict[tuple[str, ...], float]:
    found: dict[tuple[str, ...], float] = dict.fromkeys(readers, 0.0)
    for (stream, consumer), number in numbers.items():
        labels = consumer, topic_of(stream)
        found[labels] = found.get(labels, 0.0) + number
    return found
