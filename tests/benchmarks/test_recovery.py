"""The ``recovery`` suite's audit, and a short run of the suite."""

from __future__ import annotations

import pytest

from benchmarks.harness.audit import Effect, Sent, audit
from benchmarks.reporting import manual, report
from benchmarks.suites import recovery


def two_versions(kind: str) -> list[Sent]:
    return [Sent(1, kind, "a", at=10), Sent(2, kind, "a", at=11)]


def test_delay_runs_from_the_later_of_the_commit_and_the_end_of_the_outage() -> None:
    sent = [Sent(1, "plain", "a", at=1), Sent(2, "plain", "b", at=10), Sent(3, "task", "c", at=21)]
    result = audit(sent, [Effect(1, at=99), Effect(2, at=22), Effect(3, at=24)])
    assert result.longest_delays(began=5, ended=20) == {"plain": 2, "task": 3}
    assert (result.missing, result.doubled, result.out_of_order) == ([], 0, 0)


@pytest.mark.parametrize(("kind", "missing"), [("key", 1), ("latest", 0)])
def test_newer_version_replaces_an_event_only_under_order_latest(kind: str, missing: int) -> None:
    assert len(audit(two_versions(kind), [Effect(2, at=12)]).missing) == missing


@pytest.mark.parametrize(("kind", "out_of_order"), [("plain", 0), ("key", 1), ("latest", 1)])
def test_doubled_and_reordered_effects_are_counted(kind: str, out_of_order: int) -> None:
    result = audit(two_versions(kind), [Effect(2, at=12), Effect(1, at=13), Effect(2, at=14)])
    assert (result.doubled, result.out_of_order) == (1, out_of_order)


@pytest.mark.extended
def test_faults_are_measured_and_tabulated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "_SERVER_OUTAGE_SECONDS", 0)
    monkeypatch.setattr(recovery, "_AFTERMATH_SECONDS", 0)
    measurements = list(recovery.measure("standalone", ["only relay killed", "Redis restarted", "Redis failover"]))
    results = {"suites": {"recovery": {"sides": report.summary([measurements]), "date": ""}}, "versions": {}}
    monkeypatch.setattr(manual, "setting", lambda _: [])
    heading, *rows, _ = manual.markdown(results, "recovery")
    assert heading.startswith("|  | standalone |")
    assert [row.split(" | ")[0] for row in rows] == ["| only relay killed", "| Redis restarted"]
