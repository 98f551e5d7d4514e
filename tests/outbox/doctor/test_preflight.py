"""Startup checks of `outbox relay` and `consumer run`."""

from __future__ import annotations

import logging
import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

from outbox import doctor
from outbox.doctor import Finding
from outbox.doctor.preflight import startup_checks
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.errors import NotStarted, SettingsError
from outbox.postgres import schema as schemas
from outbox.retry import Stop
from tests.outbox.installations import install_both
from tests.support import forkserver
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import ROOT, TOPIC, RelayHarness
from tests.support.waiting import eventually

CONSUMER = ("consumer", "run", "tests.support.relay_harness:ledger")
EVICTION = Finding("redis-eviction", "error", "streams are thrown away", "CONFIG SET maxmemory-policy noeviction")
COMMITS = Finding("database-synchronous-commit", "warning", "commits can be lost", "Set it on")
UNAVAILABLE = Finding("redis-unavailable", "error", "Redis is unavailable", "See that it runs")
PASSED = Finding("redis-memory", "ok", "half of it is used", "")
UNSAFE = "?options=-csynchronous_commit%3Doff"
EVICTION_WARNING = "startup check: redis-eviction: maxmemory-policy is allkeys-lru: "


@pytest.fixture(autouse=True)
def short_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.doctor.preflight._INITIAL_DELAY_SECONDS", 0.001)


@pytest.fixture
def harness(database_url: str, own_valkey: Callable[..., ValkeyServer]) -> Iterator[RelayHarness]:
    """Redis with an eviction policy, and PostgreSQL without synchronous commits."""
    server = own_valkey(settings={"maxmemory": "100mb", "maxmemory-policy": "allkeys-lru"})
    with RelayHarness(database_url + UNSAFE, server.url) as instance:
        yield instance


@pytest.fixture
def safe_harness(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer]
) -> Iterator[RelayHarness]:
    postgres = own_postgres(setup=install_both, settings={"fsync": "on"})
    with RelayHarness(postgres.url, own_valkey().url) as instance:
        yield instance


def start_process(harness: RelayHarness, path: Path, *command: str, **environment: str) -> subprocess.Popen[bytes]:
    """Start a process that writes its output to a file."""
    process = forkserver.Child(
        [sys.executable, "-m", *command],
        cwd=ROOT,
        env=os.environ | {"DATABASE_URL": harness.database_url, "REDIS_URL": harness.redis_url} | environment,
        stdout=path.open("wb"),
        stderr=subprocess.STDOUT,
    )
    harness.processes.append(process)
    return process


@pytest.mark.long
@pytest.mark.parametrize("command", [("outbox", "relay"), CONSUMER], ids=" ".join)
def test_unsafe_configuration_is_logged_once_without_blocking(
    harness: RelayHarness, tmp_path: Path, command: tuple[str, ...]
) -> None:
    path = tmp_path / "log"
    process = start_process(harness, path, *command)
    eventually(
        lambda: (
            EVICTION_WARNING in path.read_text() and "startup check: database-synchronous-commit: " in path.read_text()
        )
    )
    assert "-> CONFIG SET maxmemory-policy noeviction" in path.read_text()
    if command != CONSUMER:
        harness.write(1)
        eventually(lambda: harness.length() == 1)
    process.terminate()
    assert process.wait(60) == 0
    assert path.read_text().count(EVICTION_WARNING) == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "environment"),
    [
        (("outbox", "relay", "--strict"), {}),
        (("outbox", "relay"), {"OUTBOX_STRICT": "yes"}),
        ((*CONSUMER, "--strict"), {}),
        (CONSUMER, {"CONSUMER_STRICT": "1"}),
    ],
    ids=["relay --strict", "OUTBOX_STRICT", "run --strict", "CONSUMER_STRICT"],
)
def test_strict_mode_refuses_unsafe_configuration(
    harness: RelayHarness, tmp_path: Path, command: tuple[str, ...], environment: dict[str, str]
) -> None:
    harness.write(1)
    path = tmp_path / "log"
    assert start_process(harness, path, *command, **environment).wait(60) == 78
    (error,) = [line for line in path.read_text().splitlines() if line.startswith("error: not started")]
    assert "redis-eviction: maxmemory-policy is allkeys-lru" in error
    assert "-> CONFIG SET maxmemory-policy noeviction" in error
    assert "database-synchronous-commit: " in error
    assert harness.redis.dbsize() == 0, "nothing was published, and no group made"


@pytest.mark.long
def test_strict_mode_starts_with_safe_configuration(safe_harness: RelayHarness, tmp_path: Path) -> None:
    safe_harness.write(1)
    paths = [tmp_path / "relay", tmp_path / "consumer"]
    processes = [
        start_process(safe_harness, paths[0], "outbox", "relay", "--strict"),
        start_process(safe_harness, paths[1], *CONSUMER, "--strict"),
    ]
    eventually(lambda: safe_harness.length() == 1)
    for process, path in zip(processes, paths, strict=True):
        eventually(lambda path=path: "started" in path.read_text())
        assert "start_checked" in path.read_text()
        assert "WARNING" not in path.read_text()
        process.terminate()
        assert process.wait(60) == 0


@pytest.mark.long
@pytest.mark.parametrize("strict", [False, True], ids=["warns", "strict"])
def test_checks_run_despite_a_redis_outage_at_startup(
    database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path, strict: bool
) -> None:
    """The relay starts and checks Redis once it is available. A strict relay does not start."""
    server = own_valkey(settings={"maxmemory": "100mb", "maxmemory-policy": "allkeys-lru"})
    server.stop()
    path = tmp_path / "log"
    with RelayHarness(database_url + UNSAFE, server.url) as harness:
        harness.write(1)
        process = start_process(harness, path, "outbox", "relay", *(["--strict"] if strict else []))
        if strict:  # the PostgreSQL finding suffices
            assert process.wait(60) == 78
            assert "database-synchronous-commit" in path.read_text()
            return
        message = ("startup check: database-synchronous-commit", "outbox.relay")
        eventually(lambda: all(line in path.read_text() for line in message))
        server.start()
        eventually(lambda: harness.length(TOPIC) == 1, ignoring=(Exception,))
        eventually(lambda: EVICTION_WARNING in path.read_text())
        assert [path.read_text().count(line) for line in (EVICTION_WARNING, message[0])] == [1, 1]


def test_strict_mode_waits_for_unavailable_servers(caplog: pytest.LogCaptureFixture) -> None:
    checks = iter([[UNAVAILABLE, PASSED], [UNAVAILABLE, PASSED], [PASSED]])
    entered = []
    with startup_checks(lambda: next(checks), strict=True, stopping=Stop()):
        entered.append(next(checks, None))
    assert entered == [None], "all three checks ran first"
    actions = [record.action for record in caplog.records]  # type: ignore[attr-defined]
    assert actions.count("start_waits") == 1


def test_strict_mode_refuses_without_waiting_for_other_servers() -> None:
    message = r"database-synchronous-commit: commits can be lost -> Set it on"
    with (
        pytest.raises(NotStarted, match=message),
        startup_checks(lambda: [UNAVAILABLE, COMMITS], strict=True, stopping=Stop()),
    ):
        pytest.fail("was entered")


def test_shutdown_interrupts_the_wait() -> None:
    stopping = Stop()
    threading.Timer(0.01, stopping.set).start()
    with startup_checks(lambda: [UNAVAILABLE], strict=True, stopping=stopping):
        assert stopping.is_set()


def test_each_finding_is_logged_once_across_retries(caplog: pytest.LogCaptureFixture) -> None:
    checks = iter([[UNAVAILABLE, COMMITS], [UNAVAILABLE, COMMITS], [COMMITS, EVICTION]])
    done = threading.Event()

    def check() -> list[Finding]:
        found = next(checks)
        if EVICTION in found:
            done.set()
        return found

    with caplog.at_level(logging.INFO, logger="outbox"), startup_checks(check, strict=False, stopping=Stop()):
        assert done.wait(60)
        eventually(lambda: len(caplog.records) >= 2)
    message: list[Any] = [getattr(record, "code", None) for record in caplog.records]
    assert message == [COMMITS.code, EVICTION.code]


def test_failing_check_does_not_stop_the_process(caplog: pytest.LogCaptureFixture) -> None:
    with startup_checks(lambda: [][0], strict=False, stopping=Stop()):
        eventually(
            lambda: [record for record in caplog.records if getattr(record, "action", "") == "start_check_failed"]
        )


@pytest.mark.long
@pytest.mark.parametrize("command", [("outbox", "relay"), CONSUMER], ids=" ".join)
def test_services_warn_of_unknown_variables(harness: RelayHarness, tmp_path: Path, command: tuple[str, ...]) -> None:
    path = tmp_path / "log"
    process = start_process(harness, path, *command, OUTBOX_CHECK_SECOND="1")
    eventually(lambda: "started" in path.read_text())
    process.terminate()
    assert process.wait(60) == 0
    line = "WARNING outbox: unknown environment variable OUTBOX_CHECK_SECOND; did you mean OUTBOX_CHECK_SECONDS?"
    line += " action=unknown_variable\n"
    assert path.read_text().count(line) == 1


@pytest.mark.long
@pytest.mark.parametrize("package", ["outbox", "consumer"])
def test_commands_warn_of_unknown_variables_and_print_the_version(package: str) -> None:
    def run(*arguments: str) -> tuple[str, str]:
        environment = os.environ | {f"{package.upper()}_SCHEMAS": "x"}
        command = [sys.executable, "-m", package, *arguments]
        done = forkserver.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, check=True)
        return done.stdout, done.stderr

    out, err = run("migrate", "--sql")
    assert "CREATE TABLE" in out
    name = package.upper()
    assert err == f"unknown environment variable {name}_SCHEMAS; did you mean {name}_SCHEMA?\n"
    assert run("--version") == (f"outbox-consumer {version('outbox-consumer')}\n", "")


def refusals(harness: RelayHarness, folder: Path, *commands: tuple[str, ...]) -> list[str]:
    """Return the last output line of each failing command."""
    files = [folder / str(number) for number in range(len(commands))]
    processes = [start_process(harness, file, *command) for file, command in zip(files, commands, strict=True)]
    assert [process.wait(60) for process in processes] == [1] * len(commands)
    return [file.read_text().splitlines()[-1] for file in files]


@pytest.mark.long
def test_a_postgresql_that_is_too_old_is_refused(
    database_url: str, redis_url: str, prefix: str, tmp_path: Path
) -> None:
    """A proxy rewrites the reported version. `make matrix` uses a real old server."""
    with (
        Proxy(port_of(database_url)) as proxy,
        RelayHarness(through(proxy, database_url), redis_url, prefix) as harness,
    ):
        major = harness.db.info.server_version // 10_000
        proxy.lies = {f"server_version\0{major}".encode(): b"server_version\x0013"}
        output = refusals(
            harness, tmp_path, ("outbox", "relay"), CONSUMER, ("outbox", "migrate"), ("consumer", "migrate")
        )
        assert all(re.match(r"error: DATABASE_URL.*PostgreSQL 13.*14 to 18", line) for line in output)
        found = {finding.code: finding for finding in doctor.examine(harness.settings())}
        assert found["schema-revision"].level == "error"
        with harness.connect() as connection, pytest.raises(SettingsError, match="PostgreSQL 13"):
            schemas.check_revision(connection, "outbox", "public")


@pytest.mark.long
def test_a_redis_that_is_too_old_is_refused(database_url: str, redis_url: str, prefix: str, tmp_path: Path) -> None:
    with Proxy(port_of(redis_url)) as proxy, RelayHarness(database_url, through(proxy, redis_url), prefix) as harness:
        proxy.lies = {f"redis_version:{major}.".encode(): b"redis_version:6." for major in (7, 8)}
        for line in refusals(harness, tmp_path, ("outbox", "relay"), CONSUMER):
            assert re.fullmatch(r"error: REDIS_URL.*Redis 6\..*", line)


@pytest.mark.long
def test_accepts_redis_with_a_non_utf8_directory(
    database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    """INFO includes paths as raw bytes."""
    server = own_valkey(data_dir=tmp_path / os.fsdecode(b"caf\xe9"))
    with RelayHarness(database_url, server.url) as harness:
        harness.write(1)
        assert harness.relay().run_once().published == 1
        assert len(harness.consume()) == 1


def test_check_that_outlasts_the_service_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    """Its records would follow the error that ended the service, which users expect on the last line."""
    started, ended, threads = threading.Event(), threading.Event(), []

    def check():
        threads.append(threading.current_thread())
        started.set()
        ended.wait(60)
        return []

    caplog.set_level("INFO", "outbox.startup")
    with startup_checks(check, strict=False, stopping=Stop()):
        assert started.wait(60)
    ended.set()
    threads[0].join(60)
    assert [record for record in caplog.records if record.name == "outbox.startup"] == []


@pytest.mark.parametrize("code", ["consumer-gap", "default-partition-missing"])
def test_strict_mode_logs_an_error_with_which_delivery_works(code: str, caplog: pytest.LogCaptureFixture) -> None:
    """A gap, for example, is filled only by a running consumer."""
    with startup_checks(lambda: [Finding(code, "error", "what", "do")], strict=True, stopping=Stop()):
        assert [(record.action, record.code) for record in caplog.records] == [("start_danger", code)]  # type: ignore[attr-defined]
