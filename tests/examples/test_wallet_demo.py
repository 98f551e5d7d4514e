"""The wallet demo produces the expected values, reports mismatches and cleans up."""

from __future__ import annotations

import io
import os
import re
import secrets
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import psycopg
import pytest
import redis

from examples.wallet import demo, sandbox
from examples.wallet.report import Report, riyal
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.tagged_processes import TAG_VARIABLE, tagged_processes
from tests.support.waiting import eventually

CHECK = re.compile(r"  (?P<label>.+?) \.+ expected (?P<expected>\S+) +actual (?P<actual>\S+) +(?P<verdict>\S+)")
DEMO = [sys.executable, "-m", "examples.wallet"]

# The demo starts two servers and about fifteen processes, which is slow on a saturated machine.
pytestmark = [pytest.mark.usefixtures("restore_process_state"), pytest.mark.timeout(600)]


@pytest.fixture(autouse=True)
def _fork_child_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start the demo's children from the fork server, because imports dominate their run time."""
    monkeypatch.setattr(sandbox, "subprocess", SimpleNamespace(**vars(subprocess) | {"Popen": forkserver.Child}))


@pytest.mark.long
def test_demo_produces_expected_values(capfd: pytest.CaptureFixture[str]) -> None:
    status = demo.main([])
    output, errors = capfd.readouterr()
    assert status == 0, output + errors
    checks = [found.groupdict() for found in CHECK.finditer(output)]
    assert [check for check in checks if check["expected"] != check["actual"] or check["verdict"] != "ok"] == []
    assert f"All {len(checks)} " in output
    balances = [check["actual"] for check in checks if check["label"].startswith("balance")]
    assert balances == ["350.00", "200.00", "250.00", "250.00"]
    actual = {check["label"]: check["actual"] for check in checks}  # the last check with each label wins
    for label, value in {
        "rows in processed_messages": "5",
        "pending deliveries": "0",
        "rows changed, 1st time": "1",
        "rows changed, 2nd time": "0",
        "left in stock, 1st time": "9",
        "left in stock, 2nd time": "8",
        "signal that killed the relay": "9",
        "payments in the stream, each once": "5",
        "city": "Riyadh",
        "addresses of the deleted customer": "0",
        "events applied": "9",
        "events stale": "2",
    }.items():
        assert actual[label] == value, label
    assert errors == ""
    assert max(map(len, output.splitlines())) <= 100


@pytest.mark.long
def test_demo_cleans_up_external_servers(
    database_url: str, redis_url: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("REDIS_URL", redis_url.replace("redis://", "valkey://"))
    monkeypatch.setenv("OUTBOX_LANES", "payments=4")  # must be ignored
    suffix = secrets.token_hex(4)  # distinguishes this demo's keys from those of concurrent tests
    monkeypatch.setattr(sandbox, "secrets", SimpleNamespace(token_hex=lambda _: suffix))
    with redis.Redis.from_url(redis_url) as client, psycopg.connect(database_url) as connection:
        assert demo.main(["--url-from-environment"], [demo.end_to_end]) == 0, capsys.readouterr()
        assert client.keys(f"wallet_demo_{suffix}*") == []
        databases = "SELECT datname FROM pg_database WHERE starts_with(datname, %s)"
        assert connection.execute(databases, [f"wallet_demo_{suffix}"]).fetchall() == []
        assert connection.execute("SELECT to_regclass('wallet')").fetchone() == (None,)


@pytest.mark.long
def test_without_the_ledger_the_demo_fails(
    database_url: str, redis_url: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("REDIS_URL", redis_url)
    without_ledger = partial(demo.dedup_table, module="examples.wallet.naive", consumer="simple")
    assert demo.main(["--url-from-environment"], [without_ledger]) == 1
    checks = {found["label"]: found.groupdict() for found in CHECK.finditer(capsys.readouterr().out)}
    assert checks["balance"] == {"label": "balance", "expected": "250.00", "actual": "350.00", "verdict": "DIFFERS"}
    assert checks["rows in processed_messages"]["verdict"] == "DIFFERS"


@pytest.mark.parametrize("missing", ["DATABASE_URL", "REDIS_URL"])
def test_missing_url_variable_is_reported(
    missing: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DATABASE_URL", "unused")
    monkeypatch.setenv("REDIS_URL", "unused")
    monkeypatch.delenv(missing)
    assert demo.main(["--url-from-environment"]) == 2
    assert missing in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="requires /proc")
@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_interrupted_demo_leaves_no_processes(number: signal.Signals, status: int) -> None:
    tag = secrets.token_hex(8)  # inherited by all descendants
    with subprocess.Popen(
        DEMO,
        cwd=ROOT,
        env={**os.environ, TAG_VARIABLE: tag},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as running:
        assert running.stdout is not None
        for line in running.stdout:
            if "c2 takes over" in line:  # both servers and a consumer are running
                break
        assert len(tagged_processes(tag)) > 3
        if number is signal.SIGINT:
            os.killpg(running.pid, number)  # Ctrl-C signals the whole process group
        else:
            running.send_signal(number)
        _, errors = running.communicate()
    assert running.returncode == status, errors
    assert "Traceback" not in errors
    eventually(lambda: not tagged_processes(tag), message="all child processes exit")


@pytest.mark.long
def test_each_service_has_only_its_own_tables(postgres_url: str, redis_url: str) -> None:
    names = ["address", "customer", "outbox", "payment", "processed_messages", "wallet"]
    tables = "SELECT array_agg(tablename::text ORDER BY tablename) FROM pg_tables WHERE tablename = ANY(%s)"
    with sandbox.open_sandbox(postgres_url, redis_url) as services:
        assert services.payments.value(tables, names) == ["customer", "outbox", "payment"]
        assert services.wallets.value(tables, names) == ["address", "processed_messages", "wallet"]


def test_report_counts_mismatches() -> None:
    out = io.StringIO()
    report = Report(out)
    assert report.summary() == 1, "nothing was checked"
    assert report.check("same", expected=1, actual=1)
    assert report.summary() == 0
    assert not report.check("other", expected="250.00", actual="350.00")
    assert report.summary() == 1
    assert "expected 250.00   actual 350.00   DIFFERS" in out.getvalue()
    assert "1 of 2 values differ: other" in out.getvalue()


def test_amounts_are_shown_in_riyal() -> None:
    assert [riyal(halala) for halala in (0, 5, 5000, 35000)] == ["0.00", "0.05", "50.00", "350.00"]
