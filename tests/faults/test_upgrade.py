"""Each release is upgraded to this version under load, and taken back, as docs/how-to/upgrade.md says."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from outbox.postgres import schema as schemas
from tests.support.relay_harness import ROOT, RelayHarness
from tests.support.waiting import eventually

#: The schema revisions of each release, by commit.
RELEASES = {"ce8e426": ("outbox_0005", "consumer_0005"), "86081b1": ("outbox_0006", "consumer_0005")}

pytestmark = pytest.mark.long


@pytest.fixture
def release(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The release's packages; those that they need have not changed since."""
    folder = tmp_path_factory.mktemp("release")
    packages = ("outbox", "consumer", "migrations")
    packed = subprocess.run(["git", "archive", commit, *packages], cwd=ROOT, capture_output=True)
    if packed.returncode:
        pytest.skip(f"this clone does not have commit {commit}")
    subprocess.run(["tar", "-x", "-C", folder], input=packed.stdout, check=True)
    return folder


class Deploy:
    """Processes of either version, which have the same servers."""

    def __init__(self, bench: RelayHarness, logs: Path) -> None:
        self.bench, self._logs, self._numbers = bench, logs, count()

    def start(self, version: Path, *commands: str) -> list[subprocess.Popen[bytes]]:
        """Each command by a process of its own."""
        path = os.pathsep.join(
            [str(ROOT), os.environ.get("PYTHONPATH", "")]
        )  # for the tests; its own folder goes before
        return [
            self.bench.start(
                *command.split(), log=self._logs / f"{next(self._numbers)}{'' if version == ROOT else '-release'}", root=version, PYTHONPATH=path,
                CONSUMER_BLOCK_SECONDS="0.2", CONSUMER_CHECK_SECONDS="0.2",
            )
            for command in commands
        ]  # fmt: skip

    def migrate(self, version: Path) -> None:
        for process in self.start(version, "outbox migrate", "consumer migrate"):
            assert process.wait(60) == 0, self.said()

    def end(self, processes: list[subprocess.Popen[bytes]]) -> None:
        for process in processes:
            process.send_signal(signal.SIGTERM)
        assert [process.wait(30) for process in processes] == [0] * len(processes), self.said()

    def revisions(self) -> tuple[str, str]:
        return self.bench.one(
            "SELECT o.version_num, c.version_num FROM public.outbox_schema_version o, public.consumer_schema_version c"
        )

    def flows(self) -> None:
        """What is recorded from now on is applied soon, and all before it."""
        newest = "SELECT coalesce(max(position), 0) FROM public.outbox"
        before = self.bench.one(newest)
        eventually(lambda: self.bench.one(newest) > before + 100, 60, "events are recorded")
        upto = self.bench.one(newest)
        left = (
            "SELECT count(*) FROM public.outbox o WHERE position <= %s "
            "AND NOT EXISTS (SELECT FROM public.processed_messages p WHERE p.event_id = o.event_id)"
        )
        eventually(lambda: self.bench.one(left, upto) == 0, 60, "what was recorded is applied")

    def said(self) -> str:
        return "".join(log.read_text() for log in sorted(self._logs.iterdir()))

    def complaints(self) -> set[str]:
        """But for what is so in tests, and what version 0.1.0 says at times when it is stopped, though it has handed back all."""
        found = set()
        for log in self._logs.iterdir():
            known = "fsync is off|action=not_handed_back" if log.name.endswith("-release") else "fsync is off"
            lines = re.findall(r"(?: ERROR | WARNING |Traceback).*", log.read_text())
            found |= {line for line in lines if not re.search(known, line)}
        return found


@pytest.fixture
def deploy(empty_database_url: str, redis_url: str, prefix: str, tmp_path: Path) -> Iterator[Deploy]:
    with RelayHarness(empty_database_url, redis_url, prefix) as bench:
        bench.make_tables()
        bench.db.execute("CREATE TABLE public.entities (key text PRIMARY KEY, version bigint NOT NULL)")
        yield Deploy(bench, tmp_path)


@pytest.mark.parametrize("commit", RELEASES)
def test_a_release_is_upgraded_under_load_and_taken_back(commit: str, deploy: Deploy, release: Path) -> None:
    service = ("outbox relay", "consumer run tests.faults.upgraded:ledger", "tests.faults.upgraded")
    deploy.migrate(release)
    assert deploy.revisions() == RELEASES[commit]
    old = deploy.start(release, *service)
    deploy.flows()

    deploy.migrate(ROOT)
    assert deploy.revisions() == (schemas.head("outbox"), schemas.head("consumer"))
    deploy.flows()
    deploy.end(old)  # as somebody restarts them
    old = deploy.start(release, *service)
    deploy.flows()

    new = deploy.start(ROOT, *service)
    deploy.flows()
    deploy.end(old)
    deploy.flows()

    old = deploy.start(release, *service)
    deploy.end(new)
    deploy.migrate(release)  # which leaves the tables as they are
    assert deploy.revisions() == (schemas.head("outbox"), schemas.head("consumer"))
    deploy.flows()

    deploy.end(old[2:])
    eventually(lambda: deploy.bench.violations() == {}, 30, "every promise is kept")
    assert [process.poll() for process in old[:2]] == [None, None]
    assert deploy.complaints() == set()
