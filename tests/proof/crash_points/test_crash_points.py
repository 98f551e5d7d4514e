"""The proof itself: a slice of it is always tried, and it complains when something is wrong."""

from __future__ import annotations

import subprocess
import sys

import pytest

from pytest_outbox import missing


def prove(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the program in a process of its own, which forks."""
    command = [sys.executable, "-m", "tests.proof.crash_points", "--afresh", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=100)


def test_a_slice() -> None:
    ended = prove("publish", "--quick", "--fate", "killed", "--lanes", "1")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert ": 0 failures" in ended.stdout


@pytest.mark.long
def test_a_larger_slice() -> None:
    ended = prove("handle", "stop", "restored", "--quick")
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["barrier", "pooled"])
def test_postgresql_killed_around_the_barrier(scenario: str) -> None:
    ended = prove(scenario, "--quick", "--lanes", "1")
    if "no pgbouncer" in ended.stdout:
        missing("no pgbouncer: apt-get install pgbouncer")
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("scenario", "sabotage"),
    [
        ("handle", "forgets-duplicates"),
        ("handle", "acknowledges-first"),
        ("barrier", "skips-barrier"),
        ("barrier", "skips-row-check"),
    ],
)
def test_it_complains_about_sabotage(scenario: str, sabotage: str) -> None:
    ended = prove(scenario, "--quick", "--sabotage", sabotage)
    assert ended.returncode == 1, ended.stdout + ended.stderr
    assert "repeat it" in ended.stdout
