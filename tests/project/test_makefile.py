"""Check which dependencies the Makefile's targets install."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from pytest_outbox import missing
from tests.support.paths import ROOT


@pytest.mark.parametrize(
    ("targets", "installed"),
    [
        ("demo failures demo", [".[embedded]"]),
        ("demo test demo test", [".[embedded]", ".[dev]"]),
        ("test demo", [".[dev]"]),
    ],
)
def test_each_target_installs_what_it_needs_once(targets: str, installed: list[str], tmp_path: Path) -> None:
    if shutil.which("make") is None:
        missing("make is not installed")
    for name in ("Makefile", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    python = tmp_path / ".venv/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text('#!/bin/sh\necho "$@" >> calls\n')
    python.chmod(0o755)
    for target in targets.split():
        # A minimal environment, because an enclosing make passes its variables on.
        subprocess.run(["make", target, f"PYTHON={python}"], cwd=tmp_path, env={"PATH": os.environ["PATH"]}, check=True)
    calls = (tmp_path / "calls").read_text().splitlines()
    assert [call.split()[-1] for call in calls if call.startswith("-m pip install")] == installed
