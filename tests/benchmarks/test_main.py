"""The ``python -m benchmarks`` command."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.__main__ import main
from benchmarks.harness import measure
from benchmarks.harness.measure import Bench, Measurement

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def _small_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(measure, "POSTGRES_SETTINGS", {"fsync": "off", "shared_buffers": "16MB"})
    monkeypatch.setattr(measure, "VALKEY_SETTINGS", {})


def test_resume_measures_only_the_missing_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "results.json"

    def run(*options: str) -> list[float]:
        monkeypatch.setattr(sys, "argv", ["benchmarks", "relay", "--events", "200", "--json", str(file), *options])
        assert main() == 0
        rows = json.loads(file.read_text())["suites"]["relay"]["sides"]
        [relay] = [row for row in rows if row["what"] == "outbox relay"]
        return list(relay["events_per_second"]["rounds"])

    first = run("--rounds", "1")
    both = run("--rounds", "2", "--resume")
    assert (len(both), both[:1]) == (2, first)
    assert run("--rounds", "2", "--resume") == both
    with pytest.raises(SystemExit, match="2"):
        run("--resume", "--full")
    assert "--full" in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(
    ("options", "rounds", "server_pairs"), [({}, 2, 2), ({"SHARES_SERVERS": True}, 2, 1), ({"MAX_ROUNDS": 1}, 1, 1)]
)
def test_suite_chooses_its_rounds_and_servers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, object], rounds: int, server_pairs: int
) -> None:
    servers = set()

    def run(bench: Bench) -> None:
        servers.add(bench.servers)
        assert bench.measurements == []
        bench.measurements.append(Measurement("row", events=100 + bench.round, seconds=1))

    file = tmp_path / "results.json"
    monkeypatch.setitem(sys.modules, "benchmarks.suites.relay", SimpleNamespace(run=run, **options))
    monkeypatch.setattr(sys, "argv", ["benchmarks", "relay", "--rounds", "2", "--json", str(file)])
    assert main() == 0
    [row] = json.loads(file.read_text())["suites"]["relay"]["sides"]
    assert row["events_per_second"]["rounds"] == [100, 101][:rounds]
    assert len(servers) == server_pairs
