"""Conversion of measurements and gauges to Prometheus metrics, without servers."""

from __future__ import annotations

import importlib
import sys
import time

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from consumer.processing.outcomes import Outcome
from outbox.cli.commands import create_metrics
from outbox.metrics import METRICS, Metrics
from outbox.metrics.collector import MAX_LABEL_VALUES, OTHER
from outbox.metrics.gauges import Gauges, GaugeValues
from outbox.settings import RelaySettings
from outbox.telemetry import (
    Applied,
    Durations,
    Outcomes,
    Published,
    RoundFailed,
    Sealed,
    StandBy,
    StreamFailed,
    WorkerCreated,
    guarded,
)
from outbox.telemetry.health import Health, Heartbeat
from tests.support.probing import refusing_port

UNREACHABLE = {
    "database_url": f"postgresql://127.0.0.1:{refusing_port()}/none",
    "redis_url": f"redis://127.0.0.1:{refusing_port()}",
}


def series(metrics: Metrics, name: str) -> dict[tuple[str, ...], float]:
    """Parse the OpenMetrics output, and return a metric's samples by label values, ordered by label name."""
    text, content_type = metrics.render("application/openmetrics-text; version=1.0.0")
    assert content_type.startswith("application/openmetrics-text")
    return {
        tuple(sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
        if sample.name == name
    }


def test_histogram_accumulates_measurements() -> None:
    metrics = Metrics()
    for _ in range(2):
        metrics(Applied("wallet", Durations.of([0.01, 0.02, 7000.0])))
    buckets = series(metrics, "outbox_consumer_latency_seconds_bucket")
    assert [buckets["wallet", limit] for limit in ("0.005", "0.01", "0.025", "3600.0", "+Inf")] == [0, 2, 4, 4, 6]
    assert series(metrics, "outbox_consumer_latency_seconds_count") == {("wallet",): 6}


def test_excess_label_values_are_summed() -> None:
    metrics = Metrics()
    for number in range(MAX_LABEL_VALUES + 50):
        metrics(Published(f"s{number}", 1, 10, False, 0.01))
    values = series(metrics, "outbox_relay_published_events_total")
    assert len(values) == MAX_LABEL_VALUES + 1
    assert values["new", OTHER] == 500
    assert sum(values.values()) == 10 * (MAX_LABEL_VALUES + 50)


def test_excess_ages_aggregate_by_maximum(monkeypatch: pytest.MonkeyPatch) -> None:
    topics = {(f"t{number}",): float(number) for number in range(MAX_LABEL_VALUES + 50)}
    values = GaugeValues({"outbox_backlog_seconds": topics, "outbox_backlog_events": topics})
    monkeypatch.setattr(Gauges, "latest", lambda _: values)
    metrics = Metrics(RelaySettings(**UNREACHABLE))
    assert series(metrics, "outbox_backlog_seconds")[OTHER,] == MAX_LABEL_VALUES + 49
    assert series(metrics, "outbox_backlog_events")[OTHER,] == sum(range(MAX_LABEL_VALUES, MAX_LABEL_VALUES + 50))
    values.series = {"outbox_backlog_seconds": {("late",): 1.0}}
    assert series(metrics, "outbox_backlog_seconds") == {("late",): 1.0}, "unused label values are released"


def test_series_of_deleted_streams_are_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    values = GaugeValues({}, frozenset({"old", "new"}))
    monkeypatch.setattr(Gauges, "latest", lambda _: values)
    metrics = Metrics(RelaySettings(**UNREACHABLE))
    for stream in ("old", "new"):
        metrics(Published(stream, 1, 10, False, 0.01))
    metrics(RoundFailed("ConnectionError"))
    values.streams = frozenset({"new"})
    assert len(series(metrics, "outbox_relay_published_events_total")) == 3, "within the grace period"
    monkeypatch.setattr("outbox.metrics.collector._STREAM_GRACE_SECONDS", -1.0)
    assert series(metrics, "outbox_relay_published_events_total") == {("new", "new"): 10, ("again", "new"): 0}
    assert series(metrics, "outbox_relay_failures_total")["ConnectionError", ""] == 1


def test_idle_relay_exports_its_state() -> None:
    metrics = Metrics(RelaySettings(**UNREACHABLE))
    assert series(metrics, "outbox_relay_standing_by") == {(): 0}
    assert series(metrics, "outbox_server_up") == {("postgresql",): 0, ("redis",): 0}
    metrics(StandBy(7))
    assert series(metrics, "outbox_relay_standing_by") == {(): 1}
    metrics(StandBy(None))
    assert series(metrics, "outbox_relay_standing_by") == {(): 0}


def test_every_counter_starts_at_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    values = GaugeValues({}, frozenset({"payments"}))
    monkeypatch.setattr(Gauges, "latest", lambda _: values)
    metrics = Metrics(RelaySettings(**UNREACHABLE))
    metrics(WorkerCreated("wallet", ("paid",)))
    for metric in METRICS:
        if metric.kind == "counter":
            assert set(series(metrics, metric.name).values()) == {0}, metric.name
    assert series(metrics, "outbox_consumer_deliveries_total").keys() == {("wallet", outcome) for outcome in Outcome}
    values.streams = None
    assert series(metrics, "outbox_relay_lost_events_total") == {("payments",): 0}, "during an outage"


def test_another_worker_resets_no_counter() -> None:
    metrics = Metrics()
    metrics(Outcomes("wallet", {"dead": 3}, 0.1))
    metrics(WorkerCreated("wallet", ()))
    assert series(metrics, "outbox_consumer_deliveries_total")["wallet", "dead"] == 3


def test_idle_handlers_and_streams_displace_no_busy_one(monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"n{number}" for number in range(MAX_LABEL_VALUES + 50)]
    monkeypatch.setattr(Gauges, "latest", lambda _: GaugeValues({}, frozenset(names)))
    metrics = Metrics(RelaySettings(**UNREACHABLE))
    metrics(WorkerCreated("wallet", tuple(names)))
    assert series(metrics, "outbox_relay_trimmed_entries_total") == {(OTHER,): 0}
    metrics(Outcomes("wallet", {}, 0.1, calls={names[-1]: Durations.of([1])}, failed_calls={names[-1]: 1}))
    metrics(Published(names[-1], 1, 10, False, 0.01))
    assert series(metrics, "outbox_consumer_handler_failures_total")["wallet", names[-1]] == 1
    assert series(metrics, "outbox_relay_published_events_total")["new", names[-1]] == 10


def test_stall_gauge_follows_loop_health() -> None:
    """A long handler within its time limit makes no progress but is not stalled."""
    long, stuck = heartbeats = Heartbeat(), Heartbeat()
    for heartbeat in heartbeats:
        heartbeat.start()
    time.sleep(0.01)
    long.enter_operation("the handler of paid", 3600)
    metrics = Metrics()
    metrics.health = Health({"long": long, "stuck": stuck}, standstill_seconds=0.005)
    assert series(metrics, "outbox_loop_stands_still") == {("long",): 0, ("stuck",): 1}
    assert min(series(metrics, "outbox_loop_progress_seconds").values()) >= 0.01


def test_registration_does_not_query_the_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    collections: list[int] = []
    monkeypatch.setattr(Gauges, "latest", lambda _: collections.append(1) or GaugeValues())
    registry = CollectorRegistry(auto_describe=True)
    metrics = Metrics(RelaySettings(**UNREACHABLE), registry=registry)
    assert collections == []
    metrics(Sealed(1, 5, 1))
    assert registry.get_sample_value("outbox_relay_sealed_events_total") == 5
    with pytest.raises(ValueError, match="Duplicated"):
        Metrics(registry=registry)


def test_names_and_units_agree(caplog: pytest.LogCaptureFixture) -> None:
    observe = guarded(Metrics())
    observe(StreamFailed("payments", "OOM"))
    assert caplog.messages == []
    for metric in METRICS:
        assert metric.name.endswith("_total") == (metric.kind == "counter")
        assert metric.name.endswith("_seconds") == (metric.unit == "seconds")
        assert metric.name.endswith("_bytes") == (metric.unit == "bytes")
        assert metric.help.endswith(".")
        assert not {"event_id", "job_id", "pid", "process"} & set(metric.labels)


def test_missing_extra_disables_metrics_and_is_named_on_import(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = RelaySettings(**UNREACHABLE, http_port=9464)
    assert create_metrics(settings)
    monkeypatch.setitem(sys.modules, "prometheus_client", None)  # as if it were not installed
    assert create_metrics(settings) is None
    monkeypatch.delitem(sys.modules, "outbox.metrics")
    monkeypatch.delitem(sys.modules, "outbox.metrics.collector")
    with pytest.raises(ImportError, match=r'`metrics` extra: run pip install "prometheus-client'):
        importlib.import_module("outbox.metrics")
