"""Server state gauges, collected on demand.

Collection runs in a background thread at most every five seconds. A scrape waits at most two seconds, so a hung server
does not block other metrics. Late values are omitted rather than served stale. If collection is consistently slow, as
with very many streams, the previous result is served.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import psycopg

from outbox import clock
from outbox.diagnostics import monitoring
from outbox.diagnostics.cache import BackgroundCache
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.diagnostics.judge.failures import describe_pause
from outbox.diagnostics.judge.problems import problems
from outbox.diagnostics.judge.states import backlogs
from outbox.diagnostics.models import FailureCounts, Overview, StreamStatus
from outbox.doctor import Finding
from outbox.envelope import is_queue
from outbox.errors import OutboxError
from outbox.loggers import Logger
from outbox.settings import RelaySettings, Settings
from outbox.text.formatting import one_line
from outbox.transport import topic_of
from outbox.transport.reports import ConsumerStatus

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

    def add(self, name: str, labels: tuple[str, ...], value: float | None) -> None:
        """Add a value, if it is known. A topic's series is the sum of its streams."""
        if value is not None:
            samples = self.series.setdefault(name, {})
            samples[labels] = samples.get(labels, 0.0) + value

    def set_max(self, name: str, labels: tuple[str, ...], seconds: float | None) -> None:
        """Keep the greatest age among a topic's streams."""
        samples = self.series.setdefault(name, {})
        samples[labels] = max(samples.get(labels, 0.0), seconds or 0.0)


class Gauges:
    """Collects gauges from the servers of a relay or consumer.

    Args:
        settings: With `RelaySettings`, all gauges are collected. With consumer settings, only server availability,
            Redis memory use, dead letters, waiting events, copies and the problems that the consumer tables show.
        consumer_schema: Schema of the consumer tables.
    """

    def __init__(self, settings: Settings, consumer_schema: str) -> None:
        self._settings = settings
        self._consumer_schema = consumer_schema
        self._cache = BackgroundCache(self._collect, CACHE_SECONDS)
        self._partial = _server_gauges()  # what the latest collection has learned from Redis
        self._is_slow = False  # whether the last collection took longer than a scrape waits
        self._logged_problem = ""

    def latest(self) -> GaugeValues:
        """Return the cached result, refreshing it if it is older than five seconds."""
        result = self._cache.get(SCRAPE_WAIT_SECONDS)
        is_late = result.is_refreshing or result.error is not None
        may_be_late = self._is_slow and result.age_seconds < _MAX_STALE_SECONDS
        if result.value is None or (is_late and not may_be_late):
            return self._partial
        return result.value

    def _collect(self) -> GaugeValues:
        started_at = clock.monotonic()
        self._partial = _server_gauges()
        try:
            values = self._query_servers()
            self._logged_problem = ""
        except (OutboxError, psycopg.Error) as error:
            values = self._partial
            self._log_once(one_line(error))
        self._is_slow = clock.monotonic() - started_at > SCRAPE_WAIT_SECONDS
        return values

    def _query_servers(self) -> GaugeValues:
        # Query Redis first, so that its result is available even if PostgreSQL hangs.
        is_redis_up, share = monitoring.redis_memory(self._settings)
        self._partial = _server_gauges(is_redis_up, share)
        if isinstance(self._settings, RelaySettings):
            overview = monitoring.overview(self._settings, self._consumer_schema, _DATABASE_TIMEOUT_SECONDS)
            return _relay_gauges(overview, self._settings.name)
        failures = monitoring.failure_counts(self._settings, self._consumer_schema, _DATABASE_TIMEOUT_SECONDS)
        values = _server_gauges(is_redis_up, share, is_database_up=True)
        _add_failures(values, failures)
        for consumer in failures.consumers:
            _add_problems(values, consumer_problems(consumer))
            _add_copies(values, consumer)
        return values

    def _log_once(self, problem: str) -> None:
        if problem != self._logged_problem:
            _log.warning(
                "cannot collect server gauges, so some metrics are omitted: %s",
                problem,
                extra={"action": "gauges_missing"},
            )
        self._logged_problem = problem


def _server_gauges(
    is_redis_up: bool = False, memory_share: float | None = None, *, is_database_up: bool = False
) -> GaugeValues:
    values = GaugeValues()
    values.add("outbox_server_up", ("postgresql",), is_database_up)
    values.add("outbox_server_up", ("redis",), is_redis_up)
    values.add("outbox_redis_memory_ratio", (), memory_share)
    return values


def _relay_gauges(overview: Overview, configured_name: str | None) -> GaugeValues:
    status = overview.status
    values = _server_gauges(status.redis_error is None, status.memory_share, is_database_up=True)
    values.streams = frozenset(stream.stream for stream in status.streams)
    _add_failures(values, overview.failures)
    _add_problems(values, problems(overview))
    for topic, (events, seconds) in status.unsealed.items():
        values.add("outbox_backlog_events", (topic,), events)
        values.set_max("outbox_backlog_seconds", (topic,), seconds)
    for topic, delayed in (status.delayed_events or {}).items():
        values.add("outbox_delayed_events", (topic,), delayed.events)
    for stream in status.streams:
        _add_stream(values, stream)
    for backlog in backlogs(status):  # unlike a group's progress, a backlog omits the jobs that are not yet due
        if backlog.consumer:
            labels = (topic_of(backlog.stream), backlog.consumer)
            values.set_max("outbox_group_unacknowledged_seconds", labels, backlog.seconds)
    for queue in status.queues or ():
        counts = queue.counts | {"orphaned": queue.orphaned}
        counts["running"] = max(0, counts.get("running", 0) - queue.orphaned)
        for job_status in ("ready", "delayed", "running", "orphaned"):
            values.add("outbox_queue_jobs", (queue.queue, job_status), counts.get(job_status, 0))
        values.set_max("outbox_queue_ready_seconds", (queue.queue,), queue.oldest_ready_seconds)
    for consumer in status.consumers:
        _add_copies(values, consumer)
        for schedule in consumer.schedules:
            overdue_seconds = 0.0 if describe_pause(consumer) else schedule.overdue_seconds
            values.add("outbox_schedule_overdue_seconds", (consumer.name, schedule.type), overdue_seconds)
    for loss in status.redis_losses:
        if loss.is_own:
            values.add("outbox_redis_loss_seconds", (loss.recovery,), loss.seconds)
    for table, size in overview.table_bytes.items():
        values.add("outbox_table_bytes", (table,), size)
    values.add("outbox_oldest_transaction_seconds", (), overview.oldest_transaction_seconds)
    values.add("outbox_relays", (), status.relays)
    if status.outbox:
        values.add("outbox_name_info", (status.outbox,), 1)
    if status.outbox or not configured_name:  # storing the name can change the identity
        values.add("outbox_identity_info", (overview.facts.outbox.identity,), 1)
    return values


def _add_stream(values: GaugeValues, stream: StreamStatus) -> None:
    topic = topic_of(stream.stream)
    if stream.unpublished is not None:
        values.add("outbox_backlog_events", (topic,), stream.unpublished)
        values.set_max("outbox_backlog_seconds", (topic,), stream.unpublished_seconds)
    if stream.error is None:
        values.add("outbox_stream_entries", (stream.stream,), stream.entries)
    if stream.paused:
        values.add("outbox_stream_paused", (stream.stream, stream.paused), 1)
    for group in stream.groups:
        labels = (topic, group.name)
        values.add("outbox_group_unacknowledged_events", labels, group.unacknowledged)
        if group.there:
            values.add("outbox_group_pending_events", labels, group.pending)
            if not is_queue(topic):  # queues record when claims expire, not when they began
                values.set_max("outbox_group_pending_seconds", labels, group.oldest_pending_seconds)


def _add_copies(values: GaugeValues, consumer: ConsumerStatus) -> None:
    for copy in consumer.copies:
        labels = (consumer.name, copy.topic, copy.outbox or "")
        values.add("outbox_copy_filled", labels, copy.is_filled)
        if copy.last:
            values.add("outbox_copy_compared_timestamp_seconds", labels, copy.last.finished_at)
            for result, count in copy.last.wrong_rows.items():
                values.add("outbox_copy_wrong_rows", (*labels, result), count)


def _add_problems(values: GaugeValues, findings: Iterable[Finding]) -> None:
    for finding in findings:
        values.add("outbox_problems", (finding.code, finding.level, finding.consumer or ""), 1)


def _add_failures(values: GaugeValues, failures: FailureCounts) -> None:
    """Count dead letters and waiting events by consumer and topic, summing lanes and replay streams."""
    for name, counts in (("outbox_dead_letters", failures.dead), ("outbox_waiting_events", failures.waiting)):
        if counts is not None:
            values.series[name] = dict.fromkeys(failures.readers, 0.0)
            for (stream, consumer), count in counts.items():
                values.add(name, (consumer, topic_of(stream)), count)
