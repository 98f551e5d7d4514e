"""Run the suites at small sizes, without installing other libraries."""

from __future__ import annotations

import json
from pathlib import Path
from types import ModuleType

import pytest

from benchmarks.harness import deployment, environments, pipeline
from benchmarks.harness.measure import Bench
from benchmarks.reporting import report
from benchmarks.suites import (
    bulk_memory,
    checkouts,
    consumer,
    copies,
    delayed,
    flushes,
    growth,
    idle,
    interfaces,
    jobs,
    outboxes,
    relay,
    round_trips,
    sizing,
    steady,
    tables,
    writer,
)
from benchmarks.workload import forms, repairs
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
    jobs.run(bench)
    for measurement in bench.measurements:
        if "outbox-consumer" in measurement.label:
            assert (measurement.events, measurement.note, measurement.role) == (100, "", "")
            assert min(measurement.seconds, measurement.postgres_cpu, measurement.process_cpu) > 0, measurement
        else:
            assert measurement.rate == 0
            assert "no distribution" in measurement.note
    assert_labels_match_recorded_results(bench, "jobs")


@pytest.mark.usefixtures("_failing_pip")
def test_outboxes_measures_each_of_our_forms(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outboxes, "_SETTLE_SECONDS", 0.1)
    monkeypatch.setattr(pipeline, "_STALL_SECONDS", 60)
    monkeypatch.setenv("CONSUMER_BATCH_SIZE", "5")  # many commits, so that polling observes partial progress
    outboxes.run(bench)
    ours = [measurement for measurement in bench.measurements if "outbox-consumer" in measurement.label]
    assert [measurement.note for measurement in ours] == [""] * 7
    assert 0 < ours[1].events < 500  # the first observed events precede the timed interval
    notes = {measurement.label: measurement.note for measurement in bench.measurements if measurement not in ours}
    assert "no equal row" in notes.pop(f"{outboxes.ON_ASYNCPG}: nodii-outbox-dispatcher")
    assert all("no distribution" in note for note in notes.values())
    assert_labels_match_recorded_results(bench, "outboxes")


def test_sizing_compares_each_variant_with_the_first_of_its_group(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "_STALL_SECONDS", 60)
    sizing.run(bench)
    assert [measurement.role for measurement in bench.measurements] == ["baseline", "", "", "", "", "baseline", "", ""]
    assert_labels_match_recorded_results(bench, "sizing")


def test_each_group_of_consumer_rows_has_its_own_baseline(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer, "_WARMUP_EVENTS", 2)
    monkeypatch.setattr(consumer, "_SLICES", 1)
    monkeypatch.setattr(consumer, "tune_gc", lambda: None)  # it would affect later tests in this process
    consumer.run(bench)
    results = {measurement.label: measurement for measurement in bench.measurements}
    for row in report.summary([bench.measurements]):
        group, _, _ = row["what"].partition(": ")
        ratio = results[row["what"]].rate / results[f"{group}: hand-written"].rate
        assert row["ratio"]["median"] == pytest.approx(ratio, rel=0.01)
    assert_labels_match_recorded_results(bench, "consumer")


@pytest.mark.usefixtures("_failing_pip")
def test_steady_reports_costs_and_a_p99_only_for_enough_events(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steady, "_EVENTS_BY_RATE", {2: 1, 20: 4, 200: 20})
    monkeypatch.setattr(steady, "_MIN_EVENTS_FOR_P99", 20)
    monkeypatch.setattr(steady, "_WARMUP_EVENTS", 2)
    monkeypatch.setattr(steady, "_MIN_SHARE_OF_RATE", 1)  # unreachable, because the time includes the last effect
    monkeypatch.setattr(pipeline, "_STALL_SECONDS", 60)
    steady.run(bench)
    rows = {row["what"]: row for row in report.summary([bench.measurements])}
    for name in ("hand-written", "outbox-consumer"):
        assert "p99_ms" not in rows[f"20 per second: {name}"]
        row = rows[f"200 per second: {name}"]
        assert 0 < row["p50_ms"] <= row["p99_ms"]
        assert row["note"] == "did not keep up"
        parts_us = [row["postgres_cpu_us"], row["valkey_cpu_us"], row["process_cpu_us"]]
        assert row["cpu_ms"] == pytest.approx(sum(parts_us) / 1000, rel=0.02)
        assert min(*parts_us, row["wal_bytes"], row["redis_commands"], row["cpu_ratio"]["median"]) > 0
    assert "no distribution" in rows["2 per second: django-reliable-outbox"]["note"]
    assert_labels_match_recorded_results(bench, "steady")


def test_idle_counts_are_per_minute(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle, "_REST_SECONDS", 0)
    monkeypatch.setattr(idle, "_IDLE_SECONDS", 0.5)
    monkeypatch.setattr(pipeline, "_STALL_SECONDS", 60)
    idle.run(bench)
    for measurement in bench.measurements:
        assert measurement.details["redis_commands_per_minute"] == pytest.approx(120 * measurement.events)
        assert measurement.details["cpu_seconds_per_minute"] > 0
    assert_labels_match_recorded_results(bench, "idle")


def test_flushes_has_a_baseline_and_a_control_for_each_load(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flushes, "_WARMUP_SECONDS", 0)
    monkeypatch.setattr(flushes, "_MEASURED_SECONDS", 0.01)
    monkeypatch.setattr(deployment, "_TIMEOUT_SECONDS", 60)
    flushes.run(bench)
    assert [measurement.role for measurement in bench.measurements] == ["baseline", "peer", ""] * 14
    assert_labels_match_recorded_results(bench, "flushes")


def test_bulk_memory_measures_each_write_without_and_with_a_relay(bench: Bench) -> None:
    kept = bulk_memory.measure(bench)
    assert list(kept) == ["record", "outbox_record", "recorded table"]
    assert all(min(pair) > 0 for pair in kept.values())


def test_delayed_does_each_work_without_and_with_waiting_events(bench):
    rates = delayed.measure(bench, rounds=1)
    assert {"backlog", "due at once"} < rates.keys()
    assert all(without > 0 and waiting > 0 for [without], [waiting] in rates.values())


@pytest.mark.timeout(600)
def test_interfaces_times_each_operation():
    costs = interfaces.measure(interfaces.SMALL)
    _, _, *rows = interfaces.table(costs, costs)
    assert len(rows) > len(interfaces.COMMANDS + interfaces.CHANGING_COMMANDS + interfaces.PAGES)
    assert {f"POST {action.text}" for action in repairs.ACTIONS} < costs.keys()
    assert {*interfaces.SPECIAL_COMMANDS, *(command.text for command in repairs.COMMANDS)} < costs.keys()
    assert all(cost.memory_bytes for cost in costs.values())


def test_bulk_memory_measures_the_peak_at_two_sizes(bench: Bench) -> None:
    peaks = bulk_memory.measure_peaks(bench)
    assert list(peaks) == [measurement.events for measurement in bench.measurements] == [200, 800]
    assert min(peaks.values()) > 0


def test_tables_compares_the_writes_and_seeds_a_copy(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "_SLICES", 1)
    monkeypatch.setattr(pipeline, "_STALL_SECONDS", 60)
    tables.run(bench)
    *writes, seed = report.summary([bench.measurements])
    assert all(("ratio" in row) != row["what"].startswith("one-row ") for row in writes)
    assert "ratio" not in seed
    assert seed["events"] == 10 * bench.events
    assert min(seed["command_seconds"], seed["command_memory_mb"], seed["longest_probe_ms"], seed["worker_cpu_us"]) > 0
    assert_labels_match_recorded_results(bench, "tables")


def test_growth_is_measured_in_pairs(bench: Bench) -> None:
    bench.events = 20
    growth.run(bench)
    assert all(measurement.rate for measurement in bench.measurements)
    pairs = zip(bench.measurements[::2], bench.measurements[1::2], strict=True)
    assert {(small.role, large.role) for small, large in pairs} == {("baseline", "")}


@pytest.mark.usefixtures("_failing_pip")
@pytest.mark.parametrize("suite", [relay, writer])
def test_every_recorded_variant_is_measured(bench: Bench, monkeypatch: pytest.MonkeyPatch, suite: ModuleType) -> None:
    monkeypatch.setattr(writer, "_SLICES", 1)
    suite.run(bench)
    assert_labels_match_recorded_results(bench, suite.__name__.removeprefix("benchmarks.suites."))
    assert all(measurement.rate or "no distribution" in measurement.note for measurement in bench.measurements)


def test_copies_measures_each_phase_of_a_kept_copy_and_a_replica() -> None:
    kept = copies.keep_copy(200)
    replica = copies.replicate(200)
    for phases in (kept, replica):
        assert all(sum(phase.cpu.values()) > 0 for phase in phases.values())
        assert phases["fill"].wal_ratio > 0.5
        assert phases["fill"].cpu["command"] == 0
    assert kept["resync --yes"].cpu["command"] > 0
    assert kept["resync --yes"].memory["command"] > 10e6
    assert "peak memory, MB: command" in copies.report(200, {"kept": [kept, kept], "replica": [replica]})


def test_round_trips_include_those_of_each_event(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipeline, "_STALL_SECONDS", 60)
    rates = round_trips.count(outboxes.OURS, [0.5, 1.0])
    assert rates["relay to PostgreSQL"] >= 2
    assert rates["worker to PostgreSQL"] >= 3
    assert min(rates["relay to Redis"], rates["worker to Redis"]) >= 1


def test_checkouts_compares_the_matching_forms(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forms, "LOADS", {"small": forms.Load(events=5, note_bytes=1, statements=2)})
    _heading, *rows = checkouts.compare_forms(outboxes.OURS, "database, task")
    assert [row[0] for row in rows] == ["database, task: small", "no database, task: small"]
