"""The Prometheus collector, which combines measurements, loop health and server gauges.

Each label except ``handler`` has at most `MAX_LABEL_VALUES` values; further values are aggregated as ``other``. Labels
never contain event IDs or process names, so restarts create no new series. Series of deleted streams are removed.

A counter starts at zero if its labels are known in advance, because ``rate`` misses a series that begins at one.
"""

from __future__ import annotations

import importlib.metadata
import threading
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Any, Final

from outbox import clock
from outbox.metrics.definitions import METRICS, Metric
from outbox.metrics.gauges import Gauges, GaugeValues, Series
from outbox.settings import RelaySettings, Settings
from outbox.telemetry import (
    LIMITS_SECONDS,
    Applied,
    Claimed,
    Durations,
    EventsLost,
    Measurement,
    OpenGaps,
    OperatorPause,
    Outcomes,
    Paused,
    Published,
    ReplicaWaitTimedOut,
    RoundFailed,
    Sealed,
    StandBy,
    StreamFailed,
    Trimmed,
    WorkerCreated,
)
from outbox.telemetry.health import Health
from outbox.text.extras import missing_extra

try:
    from prometheus_client import CollectorRegistry
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
    from prometheus_client.core import Metric as Family
    from prometheus_client.exposition import choose_encoder
    from prometheus_client.registry import Collector
except ImportError as error:
    raise ImportError(missing_extra("collecting metrics", "metrics")) from error

#: Maximum number of values per label.
MAX_LABEL_VALUES: Final = 200
OTHER: Final = "other"
#: Grace period in which a recently used stream may be missing from the stream list.
_STREAM_GRACE_SECONDS: Final = 60.0
#: The application's code bounds this label. With a limit, idle handlers would use up the values of busy ones.
_UNLIMITED_LABEL: Final = "handler"
#: The values of `consumer.processing.outcomes.Outcome`.
_OUTCOMES: Final = ("applied", "duplicate", "stale", "ignored", "retry", "parked", "dead", "held")
#: The codes of an iteration that cannot reach PostgreSQL or Redis. The others come from the servers.
_OUTAGE_CODES: Final = ("unreachable", "ConnectionError", "TimeoutError")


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
        default_schema = "public" if is_relay else getattr(settings, "schema_name", "public")
        self._gauges = Gauges(settings, consumer_schema or default_schema) if settings else None
        self.health: Health | None = None
        self._lock = threading.Lock()
        self._series: Series = {"outbox_build_info": {(_version(),): 1.0}}
        self._durations: dict[str, dict[tuple[str, ...], Durations]] = {}
        self._label_values: dict[str, set[str]] = {}  # exported values by label
        self._last_active: dict[str, float] = {}  # time of the last activity by stream
        self._streams: frozenset[str] = frozenset()  # as last listed, which outlasts an outage
        if is_relay:
            self._start_relay_series()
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
        with self._lock:
            self._record(measurement)

    def _record(self, measurement: Measurement) -> None:
        match measurement:
            case WorkerCreated(consumer, handlers):
                self._start_worker_series(consumer, handlers)
            case Outcomes(consumer, counts, seconds, reused_versions, calls, failed_calls):
                self._add("outbox_consumer_reused_versions_total", (consumer,), reused_versions)
                for outcome, count in counts.items():
                    self._add("outbox_consumer_deliveries_total", (consumer, outcome), count)
                self._observe("outbox_consumer_batch_seconds", (consumer,), Durations.of([seconds]))
                for handler, histogram in calls.items():
                    labels = (consumer, handler)
                    self._observe("outbox_consumer_handler_seconds", labels, histogram)
                    self._add("outbox_consumer_handler_failures_total", labels, failed_calls.get(handler, 0))
            case Applied(consumer, histogram):
                self._observe("outbox_consumer_latency_seconds", (consumer,), histogram)
            case Paused(consumer, dead_letters, waiting, copy):
                self._set("outbox_consumer_paused", (consumer, "dead_letters"), dead_letters)
                self._set("outbox_consumer_paused", (consumer, "waiting"), waiting)
                self._set("outbox_consumer_paused", (consumer, "copy"), copy)
            case OperatorPause(consumer, paused_seconds):
                self._set("outbox_consumer_operator_pause_seconds", (consumer,), paused_seconds or 0.0)
            case OpenGaps(consumer, conditions):
                for condition, gaps in conditions:
                    self._set("outbox_consumer_gaps", (consumer, condition), gaps)
            case Claimed(consumer, deliveries, missing):
                self._add("outbox_consumer_claimed_deliveries_total", (consumer,), deliveries)
                self._add("outbox_consumer_missing_entries_total", (consumer,), missing)
            case Sealed(events=events):
                self._add("outbox_relay_sealed_events_total", (), events)
            case Published(stream, _, events, repair, seconds):
                self._add("outbox_relay_published_events_total", (stream, "again" if repair else "new"), events)
                if not repair:
                    self._observe("outbox_relay_publish_seconds", (), Durations.of([seconds]))
            case StreamFailed(stream, code):
                self._add("outbox_relay_failures_total", (stream, code), 1)
            case RoundFailed(code) | ReplicaWaitTimedOut(code):
                self._add("outbox_relay_failures_total", ("", code), 1)
            case StandBy(batch):
                self._set("outbox_relay_standing_by", (), batch is not None)
            case Trimmed(stream, entries):
                self._add("outbox_relay_trimmed_entries_total", (stream,), entries)
            case EventsLost(stream, events):
                self._add("outbox_relay_lost_events_total", (stream,), events or 1)

    def _start_relay_series(self) -> None:
        self._set("outbox_relay_standing_by", (), 0)
        self._add("outbox_relay_sealed_events_total", (), 0)
        self._observe("outbox_relay_publish_seconds", (), _EMPTY_HISTOGRAM)
        for code in _OUTAGE_CODES:
            self._add("outbox_relay_failures_total", ("", code), 0)

    def _start_worker_series(self, consumer: str, handlers: Iterable[str]) -> None:
        """A handler's histogram is left out, because it has many series and most handlers may be idle."""
        self._add("outbox_consumer_claimed_deliveries_total", (consumer,), 0)
        self._add("outbox_consumer_missing_entries_total", (consumer,), 0)
        self._add("outbox_consumer_reused_versions_total", (consumer,), 0)
        self._observe("outbox_consumer_batch_seconds", (consumer,), _EMPTY_HISTOGRAM)
        self._observe("outbox_consumer_latency_seconds", (consumer,), _EMPTY_HISTOGRAM)
        for outcome in _OUTCOMES:
            self._add("outbox_consumer_deliveries_total", (consumer, outcome), 0)
        for handler in handlers:
            self._add("outbox_consumer_handler_failures_total", (consumer, handler), 0)

    def _add(self, name: str, labels: tuple[str, ...], amount: float) -> None:
        if name in _PER_STREAM and labels[0]:
            self._last_active[labels[0]] = clock.monotonic()
        labels = self._limit_labels(name, labels)
        series = self._series.setdefault(name, {})
        series[labels] = series.get(labels, 0.0) + amount

    def _set(self, name: str, labels: tuple[str, ...], value: float) -> None:
        self._series.setdefault(name, {})[self._limit_labels(name, labels)] = float(value)

    def _observe(self, name: str, labels: tuple[str, ...], histogram: Durations) -> None:
        labels = self._limit_labels(name, labels)
        series = self._durations.setdefault(name, {})
        series[labels] = series.get(labels, _EMPTY_HISTOGRAM) + histogram

    def _limit_labels(self, name: str, labels: tuple[str, ...]) -> tuple[str, ...]:
        """Return the label values, replacing those beyond the cardinality limit with `OTHER`."""
        exported = []
        for label, value in zip(_BY_NAME[name].labels, labels, strict=True):
            known = self._label_values.setdefault(label, set())
            if len(known) < MAX_LABEL_VALUES or label == _UNLIMITED_LABEL:
                known.add(value)
            exported.append(value if value in known else OTHER)
        return tuple(exported)

    # --- exporting ---

    def describe(self) -> Iterator[Family]:
        """Describe the metrics to the registry without querying the servers."""
        return map(_family, METRICS)

    def collect(self) -> Iterator[Family]:
        """Yield every metric that has samples."""
        gauges = self._gauges.latest() if self._gauges else GaugeValues()
        progress = _progress(self.health) if self.health else {}
        with self._lock:
            if gauges.streams is not None:
                self._streams = gauges.streams
                self._drop_deleted_streams(gauges.streams)
            self._release_label_values(gauges.series)
            series = {name: dict(values) for name, values in self._series.items()}
            for name, zeros in _stream_counters(self._streams).items():
                series[name] = zeros | series.get(name, {})
            for name, values in (gauges.series | progress).items():
                series[name] = self._aggregate(name, values)
            durations = {name: dict(values) for name, values in self._durations.items()}
        for metric in METRICS:
            family = _family(metric)
            for labels, value in series.get(metric.name, {}).items():
                family.add_metric(labels, value)
            for labels, histogram in durations.get(metric.name, {}).items():
                buckets = zip(_BUCKET_LABELS, accumulate(histogram.within), strict=True)
                family.add_metric(labels, list(buckets), histogram.seconds)
            if family.samples:
                yield family

    def _drop_deleted_streams(self, existing: frozenset[str]) -> None:
        cutoff = clock.monotonic() - _STREAM_GRACE_SECONDS
        deleted = {stream for stream, active_at in self._last_active.items() if active_at < cutoff} - existing
        for stream in deleted:
            del self._last_active[stream]
        for name in _PER_STREAM & self._series.keys():
            series = self._series[name]
            self._series[name] = {labels: value for labels, value in series.items() if labels[0] not in deleted}

    def _release_label_values(self, gauges: Series) -> None:
        """Stop counting the values that no series uses towards the cardinality limit."""
        in_use: defaultdict[str, set[str]] = defaultdict(set)
        exported: dict[str, Iterable[tuple[str, ...]]] = {**self._series, **self._durations, **gauges}
        for name, series in exported.items():
            for labels in series:
                for label, value in zip(_BY_NAME[name].labels, labels, strict=True):
                    in_use[label].add(value)
        for label, known in self._label_values.items():
            known &= in_use[label]

    def _aggregate(self, name: str, values: Mapping[tuple[str, ...], float]) -> dict[tuple[str, ...], float]:
        """Aggregate the series beyond the cardinality limit under `OTHER`."""
        exported: dict[tuple[str, ...], float] = {}
        use_maximum = _BY_NAME[name].unit in ("seconds", "0 or 1")
        for raw, value in values.items():
            labels = self._limit_labels(name, raw)
            previous = exported.get(labels, 0.0)
            exported[labels] = max(previous, value) if use_maximum else previous + value
        return exported


_BY_NAME: Final = {metric.name: metric for metric in METRICS}
_PER_STREAM: Final = {metric.name for metric in METRICS if metric.labels[:1] == ("stream",)}
_FAMILIES: Final = {"counter": CounterMetricFamily, "gauge": GaugeMetricFamily, "histogram": HistogramMetricFamily}
_BUCKET_LABELS: Final = (*map(str, LIMITS_SECONDS), "+Inf")
_EMPTY_HISTOGRAM: Final = Durations()


def _stream_counters(streams: Collection[str]) -> Series:
    """Return the streams' counters at zero. Beyond the limit, only activity decides which streams have a series."""
    if len(streams) > MAX_LABEL_VALUES:
        streams = [OTHER]
    return {
        "outbox_relay_published_events_total": {(stream, kind): 0.0 for stream in streams for kind in ("new", "again")},
        "outbox_relay_trimmed_entries_total": {(stream,): 0.0 for stream in streams},
        "outbox_relay_lost_events_total": {(stream,): 0.0 for stream in streams},
    }


def _progress(health: Health) -> Series:
    loops = health.loops()
    return {
        "outbox_loop_operation_seconds": {(name,): seconds for name, seconds in health.operation_seconds().items()},
        "outbox_loop_progress_seconds": {(loop.name,): loop.seconds for loop in loops},
        "outbox_loop_stands_still": {(loop.name,): float(loop.status == "stands still") for loop in loops},
    }


def _family(metric: Metric) -> Any:
    return _FAMILIES[metric.kind](metric.name.removesuffix("_total"), metric.help, labels=metric.labels)


def _version() -> str:
    try:
        return importlib.metadata.version("outbox-consumer")
    except importlib.metadata.PackageNotFoundError:
        return "not installed"
