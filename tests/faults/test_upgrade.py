"""Upgrade from each release under load and roll back, following docs/how-to/upgrade.md."""

from __future__ import annotations

import re
import signal
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

import pytest

from consumer.ledger.schedules import Schedules, tick_id
from outbox.postgres import schema as schemas
from pytest_outbox import missing
from tests.faults.scheduled import after
from tests.support.relay_harness import ROOT, RelayHarness
from tests.support.waiting import eventually

#: The schema revisions of each release, by commit.
RELEASES = {
    "ce8e426": ("outbox_0005", "consumer_0005"),
    "86081b1": ("outbox_0006", "consumer_0005"),
    "2dbd95b": ("outbox_0010", "consumer_0009"),
    "fdce5afd": ("outbox_0014", "consumer_0015"),
    "d14fcc0d": ("outbox_0014", "consumer_0017"),
    "e5d76dee": ("outbox_0014", "consumer_0017"),
}

#: Warnings that indicate no incompatibility: disabled fsync, and retries after a short lock or statement timeout.
HARMLESS_WARNINGS = r"fsync is off|action=(migrate|partition_waits|partition_too_slow)\b"

pytestmark = pytest.mark.long


@pytest.fixture
def release(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Extract the release's packages. They run with the currently installed dependencies."""
    folder = tmp_path_factory.mktemp("release")
    packages = ("outbox", "consumer", "migrations")
    archive = subprocess.run(["git", "archive", commit, *packages], cwd=ROOT, capture_output=True)
    if archive.returncode:
        missing(f"this clone does not have commit {commit}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


class Deployment:
    """Runs processes of both versions against the same servers."""

    def __init__(self, harness: RelayHarness, logs: Path) -> None:
        self.harness, self._logs, self._numbers = harness, logs, count()

    def _spawn(self, version: Path, command: str) -> tuple[subprocess.Popen[bytes], Path]:
        log = self._logs / f"{next(self._numbers)}{'' if version == ROOT else '-release'}"
        process = self.harness.start(
            *command.split(),
            log=log,
            root=version,
            PYTHONPATH=str(ROOT),  # for `tests`; packages in the working directory take precedence
            OUTBOX_REDIS_TIMEOUT_SECONDS="60",
            CONSUMER_REDIS_TIMEOUT_SECONDS="60",
            CONSUMER_BLOCK_SECONDS="0.2",
            CONSUMER_CHECK_SECONDS="0.2",
        )
        return process, log

    def start(self, version: Path, *commands: str) -> list[subprocess.Popen[bytes]]:
        """Run each command in its own process, and wait until all have started."""
        logs = dict(self._spawn(version, command) for command in commands)
        eventually(lambda: all(re.search(r"action=\w+_started", log.read_text()) for log in logs.values()))
        return list(logs)

    def migrate(self, version: Path) -> None:
        for process, _ in [self._spawn(version, f"{package} migrate") for package in ("outbox", "consumer")]:
            assert process.wait(60) == 0, self.output()

    def stop(self, processes: list[subprocess.Popen[bytes]]) -> None:
        for process in processes:
            process.send_signal(signal.SIGTERM)
        assert [process.wait(60) for process in processes] == [0] * len(processes), self.output()

    def revisions(self) -> tuple[str, str]:
        return self.harness.one(
            "SELECT o.version_num, c.version_num FROM public.outbox_schema_version o, public.consumer_schema_version c"
        )

    def wait_for_progress(self) -> None:
        """Wait until new events are recorded, and all events up to those are applied."""
        newest = "SELECT coalesce(max(position), 0) FROM public.outbox"
        before = self.harness.one(newest)
        eventually(lambda: self.harness.one(newest) > before + 10, message="events are recorded", poll_seconds=0.1)
        upto = self.harness.one(newest)
        unprocessed = (
            "SELECT count(*) FROM public.outbox o WHERE position <= %s "
            "AND NOT EXISTS (SELECT FROM public.processed_messages p WHERE p.event_id = o.event_id)"
        )
        eventually(lambda: self.harness.one(unprocessed, upto) == 0, message="events are applied", poll_seconds=0.1)

    def output(self) -> str:
        return "".join(log.read_text() for log in sorted(self._logs.iterdir()))

    def logged_problems(self) -> set[str]:
        """Return logged warnings and errors, except for harmless ones and a spurious shutdown warning of 0.1.0."""
        problems = set()
        for log in self._logs.iterdir():
            known = HARMLESS_WARNINGS + ("|action=not_handed_back" if log.name.endswith("-release") else "")
            lines = re.findall(r"(?: ERROR | WARNING |Traceback).*", log.read_text())
            problems |= {line for line in lines if not re.search(known, line)}
        return problems


@pytest.fixture
def deployment(empty_database_url: str, redis_url: str, prefix: str, tmp_path: Path) -> Iterator[Deployment]:
    with RelayHarness(empty_database_url, redis_url, prefix) as harness:
        harness.make_tables()
        harness.db.execute("CREATE TABLE public.entities (key text PRIMARY KEY, version bigint NOT NULL)")
        yield Deployment(harness, tmp_path)


@pytest.mark.parametrize("commit", RELEASES)
def test_upgrade_and_rollback_under_load(commit: str, deployment: Deployment, release: Path) -> None:
    service = ("outbox relay", "consumer run tests.faults.upgraded:ledger", "tests.faults.upgraded")
    deployment.migrate(release)
    assert deployment.revisions() == RELEASES[commit]
    old = deployment.start(release, *service)
    deployment.wait_for_progress()

    deployment.migrate(ROOT)
    assert deployment.revisions() == (schemas.head("outbox"), schemas.head("consumer"))
    deployment.wait_for_progress()
    deployment.stop(old)  # the release must also start on the new schema
    old = deployment.start(release, *service)
    deployment.wait_for_progress()

    new = deployment.start(ROOT, *service)
    deployment.wait_for_progress()
    deployment.stop(old)
    deployment.wait_for_progress()

    old = deployment.start(release, *service)
    deployment.stop(new)
    deployment.migrate(release)  # must not downgrade the schema
    assert deployment.revisions() == (schemas.head("outbox"), schemas.head("consumer"))
    deployment.wait_for_progress()

    deployment.stop(old[2:])
    eventually(lambda: deployment.harness.violations() == {}, message="all guarantees hold", poll_seconds=0.1)
    assert [process.poll() for process in old[:2]] == [None, None]
    assert deployment.logged_problems() == set()


@pytest.mark.parametrize("commit", ["2dbd95b"])
def test_tick_that_a_release_picks_up_runs_once_on_a_new_worker(deployment: Deployment, release: Path) -> None:
    harness = deployment.harness
    deployment.migrate(ROOT)
    old = deployment.start(release, "consumer run tests.faults.scheduled:before")
    tick = datetime.now(UTC)  # added as by a new worker that stops before it leases the job
    assert Schedules("ledger", "public").advance(harness.db, after.schedules[0], tick, tick, tick)
    eventually(lambda: harness.one("SELECT reason FROM public.message_failures") == "no_handler")

    new = deployment.start(ROOT, "consumer run tests.faults.scheduled:after")
    eventually(lambda: harness.one("SELECT count(*) FROM public.message_failures") == 0)
    deployment.stop(old + new)
    effects = harness.db.execute("SELECT event_id FROM public.effects").fetchall()
    assert effects == [(tick_id("ledger", "interest", tick),)]
