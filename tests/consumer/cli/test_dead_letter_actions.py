"""`consumer dead requeue` and `consumer dead discard`."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
import threading
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import Any

import psycopg
import pytest

from consumer.ledger import Operations, Selection
from consumer.operations.dead_letters import Progress, SkipReason, choose, discard, requeue
from tests.support import forkserver
from tests.support.dead_letter_commands import NAME, DeadLetterCommands, ids
from tests.support.waiting import eventually


def add_dead_letters(cli: DeadLetterCommands, number: int) -> None:
    """Insert dead letters and their ledger rows with one statement. ID order differs from row order."""
    cli.db.execute(
        "WITH l AS (INSERT INTO dead_letters (consumer, stream, stream_id, event_id, reason, error, fields, topic) "
        "SELECT 'wallet', 't', i || '-0', gen_random_uuid(), 'failed', '', '{}', 't' FROM generate_series(1, %s) i "
        "RETURNING event_id) "
        "INSERT INTO public.processed_messages (consumer, event_id, outcome) SELECT 'wallet', event_id, 'dead' FROM l",
        (number,),
    )


@pytest.mark.long
def test_requeue_preserves_the_event_and_resets_its_attempts(cli: DeadLetterCommands) -> None:
    event = uuid.uuid4()
    fields = [b"data", bytes(range(256)), b"", b""]
    number = cli.add_dead_letter(
        event, version=7, fields=fields, first_failed_at="2026-01-01T00:00:00Z", created_at="2026-01-02T00:00:00Z"
    )
    other = cli.add_dead_letter(uuid.uuid4())
    assert cli.output("dead", "requeue", NAME, "--id", str(number), "--yes").splitlines()[-1] == "1 requeued"
    row = cli.db.execute("SELECT *, next_attempt_at <= clock_timestamp() AS due FROM public.message_failures")
    assert row.description is not None
    (values,) = row.fetchall()
    found = dict(zip([column.name for column in row.description], values, strict=True))
    assert (found["event_id"], found["fields"], found["topic"], found["stream"]) == (
        event,
        fields,
        "payments",
        "payments:1",
    )
    assert (found["type"], found["key"], found["version"]) == ("credited", "A", 7)
    assert (found["reason"], found["attempts"], found["tries"], found["starts"]) == ("failed", 0, 0, 0)
    assert (found["due"], found["lease"], found["give_up_at"], found["past_gap"]) == (True, None, None, False)
    assert (found["error_class"], found["error"]) == ("ValueError", "ValueError: no")
    assert [found[name].isoformat()[:10] for name in ("first_failed_at", "last_failed_at")] == [
        "2026-01-01",
        "2026-01-02",
    ]
    assert cli.outcome(event) == "waiting"
    assert cli.all(
        "SELECT now() - processed_at < interval '1 hour' FROM public.processed_messages WHERE event_id = %s", event
    ) == [(True,)]
    assert cli.numbers() == [other]


@pytest.mark.long
def test_requeue_keeps_the_order_and_is_idempotent(cli: DeadLetterCommands) -> None:
    events = ids(450)
    for event in events:
        cli.add_dead_letter(event)
    cli.add_dead_letter(uuid.uuid4(), consumer="other")
    asked = cli.run("dead", "requeue", NAME, "--all")
    assert asked.exit_code == 1
    selected, hint = asked.stdout.splitlines()
    assert selected.split() == ["450", "failed", "credited"]
    assert "--yes" in hint
    assert cli.waiting() == []
    assert cli.output("dead", "requeue", NAME, "--all", "--dry-run").splitlines()[-1] == "450 would be requeued"
    assert cli.waiting() == []
    assert cli.output("dead", "requeue", NAME, "--all", "--yes").splitlines()[-1] == "450 requeued"
    assert cli.waiting() == events
    assert cli.numbers() == []
    assert cli.output("dead", "requeue", NAME, "--all", "--yes") == "0 requeued\n"
    assert cli.json("dead", "requeue", NAME, "--all", "--yes") == {"selected": 0, "requeued": 0, "kept": {}}
    assert len(cli.waiting()) == 450


@pytest.mark.long
def test_requeue_skips_events_that_could_be_applied_twice(cli: DeadLetterCommands) -> None:
    applied, stale, waits, purged, twice, held = ids(6)
    letters = {
        "applied": cli.add_dead_letter(applied, outcome="applied"),
        "stale": cli.add_dead_letter(stale, outcome="stale"),
        "waits": cli.add_dead_letter(waits, outcome="waiting"),
        "forgotten": cli.add_dead_letter(purged, outcome=None),
        "twice": cli.add_dead_letter(twice),
        "again": cli.add_dead_letter(twice),
        "cut": cli.add_dead_letter(uuid.uuid4(), cut=True),
        "no event": cli.add_dead_letter(None, topic=None, stream="refunds:0"),
        "held": cli.add_dead_letter(held, outcome=None),
    }
    cli.add_waiting(waits)
    cli.add_waiting(held)  # its ledger row was purged
    wanted = {
        "done": {"count": 2, "numbers": [letters["applied"], letters["stale"]]},
        "waiting": {"count": 3, "numbers": [letters[name] for name in ("waits", "again", "held")]},
        "cut": {"count": 1, "numbers": [letters["cut"]]},
    }
    would = cli.output("dead", "requeue", NAME, "--all", "--dry-run", "--json", code=3)
    assert json.loads(would)["would_be_requeued"] == 4, "a dry run does not detect the last case"
    result = cli.output("dead", "requeue", NAME, "--all", "--yes", "--json", code=3)
    assert json.loads(result) == {"selected": 9, "requeued": 3, "kept": wanted}
    assert cli.waiting() == [waits, held, purged, twice, None]
    assert cli.all("SELECT topic FROM public.message_failures WHERE event_id IS NULL") == [("refunds",)]
    outcomes = [cli.outcome(event) for event in (applied, stale, waits, purged, twice, held)]
    assert outcomes == ["applied", "stale", "waiting", "waiting", "waiting", "waiting"]
    output = cli.output("dead", "requeue", NAME, "--all", "--yes", code=3).splitlines()
    assert output[-4] == "0 requeued"
    assert f"1 skipped ({letters['cut']})" in "\n".join(output[-3:])


@pytest.mark.long
def test_requeue_skips_locked_rows_until_they_are_released(cli: DeadLetterCommands) -> None:
    operator, consumer, free = ids(3)
    cli.add_dead_letter(operator)
    cli.add_dead_letter(consumer)
    cli.add_dead_letter(free)
    with (
        cli.holding("SELECT FROM public.dead_letters WHERE event_id = %s FOR UPDATE", operator),
        cli.holding("UPDATE public.processed_messages SET processed_at = now() WHERE event_id = %s", consumer),
    ):
        output = json.loads(cli.output("dead", "requeue", NAME, "--all", "--yes", "--json", code=3))
        assert {why: found["count"] for why, found in output["kept"].items()} == {"gone": 1, "busy": 1}
        assert cli.waiting() == [free]
    assert cli.output("dead", "requeue", NAME, "--all", "--yes").splitlines()[-1] == "2 requeued"


@pytest.mark.long
def test_requeue_waits_for_a_concurrent_insert_of_a_purged_ledger_row(
    cli: DeadLetterCommands, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the insert commits or the wait times out, only that dead letter is skipped."""
    monkeypatch.setattr("consumer.operations.dead_letters._LOCK_TIMEOUT_SECONDS", 0.2)
    events = sorted(ids(3))
    numbers = [cli.add_dead_letter(event, outcome=None) for event in events]
    claim = "INSERT INTO public.processed_messages (consumer, event_id) VALUES ('wallet', %s)"
    with cli.holding(claim, events[1]):
        output = json.loads(cli.output("dead", "requeue", NAME, "--all", "--yes", "--json", code=3))
        assert output["kept"] == {"busy": {"count": 1, "numbers": [numbers[1]]}}
        assert cli.waiting() == [events[0], events[2]]
    monkeypatch.setattr("consumer.operations.dead_letters._LOCK_TIMEOUT_SECONDS", 30.0)
    with psycopg.connect(cli.url) as other, psycopg.connect(cli.url, autocommit=True) as ours:
        other.execute(claim, (events[1],))
        operations, seen = Operations(NAME), list[Progress]()
        chosen = choose(ours, operations, Selection())
        thread = threading.Thread(target=lambda: seen.extend(requeue(ours, operations, chosen)))
        thread.start()
        eventually(lambda: cli.all("SELECT FROM pg_locks WHERE NOT granted AND pid = %s", ours.info.backend_pid))
        other.commit()
        thread.join(60)
        assert seen[-1].kept == {SkipReason.DONE: 1}
    assert cli.outcome(events[1]) == "applied"
    assert cli.waiting() == [events[0], events[2]]


@pytest.mark.long
def test_concurrent_operators_and_workers_leave_each_event_in_one_table(cli: DeadLetterCommands) -> None:
    """Two operators requeue, one discards, and a worker dead-letters again.

    They start together in each round, so that the others do no extra work while one of them is starved.
    """
    add_dead_letters(cli, 300)
    operations, discarded = Operations(NAME), list[int]()

    def dead_letter(connection: psycopg.Connection[Any]) -> None:
        connection.execute("""
            WITH due AS (
                SELECT id FROM public.message_failures ORDER BY next_attempt_at, id LIMIT 100 FOR UPDATE SKIP LOCKED
            ), gone AS (
                DELETE FROM public.message_failures f USING due WHERE f.id = due.id RETURNING f.*
            ), dead AS (
                UPDATE public.processed_messages p SET outcome = 'dead' FROM gone WHERE p.event_id = gone.event_id
            )
            INSERT INTO public.dead_letters (consumer, stream, stream_id, event_id, reason, error, fields)
            SELECT consumer, stream, stream_id, event_id, 'failed', '', fields FROM gone
        """)

    def discard_some(connection: psycopg.Connection[Any]) -> None:
        chosen = choose(connection, operations, Selection(limit=10))
        discarded.extend(progress.done for progress in discard(connection, operations, chosen))

    def requeue_all(connection: psycopg.Connection[Any]) -> None:
        for progress in requeue(connection, operations, choose(connection, operations, Selection())):
            assert progress.kept.keys() <= {SkipReason.GONE, SkipReason.BUSY}

    actions = [discard_some, dead_letter, requeue_all, requeue_all]
    with ExitStack() as stack, ThreadPoolExecutor(len(actions)) as pool:
        connections = [stack.enter_context(psycopg.connect(cli.url, autocommit=True)) for _ in actions]
        rounds = 0
        while rounds < 20 or not any(discarded):
            list(pool.map(lambda action, connection: action(connection), actions, connections))
            rounds += 1
    places = Counter(
        cli.all("""
        SELECT outcome, (SELECT count(*) FROM public.dead_letters d WHERE d.event_id = p.event_id),
               (SELECT count(*) FROM public.message_failures f WHERE f.event_id = p.event_id)
        FROM public.processed_messages p
        """)
    )
    assert places.pop(("dead", 0, 0)) == sum(discarded)
    assert places.total() == 300 - sum(discarded)
    assert places.keys() <= {("dead", 1, 0), ("waiting", 0, 1)}


@pytest.mark.long
def test_an_interrupted_requeue_can_be_resumed(cli: DeadLetterCommands) -> None:
    add_dead_letters(cli, 1000)

    def waiting() -> int:
        return int(cli.all("SELECT count(*) FROM public.message_failures")[0][0])

    environment = os.environ | {"DATABASE_URL": cli.url}
    command = [sys.executable, "-m", "consumer", "dead", "requeue", NAME, "--all", "--yes"]
    sessions = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name ~ 'consumer dead'"
    blocked = f"{sessions} AND wait_event_type = 'Lock'"
    for end in ("terminate", "kill", "terminate"):
        before = waiting()
        with cli.holding("LOCK public.message_failures IN SHARE MODE"):  # holds the command in its first page
            process = forkserver.Child(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
            eventually(lambda: cli.all(blocked))
            getattr(process, end)()
        output, errors = (stream.decode() for stream in process.communicate(timeout=60))
        eventually(lambda: not cli.all(sessions))
        assert (waiting() > before) == (end == "terminate"), "only a graceful stop commits the current page"
    assert process.returncode == 1
    assert f"200 of {1000 - before}" in errors
    assert "requeued" in output
    assert 0 < waiting() < 1000
    places = "SELECT count(*) FROM processed_messages JOIN message_failures USING (event_id) WHERE outcome = 'waiting'"
    assert cli.all(places) == [(waiting(),)]
    ours, terminal = pty.openpty()
    with forkserver.Child(command, env=environment, stdout=subprocess.DEVNULL, stderr=terminal) as process:
        os.close(terminal)
        shown = b""
        with suppress(OSError):  # it has closed the terminal
            while part := os.read(ours, 4096):
                shown += part
    os.close(ours)
    assert process.returncode == 0
    assert b"100%" in shown, "there is a progress bar"
    assert waiting() == 1000
    assert cli.numbers() == []


@pytest.mark.long
def test_past_gap_applies_only_to_the_first_version_of_each_key(cli: DeadLetterCommands) -> None:
    """A later version that ran before it would make it stale."""
    numbers = {
        (key, version): cli.add_dead_letter(uuid.uuid4(), reason="gap", key=key, version=version)
        for key, version in (("A", 6), ("A", 5), ("B", 9), ("B", 8), ("C", 3), (None, None))
    }
    cli.add_waiting(key="C", version=2, reason="gap")
    assert len(numbers) == 6
    assert (
        cli.output("dead", "requeue", NAME, "--reason", "gap", "--past-gap", "--yes").splitlines()[-1] == "6 requeued"
    )
    order = cli.all(
        "SELECT key, version, past_gap FROM public.message_failures "
        "WHERE reason = 'failed' ORDER BY next_attempt_at, id"
    )
    assert order == [
        ("A", 5, True),
        ("A", 6, False),
        ("B", 8, True),
        ("B", 9, False),
        ("C", 3, False),
        (None, None, True),
    ]


@pytest.mark.long
def test_discard_keeps_the_ledger_row_unless_forget_is_given(cli: DeadLetterCommands) -> None:
    kept, purged, applied = ids(3)
    first, second = cli.add_dead_letter(kept, version=3), cli.add_dead_letter(purged)
    cli.add_dead_letter(applied, outcome="applied")
    cli.add_waiting(reason="gap", version=4)
    cli.add_waiting(reason="gap", version=5)
    cli.add_waiting(reason="gap", version=4, key="B")
    asked = cli.run("dead", "discard", NAME, "--id", str(first))
    assert (asked.exit_code, "--yes" in asked.stdout) == (1, True)
    dry = cli.run("dead", "discard", NAME, "--id", str(first), "--dry-run")
    assert dry.stdout.splitlines()[-1] == "1 would be discarded"
    assert "2 later events" in dry.stderr
    assert first in cli.numbers()
    assert cli.output("dead", "discard", NAME, "--id", str(first), "--yes").splitlines()[-1] == "1 discarded"
    assert cli.outcome(kept) == "dead"
    with cli.holding("SELECT FROM public.processed_messages WHERE event_id = %s FOR UPDATE", purged):
        output = cli.output("dead", "discard", NAME, "--id", str(second), "--forget", "--yes", "--json", code=3)
        assert json.loads(output)["kept"] == {"busy": {"count": 1, "numbers": [second]}}
    assert cli.output("dead", "discard", NAME, "--all", "--forget", "--yes").splitlines()[-1] == "2 discarded"
    assert (cli.outcome(purged), cli.outcome(applied)) == (None, "applied")
    assert cli.numbers() == []
    assert cli.output("dead", "discard", NAME, "--all", "--yes") == "0 discarded\n"
