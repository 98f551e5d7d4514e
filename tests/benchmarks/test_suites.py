"""Run the suites at small sizes, without installing other libraries."""

from __future__ import annotations

import json
from pathlib import Path
from types import ModuleType

import pytest

from benchmarks import (
    consumer,
    dashboard,
    django_tasks,
    growth,
    jobs,
    joined,
    latency,
    manual,
    outboxes,
    relay,
    report,
    shards,
    tasks,
    writer,
)
from benchmarks.measure import Bench
from benchmarks.peers import environments
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

PYTHON_WITH_FAILING_PIP = """#!/bin/sh
if [ "$2" = venv ]; then mkdir -p "$4/bin" && ln -sf "$0" "$4/bin/python"; exit; fi
echo "no distribution for $5" >&2
exit 1
"""


@pytest.fixture
def _failing_pip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stub the interpreter, because creating a real virtual environment takes seconds."""
    python = tmp_path / "python"
    python.write_text(PYTHON_WITH_FAILING_PIP)
    python.chmod(0o755)
    monkeypatch.setattr(environments, "_python", lambda _: str(python))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


def assert_labels_match_recorded_results(bench: Bench, suite: str) -> None:
    labels = {measurement.label for measurement in bench.measurements}
    published = json.loads((ROOT / "docs/reference/benchmarks.json").read_text())["suites"][suite]["sides"]
    assert labels == {row["what"] for row in published}


@pytest.mark.usefixtures("_failing_pip")
def test_jobs_are_measured_and_failed_installations_reported(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "_SETTLE_SECONDS", 0.1)
    bench.events = 2000  # enough work for several CPU clock ticks
    jobs.run(bench, (jobs.OURS, jobs.Variant("absent", "with_rq", ("no-such-library",), "rq", 1000)))
    ours, absent = bench.measurements
    assert (ours.events, ours.note, ours.role) == (600, "", "")
    assert ours.rate == 600 / ours.seconds
    assert min(ours.seconds, ours.postgres_cpu, ours.process_cpu) > 0, ours
    assert (absent.events, absent.rate) == (0, 0.0)
    assert "no-such-library" in absent.note


@pytest.mark.usefixtures("_failing_pip")
def test_outboxes_measures_draining_consuming_and_latency(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"_SETTLE_SECONDS": 0.1, "_WARMUP_EVENTS": 2, "_STALL_SECONDS": 60}.items():
        monkeypatch.setattr(outboxes, name, value)
    monkeypatch.setattr(outboxes, "QUIET_INTERVAL_SECONDS", 0.05)
    monkeypatch.setenv("CONSUMER_BATCH_SIZE", "5")  # many commits, so that polling observes partial progress
    absent = environments.Library("with_rq", ("no-such-library",))
    events = {"draining": 500, "consuming": 500, "latency": 10}
    outboxes.run(bench, (outboxes.Variant("ours", outboxes.OURS, events), outboxes.Variant("absent", absent, events)))
    results = {measurement.label: measurement for measurement in bench.measurements}
    for task in events:
        assert "no-such-library" in results[f"{task}: absent"].note
        assert results[f"{task}: ours"].note == ""
    assert 0 < results["consuming: ours"].events < 500  # the first observed events precede the timed interval
    assert results["latency: ours"].events == 10
    assert 0 < results["latency: ours"].details["p50_ms"] <= results["latency: ours"].details["p99_ms"]
    quiet = bench.measurements[-1]
    assert (quiet.label, quiet.events, quiet.note) == ("latency after a quiet second: ours", 9, "")
    assert quiet.details.keys() == {"p50_ms"}


def test_joined_rows(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joined, "tune_gc", lambda: None)
    joined.run(bench)
    rows = {row["what"]: row for row in report.summary([bench.measurements])}
    results = {measurement.label: measurement for measurement in bench.measurements}
    for group in ("psycopg", "psycopg2", "asyncpg", "Django", "Django, deferrable constraints"):
        ratio = results[f"{group}: worker"].rate / results[f"{group}: hand-written"].rate
        assert rows[f"{group}: worker"]["ratio"]["median"] == pytest.approx(ratio, rel=0.01)
        assert rows[f"{group}: direct call"]["CPU_ratio"] == 1
        assert rows[f"{group}: worker"]["CPU_ratio"] > 0
    published = json.loads((ROOT / "docs/reference/benchmarks.json").read_text())
    published["suites"]["joined"]["sides"] = list(rows.values())
    assert next(manual.markdown(published, "joined")).startswith("|  | per second | ratio | CPU ratio |")
    assert_labels_match_recorded_results(bench, "joined")


def test_each_group_of_consumer_rows_has_its_own_baseline(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer, "WARMUP_EVENTS", 2)
    monkeypatch.setattr(consumer, "tune_gc", lambda: None)  # it would affect later tests in this process
    consumer.run(bench)
    assert_labels_match_recorded_results(bench, "consumer")
    results = {measurement.label: measurement for measurement in bench.measurements}
    rows = {row["what"]: row for row in report.summary([bench.measurements, bench.measurements])}
    for group, name in (("ORM handler", "worker"), ("1 ms network delay", "worker, Execute")):
        ratio = results[f"{group}: {name}"].rate / results[f"{group}: hand-written"].rate
        assert rows[f"{group}: {name}"]["ratio"]["median"] == pytest.approx(ratio, rel=0.01)
    assert rows["1 ms network delay: hand-written"]["round_trip_ms"] >= 1
    label = "concurrent application: hand-written"
    assert 0 < rows[label]["p50_ms"] <= rows[label]["p99_ms"]
    assert rows[label]["total_deadlocks"] == 0
    assert rows[label]["total_transfers"] == 2 * results[label].details["total_transfers"]


def test_latency_reports_percentiles_for_each_rate(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in {
        "_SECONDS": 0.6,  # the seeded arrivals must include two events at the lowest rate
        "QUIET_INTERVAL_SECONDS": 0.05,
        "_TRIALS": 1,
        "_TRIAL_SECONDS": 0.3,
        "_MIN_ACHIEVED": 0,  # the trial passes on any machine
        "_P99_LIMIT_MS": 60_000,
        "_REST_SECONDS": 0,
        "_IDLE_SECONDS": 0.1,
        "_WARMUP_SECONDS": 0.2,
        "_STARTUP_SECONDS": 0,
    }.items():
        monkeypatch.setattr(latency, name, seconds)
    latency.run(bench)
    quiet, *loaded, writes, commands = bench.measurements
    assert quiet.events == 9
    assert quiet.details["p50_ms"] > 0
    assert writes.details["per_minute"] == 600 * writes.events
    assert commands.details["per_minute"] == 600 * commands.events > 0
    for result in loaded:
        assert result.events > 0
        assert 0 < result.details["p50_ms"] <= result.details["p95_ms"] <= result.details["p99_ms"]
    assert_labels_match_recorded_results(bench, "latency")


def test_shards_rows(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"tune_gc": lambda: None, "_SLICES": 1, "_STARTUP_SECONDS": 0, "_IDLE_SECONDS": 0.1}.items():
        monkeypatch.setattr(shards, name, value)
    shards.run(bench)
    assert_labels_match_recorded_results(bench, "shards")
    assert [each.events for each in bench.measurements if "idle" not in each.label] == [50] * 8


def test_every_dashboard_page_is_measured(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dashboard, "_REQUESTS", 1)
    dashboard.run(bench)
    assert_labels_match_recorded_results(bench, "dashboard")
    *pages, cancellation = bench.measurements
    assert all(page.details["slowest_ms"] > 0 for page in pages)
    assert (cancellation.events, cancellation.details["slowest_redis_ms"] > 0) == (bench.events // 10, True)


def test_tasks_rows(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "tune_gc", lambda: None)
    monkeypatch.setattr(tasks, "_SLICES", 1)
    tasks.run(bench)
    assert_labels_match_recorded_results(bench, "tasks")


@pytest.mark.usefixtures("_failing_pip")
def test_django_tasks_rows(bench: Bench) -> None:
    django_tasks.run(bench)
    assert_labels_match_recorded_results(bench, "django_tasks")
    assert [bool(each.rate) for each in bench.measurements] == [True] * 4 + [False]


def test_growth_is_measured_in_pairs(bench: Bench) -> None:
    bench.events = 20
    growth.run(bench)
    assert all(measurement.rate for measurement in bench.measurements)
    pairs = zip(bench.measurements[::2], bench.measurements[1::2], strict=True)
    assert {(small.role, large.role) for small, large in pairs} == {("baseline", "")}


@pytest.mark.parametrize("suite", [relay, writer])
def test_every_recorded_variant_is_measured(bench: Bench, monkeypatch: pytest.MonkeyPatch, suite: ModuleType) -> None:
    monkeypatch.setattr(writer, "_SLICES", 1)
    suite.run(bench)
    assert_labels_match_recorded_results(bench, suite.__name__.removeprefix("benchmarks."))
    assert all(measurement.rate for measurement in bench.measurements)
