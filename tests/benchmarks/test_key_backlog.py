"""Run the key backlog suite at a small size."""

from __future__ import annotations

import pytest

from benchmarks import key_backlog, report
from benchmarks.measure import Bench

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def _default_gc(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tuning would affect later tests in this process."""
    monkeypatch.setattr(key_backlog, "tune_gc", lambda: None)


def test_rows_are_compared_with_on_batch_and_the_smaller_backlog(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_backlog, "_GROUPS", (("blocked", 1), ("hot", 2)))
    bench.events = 20
    key_backlog.run(bench)
    rates = {measurement.label: measurement.rate for measurement in bench.measurements}
    rows = {row["what"]: row for row in report.summary([bench.measurements])}
    assert len(rows) == 7
    for step in (
        "blocked key, concurrency 1: park",
        "blocked key, concurrency 1: release",
        "hot key, concurrency 2: park",
    ):
        small, large = f"{step} 2", f"{step} 20"
        assert rows[large]["ratio"]["median"] == pytest.approx(rates[large] / rates["on_batch handler"], rel=0.01)
        assert rows[large]["relative_cost"] == pytest.approx(rates[small] / rates[large], rel=0.01)
        assert rows[large]["peak_resident_mb"] > 10


def test_a_stalled_step_fails_at_its_deadline(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_backlog, "TOPIC", "unread")
    monkeypatch.setattr(key_backlog, "_DEADLINE_SECONDS", 0.0)
    with pytest.raises(AssertionError, match=r"waited \d+ s for"):
        key_backlog.run(bench)
