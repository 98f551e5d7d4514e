"""What `outbox.metrics` makes of measurements, without servers."""

from __future__ import annotations

import importlib
import queue
import sys
import time

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from outbox import metrics as module
from outbox import operations
from outbox.cli.commands import metered
from outbox.metrics import METRICS, MOST, OTHER, Metrics, gauges
from outbox.metrics.gauges import Gauges, GaugeValues
from outbox.settings import RelaySettings, Settings
from outbox.telemetry import (
    Applied,
    Durations,
    Outcomes,
    Published,
    RoundFailed,
    Sealed,
    StandBy,
    StreamFailed,
    guarded,
)
from outbox.telemetry.health import Health, Heartbeat
from tests.support.waiting import eventually

NOWHERE = {"database_url": "postgresql://localhost:1/none", "redis_url": "redis://localhost:1"}


def series(metrics: Metrics, name: str) -> dict[tuple[str, ...], float]:
    """Values of a metric by those of its labels (in the order of their names), as a reader of the strict format sees them."""
    text, content_type = metrics.render("application/openmetrics-text; version=1.0.0")
    assert content_type.startswith("application/openmetrics-text")
    return {
        tuple(sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples if sample.name == name
    }  # fmt: skip


def test_durations_are_counted_by_limits() -> None:
    took = Durations.of([0.004, 0.005, 0.3, 4000.0]) + Durations.of([0.4])
    assert (took.within[0], took.within[6], took.within[-1], sum(took.within)) == (2, 2, 1, 5)
    assert took.seconds == pytest.approx(4000.709)


def test_a_histogram_has_all_that_was_measured() -> None:
    metrics = Metrics()
    for _ in range(2):
        metrics(Applied("wallet", Durations.of([0.01, 0.02, 7000.0])))
    buckets = series(metrics, "outbox_consumer_latency_seconds_bucket")
    assert [buckets["wallet", limit] for limit in ("0.005", "0.01", "0.025", "3600.0", "+Inf")] == [0, 2, 4, 4, 6]
    assert series(metrics, "outbox_consumer_latency_seconds_count") == {("wallet",): 6}


def test_what_is_too_much_is_taken_together() -> None:
    metrics = Metrics()
    for number in range(MOST + 50):
        metrics(Published(f"s{number}", 1, 10, False, 0.01))
    found = series(metrics, "outbox_relay_published_events_total")
    assert len(found) == MOST + 1
    assert found["new", OTHER] == 500
    assert sum(found.values()) == 10 * (MOST + 50)


def test_ages_of_the_others_are_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    topics = {(f"t{number}",): float(number) for number in range(MOST + 50)}
    found = GaugeValues({"outbox_backlog_seconds": topics, "outbox_backlog_events": topics})
    monkeypatch.setattr(Gauges, "latest", lambda _: found)
    metrics = Metrics(RelaySettings(**NOWHERE))  # type: ignore[arg-type]  # text is taken
    assert series(metrics, "outbox_backlog_seconds")[OTHER,] == MOST + 49
    assert series(metrics, "outbox_backlog_events")[OTHER,] == sum(range(MOST, MOST + 50))
    found.series = {"outbox_backlog_seconds": {("late",): 1.0}}
    assert series(metrics, "outbox_backlog_seconds") == {("late",): 1.0}, "there is room for those that come later"


def test_streams_that_are_gone_disappear(monkeypatch: pytest.MonkeyPatch) -> None:
    found = GaugeValues({}, frozenset({"old", "new"}))
    monkeypatch.setattr(Gauges, "latest", lambda _: found)
    metrics = Metrics(RelaySettings(**NOWHERE))  # type: ignore[arg-type]  # text is taken
    for stream in ("old", "new"):
        metrics(Published(stream, 1, 10, False, 0.01))
    metrics(RoundFailed("ConnectionError"))
    found.streams = frozenset({"new"})
    assert len(series(metrics, "outbox_relay_published_events_total")) == 2, "it was published to just now"
    monkeypatch.setattr(module, "_NEW_SECONDS", -1.0)
    assert series(metrics, "outbox_relay_published_events_total") == {("new", "new"): 10}
    assert series(metrics, "outbox_relay_failures_total") == {("ConnectionError", ""): 1}


def test_a_relay_is_seen_before_it_has_done_anything() -> None:
    metrics = Metrics(RelaySettings(**NOWHERE))  # type: ignore[arg-type]  # text is taken
    assert series(metrics, "outbox_relay_standing_by") == {(): 0}
    assert series(metrics, "outbox_server_up") == {("postgresql",): 0, ("redis",): 0}
    metrics(StandBy(7))
    assert series(metrics, "outbox_relay_standing_by") == {(): 1}
    metrics(StandBy(None))
    assert series(metrics, "outbox_relay_standing_by") == {(): 0}


def test_deaths_are_there_before_the_first_one() -> None:
    metrics = Metrics()
    metrics(Outcomes("wallet", {"applied": 3}, 0.1))
    assert series(metrics, "outbox_consumer_deliveries_total")["wallet", "dead"] == 0


def test_a_loop_stands_still_when_its_health_says_so() -> None:
    """Not when it has made no progress for long: it may take as long as its handler."""
    long, stuck = pulses = Heartbeat(), Heartbeat()
    for pulse in pulses:
        pulse.begin()
    time.sleep(0.01)
    long.into("the handler of paid", 3600)
    metrics = Metrics()
    metrics.health = Health({"long": long, "stuck": stuck}, standstill_seconds=0.005)
    assert series(metrics, "outbox_loop_stands_still") == {("long",): 0, ("stuck",): 1}
    assert min(series(metrics, "outbox_loop_progress_seconds").values()) >= 0.01


def test_it_becomes_part_of_a_registry_without_a_look_at_the_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[int] = []
    monkeypatch.setattr(Gauges, "latest", lambda _: looks.append(1) or GaugeValues())
    registry = CollectorRegistry(auto_describe=True)
    metrics = Metrics(RelaySettings(**NOWHERE), registry=registry)  # type: ignore[arg-type]  # text is taken
    assert looks == []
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


@pytest.mark.parametrize("quick", [True, False])
def test_what_was_found_before_is_shown_only_where_looks_always_take_long(
    quick: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers: queue.SimpleQueue[tuple[bool, None]] = queue.SimpleQueue()
    monkeypatch.setattr(gauges, "FRESH_SECONDS", 0.0)
    monkeypatch.setattr(gauges, "PATIENCE_SECONDS", 30.0 if quick else 0.05)
    monkeypatch.setattr(operations, "redis_memory", lambda _: answers.get())
    monkeypatch.setattr(operations, "aside", lambda *_: operations.FailureCounts([], None, None))
    looking = Gauges(Settings(**NOWHERE), "public")  # type: ignore[arg-type]  # text is taken

    def redis_is_up() -> bool:
        return looking.latest().series["outbox_server_up"]["redis",] == 1

    if quick:
        answers.put((True, None))
        assert redis_is_up()
        monkeypatch.setattr(gauges, "PATIENCE_SECONDS", 0.05)
        assert not redis_is_up(), "it hangs now"
    else:
        assert not redis_is_up()
        answers.put((True, None))
        eventually(redis_is_up)
        assert redis_is_up(), "while the next look goes on"
        monkeypatch.setattr(gauges, "_SLOW_SECONDS", -30.0)
        assert not redis_is_up(), "that was too long ago"
    answers.put((True, None))  # its thread may end


def test_without_the_extra_there_are_none_and_who_wants_them_hears_which(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = RelaySettings(**NOWHERE, http_port=9464)  # type: ignore[arg-type]  # text is taken
    assert metered(settings)
    monkeypatch.setitem(sys.modules, "prometheus_client", None)  # as if it were not installed
    assert metered(settings) is None
    monkeypatch.delitem(sys.modules, "outbox.metrics")
    with pytest.raises(ImportError, match=r"pip install '/path/to/outbox-consumer\[metrics\]'"):
        importlib.import_module("outbox.metrics")
