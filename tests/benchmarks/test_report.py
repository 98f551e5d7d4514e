"""Benchmark summaries and tables."""

from __future__ import annotations

import json
from typing import Any

from benchmarks.harness.measure import Measurement
from benchmarks.reporting import manual, report
from benchmarks.reporting.report import summary, table
from tests.support.paths import ROOT


def test_summary_has_medians_and_per_round_ratios() -> None:
    rounds = [
        [Measurement("hand-written", "baseline", 100, 1.0), Measurement("ours", "", 100, 0.5)],
        [Measurement("ours", "", 100, 0.1), Measurement("hand-written", "baseline", 100, 0.2)],  # faster and reversed
        [Measurement("hand-written", "baseline", 100, 2.0), Measurement("ours", "", 100, 0.5)],
        [Measurement("hand-written", "baseline", 100, 1.0)],  # an interrupted round
    ]
    baseline, ours = summary(rounds)
    assert baseline["events_per_second"] == {"median": 100, "min": 50, "max": 500, "rounds": [100, 500, 50, 100]}
    assert ours["ratio"] == {"median": 2, "min": 2, "max": 4, "rounds": [2, 2, 4]}


def test_table_shows_why_a_variant_was_not_measured() -> None:
    absent = Measurement("absent", "peer", note="cannot be installed")
    lines = table(summary([[Measurement("ours", "", 1000, 1.0, wal_bytes=2000, details={"p99_ms": 2.5}), absent]]))
    assert lines == [
        ["", "per second", "WAL", "p99", "note"],
        ["ours", "1,000", "2 B", "2.5 ms", ""],
        ["absent", "-", "", "", "cannot be installed"],
    ]


def test_manual_omits_resource_columns_and_the_range_of_a_compared_rate() -> None:
    rounds = [
        [Measurement("hand-written", "baseline", 100, seconds), Measurement("ours", "", 100, 0.5, wal_bytes=2000)]
        for seconds in (1.0, 2.0)
    ]
    published = json.loads((ROOT / "docs/reference/benchmarks.json").read_text())
    results = published | {"suites": {"writer": {"sides": summary(rounds), "rounds": 2, "date": "2026-01-31"}}}
    assert "\n".join(manual.markdown(results, "writer")).splitlines()[:4] == [
        "|  | per second | ratio |",
        "|---|---|---|",
        "| hand-written | 75 | 1 |",
        "| ours | 200 | 3 (2 to 4) |",
    ]


def test_manual_has_a_table_with_cpu_time_for_each_group_of_libraries() -> None:
    measurements = [
        Measurement("same: ours", "", 100, 0.5, postgres_cpu=0.01, valkey_cpu=0.01, process_cpu=0.02),
        Measurement("same: peer", "baseline", 200, 2.0, process_cpu=0.16, note="3 lost"),
        Measurement("same: absent", "peer", note="cannot be installed"),
        Measurement("advice: ours", "", 100, 0.25, process_cpu=0.02),
        Measurement("advice: peer", "baseline", 100, 2.0, process_cpu=0.01),
    ]
    published = json.loads((ROOT / "docs/reference/benchmarks.json").read_text())
    suite = {"sides": summary([measurements]), "rounds": 1, "date": "2026-01-31"}
    assert "\n".join(manual.markdown(published | {"suites": {"outboxes": suite}}, "outboxes")).splitlines()[:10] == [
        "| same | per second | ratio | CPU time | note |",
        "|---|---|---|---|---|",
        "| ours | 200 | 2 | 400 µs |  |",
        "| peer | 100 | 1 | 800 µs | 3 lost |",
        "| absent | - |  |  | cannot be installed |",
        "",
        "| advice | per second | ratio | CPU time |",
        "|---|---|---|---|",
        "| ours | 400 | 8 | 200 µs |",
        "| peer | 50 | 1 | 100 µs |",
    ]


def test_manual_compares_the_relay_with_the_control_of_the_same_round() -> None:
    rounds = [
        [
            Measurement("8 ms: alone", "baseline", 100, 1.0),
            Measurement("8 ms: control", "peer", control, 1.0),
            Measurement("8 ms: relay", "", relay, 1.0),
        ]
        for control, relay in [(80, 40), (50, 50), (100, 90)]
    ]
    published = json.loads((ROOT / "docs/reference/benchmarks.json").read_text())
    suite = {"sides": summary(rounds), "rounds": 3, "date": "2026-01-31"}
    lines = list(manual.markdown(published | {"suites": {"flushes": suite}}, "flushes"))
    assert lines[1] == "| 8 ms | 100 | 0.80 (0.50 to 1.00) | 0.50 (0.40 to 0.90) | 0.90 (0.50 to 1.00) |"


def test_publishing_one_suite_keeps_the_others_and_their_environment() -> None:
    published = json.loads((ROOT / "docs/reference/benchmarks.json").read_text())
    suite = published["suites"]["writer"]
    results = published | {"machine": published["machine"] | {"cores": 64}, "suites": {"jobs": suite}}
    merged = report.merge(published, results)
    assert list(manual.setting(merged)) == list(manual.setting(published))
    assert list(manual.markdown(merged, "relay")) == list(manual.markdown(published, "relay"))
    assert " with 64 cores" in list(manual.markdown(merged, "jobs"))[-1]
    assert report.merge(published, results | {"suites": published["suites"]})["machine"]["cores"] == 64


def test_each_table_names_the_library_version_that_it_measured() -> None:
    published = json.loads((ROOT / "docs/reference/benchmarks.json").read_text())
    assert "outbox-consumer" not in "\n".join(manual.setting(published))
    for name, suite in published["suites"].items():
        version = suite.get("environment", published)["versions"]["outbox-consumer"]
        assert f"outbox-consumer {version}" in list(manual.markdown(published, name))[-1]


def steady_suite() -> dict[str, Any]:
    """Three rounds, in which our CPU time is 1.5, 2 and 3 times the baseline's and our latency half of it."""
    rounds = [
        [
            Measurement(f"20 per second: {name}", role, 200, 10.0, wal_bytes=200_000, details=details)
            for name, role, details in [
                ("hand-written", "baseline", {"cpu_ms": base_ms, "p50_ms": 8, "redis_commands": 3}),
                ("outbox-consumer", "", {"cpu_ms": 6, "p50_ms": 4, "redis_commands": 9}),
                ("outbox-consumer, Django", "", {"cpu_ms": 9, "p50_ms": 8, "redis_commands": 9}),
                ("django-reliable-outbox", "peer", {"cpu_ms": 12, "p50_ms": 16, "redis_commands": 3}),
            ]
        ]
        for base_ms in (4, 3, 2)
    ]
    return {"sides": summary(rounds), "rounds": 3, "date": "2026-01-31"}


def test_steady_load_compares_cpu_time_and_latency_instead_of_rates() -> None:
    published = json.loads((ROOT / "docs/reference/benchmarks.json").read_text())
    lines = "\n".join(manual.markdown(published | {"suites": {"steady": steady_suite()}}, "steady")).splitlines()
    assert lines[0] == "|  | CPU | CPU ratio | p50 | latency ratio | WAL | Redis commands |"
    assert lines[3] == "| 20 per second: outbox-consumer | 6 ms | 2 (1.5 to 3) | 4 ms | 0.5 | 1,000 B | 9 |"
    assert lines[7].endswith("django-reliable-outbox is 0.75 (0.75 to 0.75) at 20 per second.")


def test_headline_ratio_is_to_the_best_peer_and_below_one_where_we_are_behind() -> None:
    producers = [
        Measurement("Django: no event", "baseline", 100, 0.1),
        Measurement("Django: `record`", "", 100, 0.125),
        Measurement("Django: django-reliable-outbox", "peer", 100, 0.25),
    ]
    backlogs: dict[str, list[Measurement]] = {"outboxes": [], "jobs": []}
    for _, suite, label in manual._BACKLOG_HEADLINES:
        group, _, _ = label.partition(": ")
        backlogs[suite] += [
            Measurement(label, "", 1200, 1.0),
            Measurement(f"{group}: ours, tuned", "", 9000, 1.0),
            Measurement(f"{group}: slow", "peer", 100, 1.0),
            Measurement(f"{group}: fast", "baseline", 1500, 1.0),
            Measurement(f"{group}: absent", "peer", note="cannot be installed"),
        ]
    suites = {name: {"sides": summary([rows])} for name, rows in (backlogs | {"writer": producers}).items()}
    suites["steady"] = steady_suite() | {"environment": {"versions": {"outbox-consumer": "2.0", "commit": "abc"}}}
    lines = "\n".join(manual.first({"suites": suites, "versions": {"outbox-consumer": "1.0"}})).splitlines()
    assert lines[2].endswith("| 1.25 ms | django-reliable-outbox | 2.50 ms | 2.00 (2.00 to 2.00) |")
    assert "| Tasks | 1,200/s | fast | 1,500/s | 0.80 (0.80 to 0.80) |" in lines
    assert "| Latency, 20 events/s | 8.0 ms | django-reliable-outbox | 16.0 ms | 2.00 (2.00 to 2.00) |" in lines
    assert lines[-1].endswith("with commit abc and outbox-consumer 1.0.")
