"""Prometheus metrics for relays, consumers and server state.

`METRICS` defines every metric, and the reference documentation is generated from it.

Each label has at most `MOST` values; further values are aggregated as ``other``. Labels never contain IDs or process
names, so restarts create no new series. Series of deleted streams are removed.
"""

from __future__ import annotations

import importlib.metadata
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final, Literal

from outbox.metrics.gauges import Gauges, GaugeValues, Series
from outbox.settings import RelaySettings, Settings
from outbox.telemetry import (
    LIMITS_SECONDS,
    Applied,
    Claimed,
    Durations,
    EventsLost,
    Measurement,
    Outcomes,
    Paused,
    Published,
    RoundFailed,
    Sealed,
    StandBy,
    StreamFailed,
    Trimmed,
    WaitedInVain,
)
from outbox.telemetry.health import Health

try:
    from prometheus_client import CollectorRegistry
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
    from prometheus_client.core import Metric as Family
    from prometheus_client.exposition import choose_encoder
    from prometheus_client.registry import Collector
except ImportError as error:
    raise ImportError("metrics need prometheus-client: pip install '/path/to/outbox-consumer[metrics]'") from error

#: Maximum number of values per label.
MOST: Final = 200
OTHER: Final = "other"
#: Grace period in which a recently used stream may be missing from the stream list.
_NEW_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of a Prometheus metric.

    Attributes:
        unit: Unit of the value. ``other`` aggregates by maximum for ``seconds`` and ``0 or 1``, otherwise by sum.
        of: The exporter: ``relay``, ``consumer``, ``both``, or ``state`` for server state that all relays report.
    """

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    labels: tuple[str, ...]
    unit: str
    of: Literal["relay", "consumer", "both", "state"]
    help: str


METRICS: Final = tuple(Metric(*row) for row in (
    ("outbox_relay_sealed_events_total", "counter", (), "events", "relay",
     "Events that this relay has taken from the outbox into batches."),
    ("outbox_relay_published_events_total", "counter", ("stream", "kind"), "events", "relay",
     "Events published; kind: new, or again (after an outage, a loss in Redis, a restart)."),
    ("outbox_relay_publish_seconds", "histogram", (), "seconds", "relay",
     "How long it took to publish a new batch to a stream."),
    ("outbox_relay_failures_total", "counter", ("stream", "code"), "failures", "relay",
     "Failures to publish, by the server's error code; without a stream: a whole round failed, since a server was away, say."),
    ("outbox_relay_standing_by", "gauge", (), "0 or 1", "relay",
     "Whether another relay is at work, and this one waits to take over."),
    ("outbox_relay_trimmed_entries_total", "counter", ("stream",), "entries", "relay",
     "Entries removed from a stream after every group had acknowledged them."),
    ("outbox_relay_lost_events_total", "counter", ("stream",), "events", "relay",
     "Events that were published, and that PostgreSQL lost afterwards (failover, restore); 1 where they could not be counted."),
    ("outbox_consumer_deliveries_total", "counter", ("consumer", "outcome"), "deliveries", "consumer",
     "Deliveries by how they ended: applied, duplicate, stale, ignored, retry, parked, dead, held."),
    ("outbox_consumer_batch_seconds", "histogram", ("consumer",), "seconds", "consumer",
     "How long a batch of deliveries took, from its first handler to its commit."),
    ("outbox_consumer_latency_seconds", "histogram", ("consumer",), "seconds", "consumer",
     "From recording an event to its effect, by the clocks of both machines; a job: from when it was to run."),
    ("outbox_consumer_claimed_deliveries_total", "counter", ("consumer",), "deliveries", "consumer",
     "Deliveries taken over from processes that were gone."),
    ("outbox_consumer_missing_entries_total", "counter", ("consumer",), "entries", "consumer",
     "Entries that a stranger had deleted before they were processed."),
    ("outbox_consumer_paused", "gauge", ("consumer", "reason"), "0 or 1", "consumer",
     "Whether it pauses; reason: dead_letters (too many of late, it tries nothing) or waiting (too many wait for another try, "
     "it reads nothing new)."),
    ("outbox_loop_progress_seconds", "gauge", ("loop",), "seconds", "both",
     "Since a loop last made progress; see health."),
    ("outbox_loop_stands_still", "gauge", ("loop",), "0 or 1", "both",
     "Whether a loop stands still, so that /livez fails: for longer than it may, and not since a server is away."),
    ("outbox_build_info", "gauge", ("version",), "1", "both",
     "The version that runs."),
    ("outbox_server_up", "gauge", ("server",), "0 or 1", "both",
     "Whether postgresql and redis said how they stand when last asked. What a server that is away would say is missing."),
    ("outbox_backlog_events", "gauge", ("topic",), "events", "state",
     "Events that are committed and not published; of those that no relay has taken yet 100,000 are counted in all."),
    ("outbox_backlog_seconds", "gauge", ("topic",), "seconds", "state",
     "Age of the oldest of them."),
    ("outbox_stream_entries", "gauge", ("stream",), "entries", "state",
     "Length of a stream; of a queue: jobs that are not done."),
    ("outbox_stream_paused", "gauge", ("stream", "reason"), "0 or 1", "state",
     "1 while the relay holds a stream back; reason: length, or memory."),
    ("outbox_group_unacknowledged_events", "gauge", ("topic", "group"), "events", "state",
     "Events that a consumer has not acknowledged, published or not."),
    ("outbox_group_unacknowledged_seconds", "gauge", ("topic", "group"), "seconds", "state",
     "Since the oldest of them was taken from the outbox."),
    ("outbox_group_pending_events", "gauge", ("topic", "group"), "events", "state",
     "Events delivered to a consumer and not acknowledged."),
    ("outbox_group_pending_seconds", "gauge", ("topic", "group"), "seconds", "state",
     "Since the oldest of them was published, 0 where there is none; not of queues, which do not know it."),
    ("outbox_dead_letters", "gauge", ("consumer", "topic"), "events", "state",
     "Dead letters: given up, until somebody requeues or discards them."),
    ("outbox_waiting_events", "gauge", ("consumer", "topic"), "events", "state",
     "Events that wait in PostgreSQL for another try, a handler or an earlier version."),
    ("outbox_queue_jobs", "gauge", ("queue", "status"), "jobs", "state",
     "Jobs by status: ready, delayed, running, or orphaned (their process is gone, and nobody has taken them over)."),
    ("outbox_queue_ready_seconds", "gauge", ("queue",), "seconds", "state",
     "How long the oldest ready job has waited for a worker."),
    ("outbox_redis_memory_ratio", "gauge", (), "0 to 1", "state",
     "Share of Redis' maxmemory in use, on a cluster of the fullest node; missing where no limit is set."),
    ("outbox_oldest_transaction_seconds", "gauge", (), "seconds", "state",
     "Since the oldest open transaction of the database began, as far as the relay's role may see it."),
    ("outbox_table_bytes", "gauge", ("table",), "bytes", "state",
     "Size of a table of ours, with indexes and partitions."),
    ("outbox_relays", "gauge", (), "relays", "state",
     "Relays that are connected to the database; missing behind a pooler."),
))  # fmt: skip
#: Outcomes whose counters start at zero, so that alerts detect the first occurrence.
_OUTCOMES: Final = ("applied", "duplicate", "retry", "dead")


class Metrics(Collector):
    """An observer that exports measurements to Prometheus: ``Relay(settings, observer=Metrics(settings))``.

    One instance may observe several relays and workers.

    Args:
        settings: Relay or consumer settings, whose servers are queried on scrape. None disables server gauges.
        consumer_schema: Schema of the consumer tables. Defaults to that of the consumer settings, or ``public``.
        registry: The registry to register with. Defaults to a private one.

    Attributes:
        health: Set this to export loop progress.

    Raises:
        ValueError: The registry already contains these metrics.
    """

    def __init__(
        self,
        settings: Settings | None = None,
        *,
        consumer_schema: str | None = None,
        registry: CollectorRegistry | None = None,
    ) -> None:
        is_relay = isinstance(settings, RelaySettings)
        schema = consumer_schema or ("public" if is_relay else str(getattr(settings, "schema_name", "public")))
        self._gauges = Gauges(settings, schema) if settings else None
        self.health: Health | None = None
        self._counting = threading.Lock()
        self._series: Series = {"outbox_build_info": {(_version(),): 1.0}}
        self._durations: dict[str, dict[tuple[str, ...], Durations]] = {}
        self._names: dict[str, set[str]] = {}  # exported values by label
        self._heard: dict[str, float] = {}  # time of the last activity by stream
        if is_relay:
            self._set("outbox_relay_standing_by", (), 0)
            self._add("outbox_relay_sealed_events_total", (), 0)
        self._registry = CollectorRegistry() if registry is None else registry
        self._registry.register(self)

    def render(self, accept: str | None = None) -> tuple[bytes, str]:
        """Return the registry's encoded metrics and their content type.

        Args:
            accept: The request's Accept header, which selects the exposition format.
        """
        encode, content_type = choose_encoder(accept or "")
        return encode(self._registry), content_type

    # --- recording ---

    def __call__(self, measurement: Measurement) -> None:
        """Count a measurement."""
        with self._counting:
            self._count(measurement)

    def _count(self, measurement: Measurement) -> None:
        match measurement:
            case Outcomes(consumer, counts, seconds):
                for outcome in counts.keys() | _OUTCOMES:
                    self._add("outbox_consumer_deliveries_total", (consumer, outcome), counts.get(outcome, 0))
                self._time("outbox_consumer_batch_seconds", (consumer,), Durations.of([seconds]))
            case Applied(consumer, took):
                self._time("outbox_consumer_latency_seconds", (consumer,), took)
            case Paused(consumer, dead_letters, waiting):
                self._set("outbox_consumer_paused", (consumer, "dead_letters"), dead_letters)
                self._set("outbox_consumer_paused", (consumer, "waiting"), waiting)
            case Claimed(consumer, deliveries, missing):
                self._add("outbox_consumer_claimed_deliveries_total", (consumer,), deliveries)
                self._add("outbox_consumer_missing_entries_total", (consumer,), missing)
            case Sealed(events=events):
                self._add("outbox_relay_sealed_events_total", (), events)
            case Published(stream, _, events, repair, seconds):
                self._add("outbox_relay_published_events_total", (stream, "again" if repair else "new"), events)
                if not repair:
                    self._time("outbox_relay_publish_seconds", (), Durations.of([seconds]))
            case StreamFailed(stream, code):
                self._add("outbox_relay_failures_total", (stream, code), 1)
            case RoundFailed(code) | WaitedInVain(code):
                self._add("outbox_relay_failures_total", ("", code), 1)
            case StandBy(batch):
                self._set("outbox_relay_standing_by", (), batch is not None)
            case Trimmed(stream, entries):
                self._add("outbox_relay_trimmed_entries_total", (stream,), entries)
            case EventsLost(stream, events):
                self._add("outbox_relay_lost_events_total", (stream,), events or 1)
            case _:
                pass

    def _add(self, name: str, labels: tuple[str, ...], number: float) -> None:
        if labels and _BY_NAME[name].labels[0] == "stream" and labels[0]:
            self._heard[labels[0]] = time.monotonic()
        series, labels = self._series.setdefault(name, {}), self._bounded(name, labels)
        series[labels] = series.get(labels, 0.0) + number

    def _set(self, name: str, labels: tuple[str, ...], value: float) -> None:
        self._series.setdefault(name, {})[self._bounded(name, labels)] = float(value)

    def _time(self, name: str, labels: tuple[str, ...], took: Durations) -> None:
        series, labels = self._durations.setdefault(name, {}), self._bounded(name, labels)
        series[labels] = series.get(labels, _NONE) + took

    def _bounded(self, name: str, labels: tuple[str, ...]) -> tuple[str, ...]:
        """Return the label values, replacing those beyond the cardinality limit with `OTHER`."""
        shown = []
        for label, value in zip(_BY_NAME[name].labels, labels, strict=True):
            known = self._names.setdefault(label, set())
            if value not in known and len(known) < MOST:
                known.add(value)
            shown.append(value if value in known else OTHER)
        return tuple(shown)

    # --- exporting ---

    def describe(self) -> Iterator[Family]:
        """Describe the metrics to the registry without querying the servers."""
        return map(_family, METRICS)

    def collect(self) -> Iterator[Family]:
        """Yield every metric that has samples."""
        found = self._gauges.latest() if self._gauges else GaugeValues()
        loops = self.health.loops() if self.health else ()
        progress: Series = {
            "outbox_loop_progress_seconds": {(loop.name,): loop.seconds for loop in loops},
            "outbox_loop_stands_still": {(loop.name,): float(loop.status == "stands still") for loop in loops},
        }
        with self._counting:
            self._forget(found)
            series = {name: dict(values) for name, values in self._series.items()}
            for name, values in (found.series | progress).items():
                series[name] = self._together(name, values)
            durations = {name: dict(values) for name, values in self._durations.items()}
        for metric in METRICS:
            family = _family(metric)
            for labels, value in series.get(metric.name, {}).items():
                family.add_metric(labels, value)
            for labels, took in durations.get(metric.name, {}).items():
                family.add_metric(labels, list(zip(_LIMITS, accumulate(took.within), strict=True)), took.seconds)
            if family.samples:
                yield family

    def _forget(self, found: GaugeValues) -> None:
        """Drop the series of deleted streams and release unused label values."""
        if found.streams is not None:
            late = time.monotonic() - _NEW_SECONDS
            gone = {stream for stream, heard in self._heard.items() if heard < late} - found.streams
            self._heard = {stream: heard for stream, heard in self._heard.items() if stream not in gone}
            for name, series in self._series.items():
                if _BY_NAME[name].labels[:1] == ("stream",):
                    self._series[name] = {labels: value for labels, value in series.items() if labels[0] not in gone}
        there: dict[str, set[str]] = {}
        shown: list[tuple[str, Iterable[tuple[str, ...]]]] = [*self._series.items(), *self._durations.items()]
        for name, each in (*shown, *found.series.items()):
            for label, values in zip(_BY_NAME[name].labels, zip(*each, strict=True), strict=False):
                there.setdefault(label, set()).update(values)
        self._names = {label: known & there.get(label, set()) for label, known in self._names.items()}

    def _together(self, name: str, values: Mapping[tuple[str, ...], float]) -> dict[tuple[str, ...], float]:
        """Aggregate the series beyond the cardinality limit under `OTHER`."""
        shown: dict[tuple[str, ...], float] = {}
        largest = _BY_NAME[name].unit in ("seconds", "0 or 1")
        for raw, value in values.items():
            labels = self._bounded(name, raw)
            before = shown.get(labels, 0.0)
            shown[labels] = max(before, value) if largest else before + value
        return shown


_BY_NAME: Final = {metric.name: metric for metric in METRICS}
_FAMILIES: Final = {"counter": CounterMetricFamily, "gauge": GaugeMetricFamily, "histogram": HistogramMetricFamily}
_LIMITS: Final = (*map(str, LIMITS_SECONDS), "+Inf")
_NONE: Final = Durations()


def _family(metric: Metric) -> Any:
    return _FAMILIES[metric.kind](metric.name.removesuffix("_total"), metric.help, labels=metric.labels)


def _version() -> str:
    try:
        return importlib.metadata.version("outbox-consumer")
    except importlib.metadata.PackageNotFoundError:
        return "not installed"
