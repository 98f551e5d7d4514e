"""A sample of the crash points, and checks that the proof detects sabotage."""

from __future__ import annotations

import subprocess
import sys

import pytest

from pytest_outbox import missing
from tests.support import forkserver

pytestmark = pytest.mark.long


def prove(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the proof in a separate process, because it forks."""
    command = [sys.executable, "-m", "tests.proof.crash_points", "--afresh", "--quick", "--lanes", "1", *arguments]
    return forkserver.run(command, capture_output=True, text=True)


def test_relay_and_consumer_recover_from_kills() -> None:
    result = prove("publish", "handle")
    assert result.returncode == 0, result.stdout + result.stderr
    assert ": 0 failures" in result.stdout


@pytest.mark.extended
def test_delayed_events_are_published_once_and_never_early() -> None:
    result = prove("delayed", "delayed-lost")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.extended
def test_handlers_that_commit_their_own_sessions_recover_from_kills() -> None:
    result = prove("handle-psycopg2", "retry-asyncpg")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    "scenario",
    [
        "barrier",
        *(pytest.param(name, marks=pytest.mark.extended) for name in ("pooled", "pooled-django", "lone-crash-psycopg")),
    ],
)
def test_postgresql_killed_around_the_barrier(scenario: str) -> None:
    result = prove(scenario)
    if "no pgbouncer" in result.stdout:
        missing("no pgbouncer: apt-get install pgbouncer")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.extended
@pytest.mark.parametrize(("scenario", "sabotage"), [("handle", "acknowledges-first"), ("barrier", "skips-row-check")])
def test_sabotage_is_detected(scenario: str, sabotage: str) -> None:
    result = prove(scenario, "--sabotage", sabotage)
    assert result.returncode == 1, result.stdout + result.stderr
    assert f"--only {scenario}:" in result.stdout
