"""Server state gauges, collected on demand.

Collection runs in a background thread at most every five seconds. A scrape waits at most two seconds, so a hung server
does not block other metrics. Late values are omitted rather than served stale. If collection is consistently slow, as
with very many streams, the previous result is served.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

import psycopg

from outbox import clock, operations
from outbox.envelope import is_queue
from outbox.errors import OutboxError
from outbox.loggers import Logger
from outbox.operations.failures import describe_pause
from outbox.settings import RelaySettings, Settings
from outbox.text.formatting import one_line
from outbox.transport import topic_of

_log = Logger("outbox.gauges")

CACHE_SECONDS: Final = 5.0
SCRAPE_WAIT_SECONDS: Final = 2.0
#: Timeout for each PostgreSQL request.
_DATABASE_TIMEOUT_SECONDS: Final = 1.5
#: Maximum age at which the result of a slow collection is served.
_MAX_STALE_SECONDS: Final = 60.0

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
class _Collection:
    started_at: float
    duration: float = 0.0
    up: dict[str, bool] = field(default_factory=lambda: {"postgresql": False, "redis": False})
    values: GaugeValues = field(default_factory=GaugeValues)
    done: threading.Event = field(default_factory=threading.Event)


class Gauges:
    """Collects gauges from the servers of a relay or consumer.

    Args:
        settings: With `RelaySettings`, all gauges are collected. With consumer settings, only server availability,
            Redis memory use, dead letters and waiting events.
        consumer_schema: Schema of the consumer tables.
    """

    def __init__(self, settings: Settings, consumer_schema: str) -> None:
        self._settings, self._consumer_schema = settings, consumer_schema
        self._lock = threading.Lock()
        self._current: _Collection | None = None
        self._previous: _Collection | None = None
        self._logged_problem = ""

    def latest(self) -> GaugeValues:
        """Return the cached result, refreshing it if it is older than five seconds."""
        with self._lock:
            collection, now = self._current, clock.monotonic()
            if collection is None or (collection.done.is_set() and now >= collection.started_at + CACHE_SECONDS):
                self._previous, collection = collection, _Collection(now)
                self._current = collection
                threading.Thread(target=self._collect, args=(collection,), name="gauges", daemon=True).start()
            previous = self._previous
        done = collection.done.wait(max(0.0, collection.started_at + SCRAPE_WAIT_SECONDS - clock.monotonic()))
        if (
            not done
            and previous
            and previous.duration > SCRAPE_WAIT_SECONDS
            and now < previous.started_at + previous.duration + _MAX_STALE_SECONDS
        ):
            collection = previous
        up: Series = {"outbox_server_up": {(server,): float(is_up) for server, is_up in collection.up.items()}}
        return GaugeValues(collection.values.series | up, collection.values.streams)

    def _collect(self, collection: _Collection) -> None:
        problem = ""
        try:
            # Query Redis first, so that its result is available even if PostgreSQL hangs.
            collection.up["redis"], share = operations.redis_memory(self._settings)
            if share is not None:
                collection.values = GaugeValues({"outbox_redis_memory_ratio": {(): share}})
            if isinstance(self._settings, RelaySettings):
                overview = operations.overview(self._settings, self._consumer_schema, _DATABASE_TIMEOUT_SECONDS)
                collection.up["redis"] = overview.status.redis_error is None
                collection.values = _relay_gauges(overview)
            else:
                failures = operations.failure_counts(self._settings, self._consumer_schema, _DATABASE_TIMEOUT_SECONDS)
                collection.values = GaugeValues(collection.values.series | _failure_series(failures))
            collection.up["postgresql"] = True
        except (OutboxError, psycopg.Error) as error:
            problem = one_line(error)
        finally:
            collection.duration = clock.monotonic() - collection.started_at
            collection.done.set()
        if problem and problem != self._logged_problem:
            _log.warning(
                "cannot collect server gauges, so some metrics are omitted: %s",
                problem,
                extra={"action": "gauges_missing"},
            )
        self._logged_problem = problem


def _relay_gauges(overview: operations.Overview) -> GaugeValues:
    status, series = overview.status, _failure_series(overview.failures)

    def add(name: str, labels: tuple[str, ...], value: float | None) -> None:
        """Add to a series, summing across a topic's streams."""
        if value is not None:
            samples = series.setdefault(name, {})
            samples[labels] = samples.get(labels, 0.0) + value

    def set_max(name: str, labels: tuple[str, ...], seconds: float | None) -> None:
        samples = series.setdefault(name, {})
        samples[labels] = max(samples.get(labels, 0.0), seconds or 0.0)

    for topic, (events, seconds) in status.unsealed.items():
        add("outbox_backlog_events", (topic,), events)
        set_max("outbox_backlog_seconds", (topic,), seconds)
    for stream in status.streams:
        topic = topic_of(stream.stream)
        if stream.unpublished is not None:
            add("outbox_backlog_events", (topic,), stream.unpublished)
            set_max("outbox_backlog_seconds", (topic,), stream.unpublished_seconds)
        if stream.error is None:
            add("outbox_stream_entries", (stream.stream,), stream.entries)
        if stream.paused:
            add("outbox_stream_paused", (stream.stream, stream.paused), 1)
        for group in stream.groups:
            labels = topic, group.name
            add("outbox_group_unacknowledged_events", labels, group.unacknowledged)
            set_max("outbox_group_unacknowledged_seconds", labels, group.unacknowledged_seconds)
            if group.there:
                add("outbox_group_pending_events", labels, group.pending)
                if not is_queue(topic):  # queues record when claims expire, not when they began
                    set_max("outbox_group_pending_seconds", labels, group.oldest_pending_seconds)
    for queue in overview.status.queues or ():
        counts = dict(queue.counts) | {"orphaned": queue.orphaned}
        counts["running"] = max(0, counts.get("running", 0) - queue.orphaned)
        for job_status in ("ready", "delayed", "running", "orphaned"):
            add("outbox_queue_jobs", (queue.queue, job_status), counts.get(job_status, 0))
        set_max("outbox_queue_ready_seconds", (queue.queue,), queue.oldest_ready_seconds)
    for consumer in status.consumers:
        for schedule in consumer.schedules:
            overdue_seconds = 0.0 if describe_pause(consumer) else schedule.overdue_seconds
            add("outbox_schedule_overdue_seconds", (consumer.name, schedule.type), overdue_seconds)
    for loss in status.redis_losses:
        if loss.is_own:
            add("outbox_redis_loss_seconds", (loss.recovery,), loss.seconds)
    for table, size in overview.table_bytes.items():
        add("outbox_table_bytes", (table,), size)
    add("outbox_oldest_transaction_seconds", (), overview.oldest_transaction_seconds)
    add("outbox_redis_memory_ratio", (), status.memory_share)
    add("outbox_relays", (), status.relays)
    if status.outbox:
        add("outbox_name_info", (status.outbox,), 1)
    return GaugeValues(series, frozenset(stream.stream for stream in status.streams))


def _failure_series(failures: operations.FailureCounts) -> Series:
    """Count dead letters and waiting events by consumer and topic, summing lanes and replay streams."""
    series: Series = {}
    for name, counts in (("outbox_dead_letters", failures.dead), ("outbox_waiting_events", failures.waiting)):
        if counts is not None:
            series[name] = _by_topic(failures.readers, counts)
    return series


def _by_topic(
    subscriptions: Iterable[tuple[str, str]], counts: Mapping[tuple[str, str], int]
) -> dict[tuple[str, ...], float]:
    totals: dict[tuple[str, ...], float] = dict.fromkeys(subscriptions, 0.0)
    for (stream, consumer), count in counts.items():
        labels = consumer, topic_of(stream)
        totals[labels] = totals.get(labels, 0.0) + count
    return totals
