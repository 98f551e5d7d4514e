"""The failure scenarios produce the expected outcomes and report any mismatch."""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from examples.failures import polling, runner
from outbox.embedded import redis_servers
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.tagged_processes import TAG_VARIABLE, tagged_processes
from tests.support.waiting import eventually

COMMAND = [sys.executable, "-m", "examples.failures", "--server"]
#: The (naive, outbox) outcomes by scenario.
OUTCOMES = {
    "brpop": ("1 of 5 lost", "all 5 once"),
    "ack-first": ("1 of 5 lost", "all 5 once"),
    "dedup-mark": ("1 of 5 lost", "all 5 once"),
    "timeout": ("1 of 1 twice", "all 1 once"),
    "eviction": ("100 of 100 lost", "all 100 once"),
    "no-aof": ("5,000 of 5,000 lost", "all 5,000 once"),
    "power-cut": ("100 of 500 lost", "all 500 once"),
    "failover": ("50 of 150 lost", "all 150 once"),
    "restore": ("100 of 200 lost", "all 200 once"),
    "staging": ("30 of 60 lost", "all 60 once"),
    "maxlen": ("903 of 1,006 lost", "all 1,006 once"),
    "acked": ("3 of 10 lost", "all 10 once"),
    "lag": ("1,003 / null", "1,003 / 1,003"),
    "last-id": ("1 of 2 lost", "all 2 once"),
}
#: Redis 8.2 supports XTRIM ACKED, and excludes trimmed entries from the lag.
SERVER_OUTCOMES = {
    "redis8": {"acked": ("ACKED: all 10 once", "all 10 once"), "lag": ("100 / null", "1,003 / 1,003")},
}

pytestmark = pytest.mark.usefixtures("restore_process_state")


@pytest.mark.extended
@pytest.mark.parametrize("server", sorted(redis_servers()))
def test_scenarios_produce_expected_outcomes(server: str) -> None:
    expected, command = OUTCOMES | SERVER_OUTCOMES.get(server, {}), [*COMMAND, server]
    environment = os.environ | {"OUTBOX_LANES": "payments=4", "CONSUMER_SCHEMA": "other"}  # must be ignored
    result = forkserver.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert parse_table(result.stdout.splitlines(), server) == expected
    assert f"All {len(expected)} " in result.stdout


@pytest.mark.long
def test_selected_scenario_produces_its_expected_outcome() -> None:
    result = forkserver.run([*COMMAND, "valkey9", "--only", "ack-first"], cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert parse_table(result.stdout.splitlines(), "valkey9") == {"ack-first": OUTCOMES["ack-first"]}


def parse_table(lines: list[str], name: str) -> dict[str, tuple[str, str]]:
    """Parse one server's result table into (naive, outbox) outcomes by scenario."""
    assert max(map(len, lines)) <= 100
    found = {}
    for title, row in zip(lines[2:-3:2], lines[3:-3:2], strict=True):
        server, naive_expected, naive, expected, outbox, verdict = (cell.strip() for cell in _cells(row))
        assert (server, naive_expected, expected, verdict) == (name, naive, outbox, "ok")
        found[title.partition(":")[0]] = (naive, outbox)
    return found


def _cells(row: str) -> list[str]:
    return [row[0:18], row[18:39], row[39:60], row[60:76], row[76:92], row[92:]]


@pytest.mark.extended
def test_unexpected_outcome_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    (scenario,) = polling.SCENARIOS
    broken = replace(scenario, outbox=scenario.naive)
    assert runner.main(["--server", "valkey9"], [broken]) == 1
    printed = capsys.readouterr()
    assert "1 of 2 lost          all 2 once      1 of 2 lost     DIFFERS" in printed.out
    assert "1 of 1 " in printed.out
    assert "last-id on valkey9" in printed.err


@pytest.mark.extended
def test_failed_crash_injection_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    """A scenario is invalid if its worker exits without crashing."""
    without_crash = replace(runner.SCENARIOS[0], naive=lambda sandbox: str(sandbox.run_until_killed(int)))
    assert runner.main(["--server", "valkey9"], [without_crash]) == 2
    assert "status 0 instead of -9" in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="requires /proc")
def test_interrupted_run_leaves_no_processes() -> None:
    tag = secrets.token_hex(8)  # inherited by all descendants
    with subprocess.Popen(
        [*COMMAND, "valkey9", "--only", "brpop", "--only", "timeout"],
        cwd=ROOT,
        env=os.environ | {TAG_VARIABLE: tag},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as running:
        assert running.stderr is not None
        assert any("brpop on valkey9" in line for line in running.stderr)  # a busy machine logs warnings first
        os.killpg(running.pid, signal.SIGINT)  # Ctrl-C signals the whole process group
        _, errors = running.communicate()
    assert running.returncode == 130, errors
    assert "Traceback" not in errors
    eventually(lambda: not tagged_processes(tag), message="all child processes exit")
