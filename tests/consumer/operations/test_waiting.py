"""`consumer retry`, `consumer give-up` and blocked keys, beside a real processor."""

from __future__ import annotations

import json
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import text

from consumer import Consumer, Order, Retry
from consumer.cli import app
from consumer.ledger import Ledger, Operations, Selection
from consumer.ledger.operator.waiting_actions import WaitingActions
from consumer.operations import dead_letters
from consumer.operations.dead_letters import Progress, SkipReason, choose
from consumer.operations.waiting import give_up, skip_gap
from consumer.processing.processor import Processor
from consumer.worker import Worker
from tests.support.cached_cli import invoke
from tests.support.job_commands import JobCommands, mailer
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually
from tests.support.wallet import APPLIED, DEAD, DUPLICATE, TOPIC, Database, credit, deliveries, entry

NAME = "ledger"
BAD = {"amount": "1.00", "fails": True}


class Till:
    """A consumer whose marked events fail, with an hour's backoff, while `is_broken` is set."""

    def __init__(self, database: Database, engine: sqlalchemy.Engine) -> None:
        self.database, self.engine, self.is_broken, self.calls = database, engine, True, 0
        self.consumer = Consumer(NAME, topics=[TOPIC], retry=Retry(first_seconds=3600, longest_seconds=3600))
        for kind, order in (("credited", Order.ANY), ("keyed", Order.KEY), ("numbered", Order.NEXT)):
            self.consumer.on(kind, order=order)(self.handle)
        self.processor = Processor(self.consumer, engine)

    def handle(self, event: Any, session: Any) -> None:
        self.calls += 1
        if self.is_broken and event.payload.get("fails"):
            raise ConnectionError("the host is gone")
        credit(event, session)

    def receive(self, *entries: dict[bytes, bytes]) -> None:
        self.processor.process(deliveries(*entries))

    def lease(self) -> list[Any]:
        Ledger(NAME).key_backlog.sweep(self.database.connection)
        return self.processor.gateway.lease(60, 100)[0]

    def work(self) -> list[Any]:
        outcomes = []
        while leased := self.lease():
            outcomes += self.processor.process(leased)
        return outcomes

    def command(self, command: str, *arguments: str, code: int = 0) -> dict[str, Any]:
        given = [*command.split(), NAME, *arguments, "--yes", "--json"]
        result = invoke(app, given, env={"DATABASE_URL": self.database.url, "CONSUMER_SCHEMA": None})
        assert result.exit_code == code, (result.output, result.exception)
        return json.loads(result.stdout) if result.stdout else {}

    def blocked(self, limit: int = 10) -> list[tuple[Any, ...]]:
        keys = Operations(NAME).blocked_keys(self.database.connection, limit)
        return [(key.key, key.behind, key.state, key.version, key.blocker and key.blocker.error_class) for key in keys]


@pytest.fixture
def till(database: Database, engine: sqlalchemy.Engine) -> Till:
    return Till(database, engine)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dead_letters, "_RUNNING_SECONDS", 0.01)


@pytest.fixture
def jobs(database_url: str, redis_url: str, prefix: str) -> Iterator[JobCommands]:
    with ExitStack() as stack:
        yield JobCommands(database_url, redis_url, prefix, stack)


@pytest.mark.long
def test_commands_need_a_filter_and_a_dry_run_changes_nothing(till: Till, database: Database) -> None:
    till.receive(entry(payload=BAD))
    before = database.all("SELECT f::text FROM message_failures f")
    for command, field in (("retry", "would_be_made_due"), ("give-up", "would_be_given_up")):
        assert invoke(app, [command, NAME, "--yes"], env={"DATABASE_URL": database.url}).exit_code != 0
        assert invoke(app, [command, NAME, "--all"], env={"DATABASE_URL": database.url}).exit_code != 0
        till.command(command, "--id", str(uuid.uuid4()), code=1)
        assert till.command(command, "--all", "--dry-run") == {"selected": 1, field: 1, "kept": {}}
    assert database.all("SELECT f::text FROM message_failures f") == before


@pytest.mark.long
def test_retry_ends_the_backoff_and_keeps_the_order(till: Till, database: Database) -> None:
    till.receive(entry("keyed", BAD), entry("keyed"))
    assert till.work() == []
    assert till.command("retry", "--reason", "key_blocked", code=3)["kept"].keys() == {"blocked"}
    assert till.command("retry", "--all") == {"selected": 1, "made_due": 1, "kept": {}}
    till.work()
    assert database.all("SELECT attempts FROM message_failures ORDER BY id") == [2, 0]
    till.is_broken = False
    till.command("retry", "--error", "ConnectionError")
    assert (till.work(), database.effects, database.waiting) == ([APPLIED, APPLIED], 2, {})


@pytest.mark.long
@pytest.mark.parametrize(("resolution", "effects"), [("dead discard", 2), ("dead requeue", 3)])
def test_give_up_leaves_parked_events_behind_the_dead_letter(
    till: Till, database: Database, resolution: str, effects: int
) -> None:
    first = entry("keyed", BAD)
    till.receive(first, entry("keyed"), entry("keyed"))
    assert till.blocked() == [("A", 2, "waiting", None, "ConnectionError")]
    assert till.command("give-up", "--all") == {"selected": 1, "given_up": 1, "kept": {}}
    assert till.command("give-up", "--key", "A")["selected"] == 0, "as after a lost reply"
    till.is_broken = False
    assert till.processor.process(deliveries(first)) == [DUPLICATE]
    assert (till.work(), database.dead, database.processed) == ([], ["given_up"], {"dead": 1, "waiting": 2})
    assert till.blocked() == [("A", 2, "dead", None, "ConnectionError")]
    assert not Ledger(NAME).dead_letters.count_recent(database.connection, 600, 10), "it must not pause the consumer"
    till.command(resolution, "--error", "ConnectionError")
    assert bool(till.blocked()) is (resolution == "dead requeue")
    till.work()
    assert (database.effects, database.waiting, till.blocked()) == (effects, {}, [])


@pytest.mark.long
def test_parked_events_that_are_given_up_keep_their_order(till: Till, database: Database) -> None:
    entries = [entry("keyed", BAD), entry("keyed"), entry("keyed")]
    till.receive(*entries)
    till.command("give-up", "--id", entries[1][b"id"].decode())
    till.is_broken = False
    till.command("retry", "--all")
    till.work()
    assert (database.effects, till.blocked()) == (1, [("A", 1, "dead", None, None)])
    till.command("dead requeue", "--all")
    till.work()
    assert database.all("SELECT event_id::text FROM effects ORDER BY ctid") == [e[b"id"].decode() for e in entries]


@pytest.mark.long
def test_versions_block_their_keys_until_they_are_skipped(till: Till, database: Database) -> None:
    till.receive(*(entry("numbered", version=n) for n in (1, 3, 4)))
    till.receive(entry("numbered", BAD, subject="B", version=1), entry("numbered", subject="B", version=2))
    assert till.blocked() == [("A", 2, "missing", 2, None), ("B", 1, "waiting", 1, "ConnectionError")]
    assert till.command("give-up", "--all")["given_up"] == 1
    assert till.blocked() == [("A", 2, "missing", 2, None), ("B", 1, "dead", 1, "ConnectionError")]
    assert len(till.blocked(limit=1)) == 1
    assert till.command("give-up", "--key", "A", "--reason", "gap")["given_up"] == 2
    till.command("dead requeue", "--key", "A", "--past-gap")
    till.work()
    assert (database.effects, [key for key, *_ in till.blocked()]) == (3, ["B"])


@pytest.mark.long
def test_past_gap_does_not_skip_a_dead_letter(till: Till, database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """Requeueing that dead letter afterwards would delete it without applying it."""
    monkeypatch.setattr(dead_letters, "_PAGE", 1)
    for key in "AB":
        till.receive(entry("numbered", BAD, subject=key, version=1))
        till.receive(*(entry("numbered", subject=key, version=n) for n in (2, 3)))
    till.command("give-up", "--all")
    till.command("give-up", "--reason", "missing_version")
    till.command("dead discard", "--key", "A", "--error", "ConnectionError")
    successors = ("--error", "given_up", "--past-gap")
    assert till.command("dead requeue", *successors, "--dry-run", code=3)["would_be_requeued"] == 2
    report = till.command("dead requeue", *successors, code=3)
    assert (report["requeued"], report["kept"]["blocked"]["count"]) == (2, 2)
    till.work()
    assert database.effects == 2
    till.is_broken = False
    till.command("dead requeue", "--key", "B", "--past-gap")
    till.work()
    assert database.effects == 5


@pytest.mark.long
def test_a_release_does_not_skip_a_dead_letter(till: Till, database: Database) -> None:
    """Version 1 is missing, version 2 has stopped waiting for it, and version 3 still waits."""
    operations = Operations(NAME)

    def release() -> Progress:
        chosen = choose(database.connection, operations, Selection(), waiting=True)
        return list(skip_gap(database.connection, operations, chosen))[-1]

    till.receive(entry("numbered", version=2))
    till.command("give-up", "--reason", "missing_version")
    till.receive(entry("numbered", version=3))
    assert release().kept == {SkipReason.BLOCKED: 1}
    till.command("dead discard", "--all")
    assert release().done == 1
    assert till.work() == [APPLIED]


@pytest.mark.long
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("command", ["retry", "give-up"])
def test_a_leased_event_is_skipped(till: Till, database: Database, command: str) -> None:
    till.receive(entry(payload=BAD))
    database.let_go()
    leased, till.is_broken = till.lease(), False
    assert till.command(command, "--all", code=3)["kept"].keys() == {"running"}
    assert (till.lease(), till.processor.process(leased), database.dead) == ([], [APPLIED], [])


@pytest.mark.long
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize(("command", "last_step"), [("retry", "make_due"), ("give-up", "dead_letter")])
def test_a_worker_can_release_its_lease_during_a_command(
    till: Till, database: Database, monkeypatch: pytest.MonkeyPatch, command: str, last_step: str
) -> None:
    till.receive(entry(payload=BAD))
    database.let_go()
    leased = till.lease()
    monkeypatch.setattr(WaitingActions, last_step, lambda *_: till.processor.gateway.release(leased) or [])
    till.command(command, "--all")
    assert database.all("SELECT starts FROM message_failures WHERE lease IS NULL") == [0]


@pytest.mark.long
@pytest.mark.usefixtures("impatient")
def test_an_expired_lease_is_taken_unless_its_row_is_locked(till: Till, database: Database) -> None:
    till.receive(entry(payload=BAD))
    database.let_go()
    leased, till.is_broken = till.lease(), False
    database.connection.execute("UPDATE message_failures SET next_attempt_at = now()")
    with psycopg.connect(database.url) as worker:
        worker.execute("SELECT FROM message_failures FOR UPDATE")
        assert till.command("give-up", "--all", code=3)["kept"].keys() == {"running"}
    till.command("give-up", "--all")
    assert (till.processor.process(leased), database.effects, database.dead) == ([DUPLICATE], 0, ["given_up"])


@pytest.mark.long
@pytest.mark.parametrize("fails", [True, False])
def test_give_up_waits_for_a_running_attempt(
    till: Till, database: Database, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    till.receive(entry(payload=BAD))
    database.let_go()
    leased, till.is_broken = till.lease(), fails
    examined, dead_letter = threading.Event(), WaitingActions.dead_letter
    monkeypatch.setattr(dead_letters, "_RUNNING_SECONDS", 60)
    monkeypatch.setattr(WaitingActions, "dead_letter", lambda *given: examined.set() or dead_letter(*given))
    with psycopg.connect(database.url, autocommit=True) as connection, ThreadPoolExecutor() as pool:
        chosen = dead_letters.choose(connection, Operations(NAME), Selection(), waiting=True)
        running = pool.submit(next, give_up(connection, Operations(NAME), chosen))
        assert examined.wait(60)
        till.processor.process(leased)
        progress = running.result()
    expected = (1, {}, 0, ["given_up"]) if fails else (0, {"finished": 1}, 1, [])
    assert (progress.done, progress.kept, database.effects, database.dead) == expected


@pytest.mark.long
def test_an_interrupted_give_up_changes_whole_pages(
    till: Till, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    till.receive(*(entry(payload=BAD, subject=str(n)) for n in range(5)))
    dead_letter = WaitingActions.dead_letter

    def disconnect_in_second_page(self: WaitingActions, connection: Any, numbers: list[int]) -> Any:
        moved = dead_letter(self, connection, numbers)
        if numbers[0] > 1:
            connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        return moved

    with monkeypatch.context() as patch:
        patch.setattr(dead_letters, "_PAGE", 2)
        patch.setattr(WaitingActions, "dead_letter", disconnect_in_second_page)
        assert till.command("give-up", "--all", code=1)["given_up"] == 2
    assert (len(database.dead), database.processed) == (2, {"dead": 2, "waiting": 3})
    assert till.command("give-up", "--all")["given_up"] == 3
    assert (len(database.dead), database.processed, database.waiting) == (5, {"dead": 5}, {})


def test_an_applied_event_is_not_dead_lettered(till: Till, database: Database) -> None:
    till.receive(entry(payload=BAD))
    database.connection.execute("UPDATE processed_messages SET outcome = 'applied'")
    assert till.command("give-up", "--all", code=3)["kept"].keys() == {"finished"}
    assert (database.dead, database.processed) == ([], {"applied": 1})


@pytest.mark.long
@pytest.mark.parametrize("is_recorded", [True, False], ids=["current worker", "earlier release"])
def test_on_dead_commits_once_with_each_dead_letter(
    till: Till, database: Database, start: Callable[..., Worker], is_recorded: bool
) -> None:
    @till.consumer.on_dead
    def note(event: Any, failure: Any, session: Any) -> None:
        session.execute(text("INSERT INTO names VALUES (:name)"), {"name": f"{failure.reason} {failure.error_class}"})

    start(till.consumer, MemoryTransport()).run_once()
    if not is_recorded:
        database.connection.execute("UPDATE consumer_retention SET has_on_dead = NULL")
    till.receive(entry("keyed", BAD), entry("keyed"), entry("keyed"))
    assert till.command("give-up", "--all")["given_up"] == 1
    assert till.command("give-up", "--reason", "key_blocked", "--limit", "1")["given_up"] == 1
    for command in ("retry", "give-up"):
        assert till.command(command, "--all", code=3)["kept"]["given_up"]["count"] == 2
    till.is_broken = False
    assert (till.work(), till.calls, database.dead) == ([DEAD, DEAD], 1, ["given_up"] * 2)
    assert database.all("SELECT name FROM names ORDER BY 1") == ["given_up ConnectionError", "given_up None"]
    assert till.blocked() == [("A", 1, "dead", None, "ConnectionError")]


@pytest.mark.long
@pytest.mark.parametrize("has_redis", [True, False])
def test_a_job_that_is_given_up_is_dead_lettered(jobs: JobCommands, has_redis: bool, tmp_path: Any) -> None:
    worker = jobs.worker(mailer())
    worker.run_once()
    job = jobs.job("fails")

    def status() -> str | None:
        state = jobs.lists.job("mail", uuid.UUID(job))
        return state and state.status

    eventually(lambda: worker.run_once() is not None and status() == "waiting")
    environment = {} if has_redis else {"REDIS_URL": f"unix://{tmp_path}/absent"}
    result = jobs.run(app, "give-up", "mailer", "--all", "--yes", **environment)
    assert (result.exit_code, result.stdout.splitlines()[-1]) == (0, "1 given up"), result.exception
    assert status() == ("failed" if has_redis else "waiting")
    assert jobs.listed("--status", "failed") == [("failed", job)]
    assert "is already dead-lettered" in jobs.run(app, "jobs", "cancel", "mailer", job).output


def test_list_does_not_say_that_an_event_has_made_zero_attempts(till: Till, database: Database) -> None:
    till.receive(entry("keyed", BAD), entry("keyed"))
    first, second = invoke(app, ["waiting", NAME], env={"DATABASE_URL": database.url}).stdout.splitlines()
    assert ("1 attempt" in first, "no counted attempts" in second) == (True, True)
