"""Benchmark summaries and tables."""

from __future__ import annotations

from benchmarks.measure import Measurement
from benchmarks.report import summary, table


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
