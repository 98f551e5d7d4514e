"""The `consumer jobs` commands."""

from __future__ import annotations

import json
import re
import sys
import threading
import uuid
from datetime import datetime, timedelta
from unittest.mock import Mock

import pytest
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope
from consumer.cli import app as consumer_app
from consumer.cli import main as consumer_main
from consumer.worker import Worker
from outbox import Job
from outbox.cli import app as outbox_app
from outbox.cli import main as outbox_main
from outbox.errors import AccessDenied
from outbox.transport import ListTransport
from tests.support import loop_clock
from tests.support.job_commands import JobCommands, drain_queue, mailer
from tests.support.waiting import eventually


@pytest.mark.long
def test_jobs_are_listed_by_status_without_payloads(jobs: JobCommands, worker: Worker) -> None:
    completed, waits, dead = jobs.job(), jobs.job("fails"), jobs.job("rejected")
    drain_queue(jobs, worker)
    low, high = jobs.job(priority="low"), jobs.job(priority="high", key="o1")
    delayed = jobs.job(run_at=timedelta(days=1))
    running = jobs.job(priority="high", lifo=True)
    jobs.claim(1)
    assert jobs.listed() == [
        ("running", running),
        ("ready", high),
        ("ready", low),
        ("delayed", delayed),
        ("waiting", waits),
        ("failed", dead),
    ]
    assert jobs.listed("--status", "completed") == [("completed", completed)]
    assert jobs.listed("--status", "ready", "--status", "failed", "--limit", "1") == [
        ("ready", high),
        ("failed", dead),
    ]
    found = {each["id"]: each for each in jobs.json("list", "mail")}
    assert (found[running]["by"], found[running]["count"], found[high]["priority"]) == ("gone", 1, "high")
    assert found[delayed]["due_at"] > found[delayed]["added_at"]
    assert (found[waits]["consumer"], found[waits]["attempts"], found[dead]["reason"]) == ("mailer", 1, "rejected")
    text = jobs.output("list", "mail")
    assert [line.split()[0] for line in text.splitlines()] == [
        "running",
        "ready",
        "ready",
        "delayed",
        "waiting",
        "dead",
    ]
    assert jobs.listed("--status", "dead") == [("failed", dead)], "the printed status selects the job"
    assert "by gone, claimed until 2" in text
    assert (found[high]["key"], found[low]["key"], text.count("  key o1  ")) == ("o1", None, 1)
    for shown in (text, json.dumps(list(found.values()))):
        assert "\x1b" not in shown
        assert "xyzw" not in shown
    assert jobs.output("list", "mail", "--status", "cancelled") == ""
    limited = jobs.run(consumer_app, "jobs", "list", "mail", "--status", "ready", "--limit", "1")
    assert "first 1 ready" in limited.stderr
    assert re.search("--status.*running, ready", jobs.refused("list", "mail", "--status", "done"))


@pytest.mark.long
def test_a_queue_ownership_conflict_is_logged_once(
    jobs: JobCommands, worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    other = jobs.worker(mailer("other", queues=["mail", "letters"]))
    for _ in range(5):
        other.run_once()
        loop_clock.advance(0.03)  # longer than check_seconds
    output = [each.getMessage() for each in caplog.records if getattr(each, "action", "") == "stream_failed"]
    assert len(output) == 1, output
    assert "outbox drop-group mailer" in output[0]


@pytest.mark.long
def test_a_long_queue_is_listed_completely(jobs: JobCommands) -> None:
    given = [Job(queue="mail", type="send", payload=n) for n in range(250)]
    assert all(jobs.lists.enqueue(given))
    assert [job_id for _, job_id in jobs.listed()] == [str(each.id) for each in given]
    assert len(jobs.output("list", "mail").splitlines()) == 100


@pytest.mark.long
def test_show_prints_job_payloads_only_on_request(jobs: JobCommands, worker: Worker) -> None:
    completed, waits, dead = jobs.job(), jobs.job("fails"), jobs.job("rejected")
    drain_queue(jobs, worker)
    ready = jobs.job(priority="low")
    wanted = {
        completed: ("completed", {"mailer": "applied"}),
        waits: ("waiting", {"mailer": "waiting"}),
        dead: ("failed", {"mailer": "dead"}),
        ready: ("ready", {}),
    }
    found = {each["id"]: each for each in jobs.json("show", "mail", *wanted)}
    assert {job_id: (each["status"], each["ledger"]) for job_id, each in found.items()} == wanted
    assert {each["redis"]["status"] for each in found.values()} == {status for status, _ in wanted.values()}
    (wait,), (letter,) = found[waits]["waiting"], found[dead]["dead"]
    assert (wait["reason"], wait["attempts"]) == ("failed", 1)
    assert wait["error"].startswith("ValueError: not now (job_commands.py:")
    assert datetime.fromisoformat(wait["next_attempt_at"]) - datetime.fromisoformat(wait["last_failed_at"]) > timedelta(
        minutes=1
    )
    assert letter["reason"] == "rejected"
    text = jobs.output("show", "mail", *wanted)
    for words in (
        "consumer mailer: applied",
        "next attempt 2",
        "rejected, 1 attempt",
        "no such address\\x1b[2J",
        "not processed",
    ):
        assert words in text
    assert "data, " in text
    for shown in (text, json.dumps(list(found.values()))):
        assert "xyzw" not in shown
        assert "s3cret" not in shown
    for job_id in (waits, dead, ready):
        assert "xyzw" in jobs.output("show", "mail", job_id, "--payload")
        (whole,) = jobs.json("show", "mail", job_id, "--payload")
        (data,) = [each["text"] for each in whole["fields"] if each["name"] == "data"]
        assert json.loads(data)["card"] == "xyzw"
    whole = jobs.output("show", "mail", completed, "--payload")
    assert '{"answer":"s3cret"}' in whole
    assert "payload   removed" in whole
    assert "payload   removed" not in text + jobs.output("show", "mail", waits, dead, ready, "--payload")
    assert jobs.json("show", "mail", completed, "--payload")[0]["redis"]["result"] == {"answer": "s3cret"}


@pytest.mark.long
def test_unknown_names_and_ids_are_rejected_with_suggestions(jobs: JobCommands, worker: Worker) -> None:
    known = jobs.job("rejected")
    drain_queue(jobs, worker)
    other = known[:-1] + ("0" if known[-1] != "0" else "1")
    assert re.search("'mial'.*mail", jobs.refused("list", "mial"))
    assert "no queue 'Mail'" in jobs.refused("show", "Mail", known)
    assert re.search("'queue/mail'.*mail", jobs.refused("list", "queue/mail"))
    for command in ("cancel", "requeue"):
        assert re.search("'mailr'.*mailer", jobs.refused(command, "mailr", known))
        assert "MODULE:NAME" in jobs.refused(command, "shop:mailer", known)
        assert re.search(f"{other}.*{known}", jobs.refused(command, "mailer", known, other))
        assert f"UUID (similar: {known})" in jobs.refused(command, "mailer", known[:-1])
    assert f"(similar: {known})" in jobs.refused("show", "mail", other)
    assert jobs.listed() == [("failed", known)], "one unknown ID prevents all changes"


@pytest.mark.long
def test_postgresql_state_is_shown_while_redis_is_unavailable(jobs: JobCommands, worker: Worker) -> None:
    dead = jobs.job("rejected")
    drain_queue(jobs, worker)
    unavailable = {"REDIS_URL": "redis://127.0.0.1:1"}
    result = jobs.run(consumer_app, "jobs", "show", "mail", dead, **unavailable)
    assert result.exit_code == 0, result.output
    assert "Redis     unavailable" in result.stdout
    assert "dead      rejected" in result.stdout
    assert jobs.run(consumer_app, "jobs", "list", "mail", "--status", "failed", **unavailable).exit_code == 0
    assert "Redis is unavailable" in jobs.refused("show", "mail", str(uuid.uuid4()), **unavailable)
    assert "Redis is unavailable" in jobs.refused("list", "paper", **unavailable)
    assert jobs.run(outbox_app, "queues", **unavailable).exit_code == 1


@pytest.mark.long
def test_only_unfinished_jobs_are_cancelled(jobs: JobCommands, worker: Worker) -> None:
    done, waits, dead = jobs.job(), jobs.job("fails"), jobs.job("rejected")
    drain_queue(jobs, worker)
    ready, delayed = jobs.job("fails"), jobs.job(run_at=timedelta(days=1))
    ids = (ready, delayed, waits, done, dead)
    ends = [
        ("cancelled", "ready"),
        ("cancelled", "delayed"),
        ("cancelled", "waiting"),
        ("completed", None),
        ("failed", None),
    ]
    rows = "SELECT event_id, outcome FROM public.processed_messages ORDER BY 1"
    before = jobs.db.execute(rows).fetchall()
    predicted = jobs.json("cancel", "mailer", *ids, "--dry-run", code=3)
    assert jobs.db.execute(rows).fetchall() == before, "a dry run changes nothing"
    assert jobs.listed()[0] == ("ready", ready)
    assert re.search("would.*ready", jobs.output("cancel", "mailer", ready, "--dry-run"))
    found = jobs.json("cancel", "mailer", *ids, code=3)
    assert [(each["status"], each["before"]) for each in found] == ends
    assert found == predicted
    assert jobs.listed() == [("failed", dead)]
    assert {job_id for _, job_id in jobs.listed("--status", "cancelled")} == {ready, delayed, waits}
    assert jobs.queues()["mail"]["kept"]["cancelled"] == 3
    text = jobs.output("cancel", "mailer", *ids, code=3)
    assert f"{ready}  is already cancelled" in text
    assert f"consumer dead discard mailer --id {dead}" in text
    assert "is already cancelled" in jobs.output("cancel", "mailer", ready)


@pytest.mark.long
def test_a_claimed_job_does_not_start_after_cancellation(jobs: JobCommands, worker: Worker) -> None:
    job_id = jobs.job("fails")
    jobs.claim(1)
    assert "cancelled, was running" in jobs.output("cancel", "mailer", job_id)
    eventually(
        lambda: worker.run_once() is not None and jobs.listed("--status", "cancelled") == [("cancelled", job_id)]
    )
    assert jobs.count("SELECT count(*) FROM public.message_failures") == 0


@pytest.mark.long
def test_repeating_an_interrupted_cancellation_removes_the_job_from_redis(jobs: JobCommands, worker: Worker) -> None:
    job_id = jobs.job()
    jobs.db.execute(
        "INSERT INTO public.processed_messages (consumer, event_id, outcome) VALUES ('mailer', %s, 'cancelled')",
        (job_id,),
    )
    assert "is already cancelled" in jobs.output("cancel", "mailer", job_id)
    assert jobs.listed("--status", "cancelled") == [("cancelled", job_id)]
    assert jobs.listed() == []


@pytest.mark.long
def test_a_running_job_is_not_cancelled(jobs: JobCommands, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("consumer.operations.jobs.cancellation._LOCK_TIMEOUT_SECONDS", 0.05)
    begun, go = threading.Event(), threading.Event()
    consumer = Consumer("mailer", queues=["mail"])

    @consumer.job("send")
    def send(job: Envelope, session: Session) -> None:
        begun.set()
        assert go.wait(60)

    worker = jobs.worker(consumer)
    worker.run_once()
    job_id = jobs.job()
    running = threading.Thread(target=lambda: eventually(lambda: worker.run_once() is not None and go.is_set()))
    running.start()
    try:
        assert begun.wait(60)
        assert "is running" in jobs.output("cancel", "mailer", job_id, code=3)
    finally:
        go.set()
        running.join()
    eventually(
        lambda: worker.run_once() is not None and jobs.listed("--status", "completed") == [("completed", job_id)]
    )


@pytest.mark.long
def test_an_unpublished_job_is_cancelled_with_unseen(jobs: JobCommands, worker: Worker) -> None:
    job = Job(queue="mail", type="send", payload={"what": "fails"})
    assert "not published" in jobs.refused("cancel", "mailer", str(job.id))
    assert "cancelled, previous status unknown" in jobs.output("cancel", "mailer", str(job.id), "--unseen")
    jobs.record(job)
    eventually(lambda: (jobs.relay.run_once(), worker.run_once(), jobs.listed("--status", "cancelled"))[2])
    assert jobs.count("SELECT count(*) FROM public.message_failures") == 0


@pytest.mark.long
def test_jobs_are_cancelled_by_the_name_of_a_queue_without_a_consumer(jobs: JobCommands) -> None:
    ready, delayed, kept = jobs.job(), jobs.job(run_at=timedelta(days=1)), jobs.job()
    assert "would be cancelled" in jobs.output("cancel", "mail", ready, "--dry-run")
    assert len(jobs.listed()) == 3
    assert [each["before"] for each in jobs.json("cancel", "mail", ready, delayed)] == ["ready", "delayed"]
    assert jobs.listed() == [("ready", kept)]
    assert jobs.queues()["mail"]["consumer"] is None
    jobs.redis("DEL", *jobs.redis("KEYS", jobs.addresses["key_prefix"] + "{queue/mail}*"))
    eventually(lambda: jobs.relay.run_once() is not None and jobs.lists.job("mail", uuid.UUID(kept)))
    drain_queue(jobs, jobs.worker(mailer()))
    outcomes = "SELECT event_id::text, outcome FROM public.processed_messages WHERE consumer = 'mailer'"
    assert dict(jobs.db.execute(outcomes).fetchall()) == {ready: "cancelled", delayed: "cancelled", kept: "applied"}
    assert "pass its name instead: mailer" in jobs.refused("cancel", "mail", kept)


@pytest.mark.long
def test_a_queue_is_found_before_the_relay_registers_it(jobs: JobCommands) -> None:
    job = jobs.job()
    jobs.redis("DEL", jobs.addresses["key_prefix"] + "queues")
    assert jobs.listed() == [("ready", job)]
    assert [each["before"] for each in jobs.json("cancel", "mail", job)] == ["ready"]
    assert jobs.listed("--status", "cancelled") == [("cancelled", job)]
    for name in ("sms", "not a {name}"):
        assert "there is no queue" in jobs.refused("list", name)


def test_a_queue_that_the_acl_hides_is_reported_as_missing(jobs: JobCommands, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ListTransport, "jobs", Mock(side_effect=AccessDenied("no permissions", "NOPERM")))
    assert "there is no queue" in jobs.refused("list", "sms")


@pytest.mark.long
def test_a_consumer_without_handlers_allows_cancelling_in_an_unopened_queue(
    jobs: JobCommands,
) -> None:
    ready, delayed = jobs.job(queue="reports"), jobs.job(queue="reports", run_at=timedelta(days=1))
    assert "'reporter'" in jobs.refused("cancel", "reporter", ready, delayed, "--unseen")
    worker = jobs.worker(Consumer("reporter", queues=["reports"]))
    eventually(lambda: worker.run_once() is not None and jobs.queues()["reports"]["waiting"] == 1)
    assert {each["before"] for each in jobs.json("cancel", "reporter", ready, delayed)} == {"waiting", "delayed"}


@pytest.mark.long
def test_dead_lettered_jobs_are_requeued(jobs: JobCommands, worker: Worker) -> None:
    dead, other, waits = jobs.job("rejected"), jobs.job("rejected"), jobs.job("fails")
    drain_queue(jobs, worker)
    assert jobs.json("requeue", "mailer", dead, "--dry-run")["would_be_requeued"] == 1
    assert jobs.queues()["mail"]["dead"] == 2
    assert jobs.json("requeue", "mailer", dead) == {"selected": 1, "requeued": 1, "kept": {}}
    assert jobs.listed() == [("waiting", waits), ("waiting", dead), ("failed", other)]
    result = jobs.run(consumer_app, "jobs", "requeue", "mailer", dead, waits, other)
    assert (result.exit_code, result.stdout) == (3, "1 requeued\n")
    assert result.stderr.splitlines() == [f"{job_id}  waiting: not a dead-lettered job" for job_id in (dead, waits)]
    eventually(lambda: worker.run_once() is not None and jobs.queues()["mail"]["dead"] == 2)


@pytest.mark.long
@pytest.mark.parametrize("unavailable", ["REDIS_URL", "DATABASE_URL"])
def test_job_commands_do_not_print_passwords(
    jobs: JobCommands,
    worker: Worker,
    unavailable: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    scheme = {"REDIS_URL": "redis", "DATABASE_URL": "postgresql"}[unavailable]
    for name, value in (jobs.environment | {unavailable: f"{scheme}://somebody:S3cr3t%21%2540@127.0.0.1:1/0"}).items():
        monkeypatch.setenv(name, value)
    for command in [
        "outbox queues",
        "consumer jobs list mail",
        f"consumer jobs show mail {uuid.UUID(int=1)}",
        f"consumer jobs cancel mailer {uuid.UUID(int=1)}",
        f"consumer jobs requeue mailer {uuid.UUID(int=1)}",
    ]:
        package, *rest = command.split()
        monkeypatch.setattr(sys, "argv", [package, *rest])
        with pytest.raises(SystemExit) as ended:
            {"outbox": outbox_main, "consumer": consumer_main}[package]()
        output = capsys.readouterr()
        assert (ended.value.code, output.out) == (1, "")
        assert output.err.startswith("error: ")
        assert len(output.err.splitlines()) == 1
        assert "S3cr3t" not in output.err


@pytest.mark.long
@pytest.mark.parametrize("run_at", [None, timedelta(days=1)], ids=["ready", "delayed"])
def test_a_cancelled_job_that_is_still_in_redis_is_not_listed_as_queued(
    run_at: timedelta | None, jobs: JobCommands, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The relay republishes a cancelled job if Redis loses its data."""
    cancelled, kept = jobs.job(run_at=run_at), jobs.job(run_at=run_at)
    monkeypatch.setattr(type(jobs.lists.bulk), "cancel", lambda *_: {})
    jobs.output("cancel", "mailer", cancelled)
    assert [(each["status"], each["redis"]["status"]) for each in jobs.json("show", "mail", cancelled)] == [
        ("cancelled", "delayed" if run_at else "ready")
    ]
    assert [job_id for _, job_id in jobs.listed()] == [kept]
