"""Run the snippets in the side effects and idempotency guides."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import psycopg
import pytest

from consumer import first_time
from pytest_outbox import missing
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.snippets import shown
from tests.support.waiting import eventually

PAGE = (ROOT / "docs/how-to/idempotency.md").read_text()


@pytest.mark.extended
def test_effects_examples_run(database_url: str, redis_url: str, prefix: str) -> None:
    script = shown("examples/effects/README.md", "run")
    with ExitStack() as stack:
        free = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(2)]
    for written, port in zip(("8025", "8026"), free, strict=True):
        assert written in script
        script = script.replace(written, str(port))
    assert "`kill $(jobs -p)`" in (ROOT / "examples/effects/README.md").read_text()
    environment = os.environ | {
        "DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }  # fmt: skip
    with psycopg.connect(database_url) as connection:  # start from an empty database
        connection.execute("DROP SCHEMA public CASCADE")
        connection.execute("CREATE SCHEMA public")
    shell = subprocess.Popen(
        ["bash", "-c", f"{script}\nread\nkill $(jobs -p)\nwait"], cwd=ROOT, env=environment, text=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True,
    )  # fmt: skip
    try:
        assert shell.stdin is not None
        assert shell.stdout is not None
        expected, output = {"mail to ali@example.com: Receipt for order", "/charges {", "/payouts {"}, ""
        for line in shell.stdout:
            output += line
            expected = {start for start in expected if not line.startswith(start)}
            if not expected:
                break
        assert not expected, output
        # The mock servers must respond before they are stopped.
        eventually(lambda: _completed(environment) == {"mail": 1, "charges": 1})
        shell.stdin.write("\n")
        shell.stdin.flush()
        shell.stdout.read()  # blocks until every process exits
        shell.wait(30)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    with psycopg.connect(database_url) as connection:
        counted = connection.execute(
            "SELECT (SELECT count(*) FROM effects_orders), (SELECT count(*) FROM effects_charges), "
            "(SELECT count(*) FROM effects_payouts WHERE status = 'paid')"
        )
        assert counted.fetchone() == (1, 1, 1)


def _completed(environment: dict[str, str]) -> dict[str, int]:
    command = [sys.executable, "-m", "outbox", "queues", "--json"]
    queues = forkserver.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True)
    return {queue["queue"]: queue["kept"].get("completed", 0) for queue in json.loads(queues.stdout)}


@pytest.mark.extended
def test_idempotency_example_runs(database_url: str) -> None:
    if shutil.which("curl") is None:
        missing("curl is not installed")
    script = shown("examples/idempotency/README.md", "run")
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        script = script.replace("8000", str(free.getsockname()[1]))
    environment = os.environ | {
        "DATABASE_URL": database_url.replace("postgresql://", "postgresql+psycopg://"),
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
    }
    shell = subprocess.Popen(
        ["bash", "-c", f"{script}\nkill %1\nwait"], cwd=ROOT, env=environment, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True,
    )  # fmt: skip
    try:
        output, _ = shell.communicate()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    assert output.count("\nHTTP/1.1 201 Created\n") == 2, output
    assert output.count('{"wallet_id":"w1","balance_cents":5000}') == 2, output
    assert output.lower().count("idempotency-replayed: true") == 1, output
    assert output.endswith("1\n0\n"), output


def test_cleanup_deletes_only_expired_keys_in_its_scope(database_url: str) -> None:
    with psycopg.connect(database_url) as connection:
        for scope, key, days in (
            ("payment-webhooks", "old", 91), ("payment-webhooks", "new", 89), ("close-books", "old", 91)
        ):  # fmt: skip
            assert first_time(connection, scope, key)
            connection.execute(
                "UPDATE processed_messages SET processed_at = now() - make_interval(days => %s) "
                "WHERE processed_at = now()",
                (days,),
            )
        assert connection.execute(shown("docs/how-to/idempotency.md", "delete").encode()).rowcount == 1
        assert first_time(connection, "payment-webhooks", "old")
        assert not first_time(connection, "payment-webhooks", "new")


def test_first_time_needs_the_documented_privileges(database_url: str, prefix: str) -> None:
    assert "needs `SELECT` and `INSERT` on `processed_messages`" in PAGE
    role = prefix.rstrip(":")
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute(f"CREATE ROLE {role}".encode())
        try:
            for privilege, message in (("INSERT", "permission denied"), ("SELECT", None)):
                connection.execute(f"GRANT {privilege} ON processed_messages TO {role}".encode())
                with connection.transaction(force_rollback=True):
                    connection.execute(f"SET LOCAL ROLE {role}".encode())
                    if message is None:
                        assert first_time(connection, "a", "b")
                    else:
                        with pytest.raises(psycopg.errors.InsufficientPrivilege, match=message):
                            first_time(connection, "a", "b")
        finally:
            connection.execute(f"DROP OWNED BY {role}; DROP ROLE {role}".encode())
