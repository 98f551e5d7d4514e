"""Benchmark summaries and tables."""

from __future__ import annotations

import json

from benchmarks import backlog, manual, report
from benchmarks.measure import Measurement
from benchmarks.report import summary, table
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


def test_manual_compares_outbox_libraries_in_one_column_per_task() -> None:
    measurements = [
        Measurement("draining: ours", "", 100, 0.5),
        Measurement("draining: peer", "baseline", 100, 1.0, note="3 lost"),
        Measurement("draining: absent", "peer", note="cannot be installed"),
        Measurement("latency: ours, tuned", "", 100, 1.0, details={"p50_ms": 2.5, "p99_ms": 9}),
    ]
    published = json.loads((ROOT / "docs/reference/benchmarks.json").read_text())
    suite = {"sides": summary([measurements]), "rounds": 1, "date": "2026-01-31"}
    assert "\n".join(manual.markdown(published | {"suites": {"outboxes": suite}}, "outboxes")).splitlines()[:6] == [
        "|  | draining | latency |",
        "|---|---|---|",
        "| ours | 200; 2 |  |",
        "| ours, tuned |  | 2.5 ms; 9 ms |",
        "| peer | 100; 1; 3 lost |  |",
        "| absent | cannot be installed |  |",
    ]


def test_publishing_one_suite_keeps_the_others_and_their_environment() -> None:
    published = json.loads((ROOT / "docs/reference/benchmarks.json").read_text())
    suite = published["suites"]["writer"]
    results = published | {"machine": published["machine"] | {"cores": 64}, "suites": {"key_order": suite}}
    merged = report.merge(published, results)
    assert list(manual.setting(merged)) == list(manual.setting(published))
    assert list(manual.markdown(merged, "relay")) == list(manual.markdown(published, "relay"))
    assert " with 64 cores" in list(manual.markdown(merged, "key_order"))[-1]
    assert report.merge(published, results | {"suites": published["suites"]})["machine"]["cores"] == 64


def test_backlog_faults_are_counted() -> None:
    assert backlog.discrepancies([1, 0, 2], 3, ordered=True) == ""
    assert backlog.discrepancies([1000, 0, 1, 1], 4, ordered=True) == "1 lost, 1 repeated, 1 out of order"
