"""Upgrade from each release, and run beside the previous one, following docs/how-to/upgrade.md."""

from __future__ import annotations

import re
import signal
import subprocess
from collections.abc import Iterator
from datetime import timedelta
from itertools import count, permutations, product
from pathlib import Path
from typing import NamedTuple

import pytest

from outbox.postgres import schema as schemas
from pytest_outbox import missing
from tests.faults.versioned import LATEST_TYPES, NEXT_TYPE, TOPIC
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
    "f21d2eee": ("outbox_0015", "consumer_0019"),
    "99e12181": ("outbox_0016", "consumer_0019"),
    "79d3a988": ("outbox_0018", "consumer_0020"),
    "22e96207": ("outbox_0021", "consumer_0021"),
    "11a76b44": ("outbox_0028", "consumer_0028"),
}
#: The only release that can run on the current schema.
PREVIOUS = "11a76b44"
#: Releases that CI omits, because the next one has the same revisions.
EXTENDED = {"d14fcc0d"}

#: Warnings that indicate no incompatibility: disabled fsync, and retries after a short lock or statement timeout.
HARMLESS_WARNINGS = r"fsync is off|action=(migrate|partition_waits|partition_too_slow)\b"

pytestmark = pytest.mark.long


def release_case(commit: str, *values: object) -> object:
    """Return a test's parameters. The cases of a release run in one process, which imports the release only once."""
    extended = [pytest.mark.extended] if commit in EXTENDED else []
    return pytest.param(commit, *values, marks=[pytest.mark.xdist_group(f"release-{commit}"), *extended])


@pytest.fixture
def release(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Extract the release's packages. They run with the currently installed dependencies.

    The tests of one process share the folder, and with it the bytecode and the fork server.
    """
    folder = tmp_path_factory.getbasetemp() / f"release-{commit}"
    if folder.exists():
        return folder
    packages = ("outbox", "consumer", "migrations")
    archive = subprocess.run(["git", "archive", commit, *packages], cwd=ROOT, capture_output=True)
    if archive.returncode:
        missing(f"this clone does not have commit {commit}")
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


class Deployment:
    """Runs processes of both versions against the same servers."""

    def __init__(self, harness: RelayHarness, logs: Path) -> None:
        self.harness, self._logs, self._numbers = harness, logs, count()

    def _spawn(self, version: Path, command: str, **environment: str) -> tuple[subprocess.Popen[bytes], Path]:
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
            **environment,
        )
        return process, log

    def start(self, version: Path, *commands: str, **environment: str) -> list[subprocess.Popen[bytes]]:
        """Run each command in its own process, and wait until all have started."""
        logs = dict(self._spawn(version, command, **environment) for command in commands)
        eventually(lambda: all(re.search(r"action=\w+_started", log.read_text()) for log in logs.values()))
        return list(logs)

    def run(self, version: Path, command: str) -> None:
        process, log = self._spawn(version, command)
        assert process.wait(60) == 0, log.read_text()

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


SERVICE = ("outbox relay", "consumer run tests.faults.upgraded:ledger", "tests.faults.upgraded")
OLDER = [release_case(each) for each in RELEASES if each != PREVIOUS]


@pytest.mark.parametrize("commit", OLDER)
def test_stopped_site_is_migrated_with_its_backlog(commit, deployment, release):
    harness = deployment.harness
    deployment.migrate(release)
    assert deployment.revisions() == RELEASES[commit]
    relay, worker, producer = deployment.start(release, *SERVICE)
    deployment.wait_for_progress()

    # Leave events that are published but not applied, and then events that are not published.
    recorded = "SELECT count(*) FROM public.outbox"
    for process in worker, relay:
        deployment.stop([process])
        backlog_end = harness.one(recorded) + 10
        eventually(lambda end=backlog_end: harness.one(recorded) > end, poll_seconds=0.1)
    deployment.stop([producer])
    events = "SELECT event_id, key, version, data FROM public.outbox ORDER BY position"
    stored = harness.db.execute(events).fetchall()

    deployment.migrate(ROOT)
    assert deployment.revisions() == (schemas.head("outbox"), schemas.head("consumer"))
    assert harness.db.execute(events).fetchall() == stored
    relay, worker, producer = deployment.start(ROOT, *SERVICE)
    deployment.wait_for_progress()

    deployment.stop([producer])
    eventually(lambda: harness.violations() == {}, message="all guarantees hold", poll_seconds=0.1)
    assert [relay.poll(), worker.poll()] == [None, None]
    assert deployment.logged_problems() == set()


@pytest.mark.parametrize("commit", [release_case(PREVIOUS)])
def test_upgrade_and_rollback_under_load(commit: str, deployment: Deployment, release: Path) -> None:
    deployment.migrate(release)
    assert deployment.revisions() == RELEASES[commit]
    old = deployment.start(release, *SERVICE)
    deployment.wait_for_progress()

    deployment.migrate(ROOT)
    assert deployment.revisions() == (schemas.head("outbox"), schemas.head("consumer"))
    deployment.wait_for_progress()
    deployment.stop(old)  # the release must also start on the new schema
    old = deployment.start(release, *SERVICE)
    deployment.wait_for_progress()

    new = deployment.start(ROOT, *SERVICE)
    deployment.wait_for_progress()
    deployment.stop(old)
    deployment.wait_for_progress()

    old = deployment.start(release, *SERVICE)
    deployment.stop(new)
    deployment.migrate(release)  # must not downgrade the schema
    assert deployment.revisions() == (schemas.head("outbox"), schemas.head("consumer"))
    deployment.wait_for_progress()

    deployment.stop(old[2:])
    eventually(lambda: deployment.harness.violations() == {}, message="all guarantees hold", poll_seconds=0.1)
    assert [process.poll() for process in old[:2]] == [None, None]
    assert deployment.logged_problems() == set()


@pytest.mark.parametrize("commit", [release_case(PREVIOUS)])
def test_delayed_events_pass_through_an_upgrade_and_a_rollback(commit, deployment, release):
    harness = deployment.harness
    deployment.migrate(release)
    deployment.migrate(ROOT)
    deployment.start(release, SERVICE[1])
    harness.write(version=None, run_at=timedelta(hours=1))
    due = []
    for version in release, ROOT, release:
        due.extend(harness.write(version=None, run_at=timedelta(0)))
        relay = deployment.start(version, "outbox relay")
        eventually(lambda: harness.effects() == dict.fromkeys(due, 1), poll_seconds=0.1)
        deployment.stop(relay)
    assert harness.one("SELECT count(*) FROM public.outbox_delayed") == 1
    assert deployment.logged_problems() == set()


#: 0.4.0 has the first turn, which precedes the migration. The odd turns order versions across types.
TURNS = range(4)


class Change(NamedTuple):
    """An event, and the turn in which its handler can first succeed."""

    key: str
    version: int
    type: str
    turn: int


def every_history():
    """Return one key's changes for each way to spread three versions over the types and the turns."""
    histories = []
    for types in [*product(LATEST_TYPES, repeat=3), (NEXT_TYPE,) * 3]:
        for turns in permutations(TURNS, 3):
            key = f"k{len(histories)}"
            histories.append([Change(key, index + 1, types[index], turns[index]) for index in range(3)])
    return histories


def record_turn(harness, histories, turn):
    """Record each change as late as possible, but in version order. Return the event IDs by change."""
    event_ids = {}
    for history in histories:
        for index, change in enumerate(history):
            if turn == min(later.turn for later in history[index:]):
                [event_ids[change]] = harness.write(
                    type=change.type, key=change.key, version=change.version, payload={"turn": change.turn}
                )
    return event_ids


def finished_by(histories, turn):
    """Yield the changes that have a final outcome at the end of the turn."""
    for history in histories:
        for change in history:
            if change.turn <= turn:
                yield change
            elif change.type == NEXT_TYPE:
                break


def wait_until_finished(harness, event_ids):
    query = "SELECT count(*) FROM public.processed_messages WHERE outcome <> 'waiting' AND event_id::text = ANY(%s)"
    eventually(lambda: harness.one(query, event_ids) == len(event_ids), message="events finish", poll_seconds=0.1)


def assert_versions_kept_their_effect(history, applied_versions):
    if history[0].type == NEXT_TYPE:
        assert applied_versions == [1, 2, 3], history
        return
    applied = [history[version - 1] for version in applied_versions]
    for change in history:
        newer_types = {each.type for each in applied if each.version > change.version and each.turn < change.turn}
        is_across_types = change.turn % 2 == 1
        if not newer_types:
            assert applied.count(change) == 1, history
        elif is_across_types or change.type in newer_types:
            assert change not in applied, history


@pytest.mark.parametrize("commit", [release_case("e5d76dee")])
def test_versions_keep_their_effect_after_an_upgrade(deployment, release):
    harness = deployment.harness
    command = "consumer run tests.faults.versioned:ledger"
    histories = every_history()
    event_ids = {}
    deployment.migrate(release)
    relay = deployment.start(release, "outbox relay")

    for turn in TURNS:
        if turn == 1:
            deployment.stop(relay)
            deployment.migrate(ROOT)
            deployment.start(ROOT, "outbox relay")
        if selection := [f"--id {event_id}" for change, event_id in event_ids.items() if change.turn == turn]:
            deployment.run(ROOT, f"consumer retry ledger --reason failed --yes {' '.join(selection)}")
        event_ids |= record_turn(harness, histories, turn)
        if turn == 0:
            worker = deployment.start(release, command, TURN=str(turn))
        elif turn == 2:
            worker = deployment.start(ROOT, command, TURN=str(turn), ACROSS_TYPES="no")
        else:
            worker = deployment.start(ROOT, command, TURN=str(turn), ACROSS_TYPES="yes")
        wait_until_finished(harness, [event_ids[change] for change in finished_by(histories, turn)])
        deployment.stop(worker)

    # Without the ledger, only the stored versions distinguish a replay from a reuse.
    harness.db.execute("DELETE FROM public.processed_messages")
    deployment.run(ROOT, f"outbox replay --topic {TOPIC} --yes")
    worker = deployment.start(ROOT, command, TURN=str(TURNS[-1]), ACROSS_TYPES="yes")
    wait_until_finished(harness, list(event_ids.values()))
    deployment.stop(worker)

    effects = harness.db.execute("SELECT key, array_agg(version ORDER BY number) FROM public.effects GROUP BY key")
    applied_versions = dict(effects.fetchall())
    for history in histories:
        assert_versions_kept_their_effect(history, applied_versions[history[0].key])
    assert harness.dead() == 0
    assert harness.one("SELECT count(reused_at) FROM public.entity_versions") == 0
    assert re.findall(r".*version_reused.*", deployment.output()) == []
