"""The ``python -m benchmarks`` command."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from benchmarks import measure
from benchmarks.__main__ import main


@pytest.mark.extended
def test_resume_measures_only_the_missing_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(measure, "POSTGRES_SETTINGS", {"fsync": "off", "shared_buffers": "16MB"})
    monkeypatch.setattr(measure, "VALKEY_SETTINGS", {})
    file = tmp_path / "results.json"

    def run(*options: str) -> list[float]:
        monkeypatch.setattr(sys, "argv", ["benchmarks", "limits", "--events", "200", "--json", str(file), *options])
        assert main() == 0
        rows = json.loads(file.read_text())["suites"]["limits"]["sides"]
        return next(row["events_per_second"]["rounds"] for row in rows if row["what"].startswith("SELECT 1"))

    first = run("--rounds", "1")
    both = run("--rounds", "2", "--resume")
    assert (len(both), both[:1]) == (2, first)
    assert run("--rounds", "2", "--resume") == both
    with pytest.raises(SystemExit, match="2"):
        run("--resume", "--full")
    assert "--full" in capsys.readouterr().err.splitlines()[-1]
