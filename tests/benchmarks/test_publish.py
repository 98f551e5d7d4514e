"""Only ratios from enough rounds are published."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks.__main__ import SUITES
from benchmarks.harness.measure import Measurement
from benchmarks.reporting import publish, report

STEADY_DETAILS = {"cpu_ms": 3, "p50_ms": 2}


@pytest.fixture
def published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(publish, "DOCS", tmp_path)
    monkeypatch.setattr(publish, "PUBLISHED", tmp_path / "published.json")
    monkeypatch.setattr(sys, "argv", ["publish", str(tmp_path / "results.json")])
    return publish.PUBLISHED


def publish_rounds(rounds: list[list[Measurement]]) -> None:
    Path(sys.argv[1]).write_text(json.dumps({"suites": {"suite": {"sides": report.summary(rounds)}}}))
    publish.main()


@pytest.mark.parametrize("details", [{}, STEADY_DETAILS], ids=["backlog", "steady"])
def test_ratio_needs_three_rounds(published: Path, details: dict[str, Any]) -> None:
    baseline = Measurement("hand-written", "baseline", 100, 1.0, details=details)
    complete = [baseline, Measurement("ours", "", 100, 0.5, details=details)]
    interrupted = [baseline]
    with pytest.raises(SystemExit, match=r"fewer than 3 rounds:\n  suite: ours\n"):
        publish_rounds([complete, complete, interrupted])
    assert not published.exists()
    publish_rounds([complete] * 3)
    assert list(json.loads(published.read_text())["suites"]) == ["suite"]


def test_figure_without_a_ratio_needs_one_round(published: Path) -> None:
    publish_rounds([[Measurement("idle", "", 100, 60.0)]])
    assert published.exists()


def test_manual_has_every_suite_with_enough_rounds() -> None:
    results = json.loads(publish.PUBLISHED.read_text())
    assert results["suites"].keys() == set(SUITES)
    assert report.unsupported_ratios(results) == []
