"""`outbox queues` with running consumers."""

from __future__ import annotations

import json
import logging
import re
from datetime import datetime

import pytest

from consumer.cli import app as consumer_app
from consumer.worker import Worker
from outbox import Event
from outbox.cli import app as outbox_app
from outbox.transport.reports import REPORTS_KEY
from tests.support.job_commands import JobCommands, drain_queue, mailer
from tests.support.waiting import eventually


@pytest.mark.long
def test_queues_reports_counts_from_redis_and_postgresql(jobs: JobCommands, worker: Worker) -> None:
    for behavior in ("done", "done", "fails", "rejected"):
        jobs.job(behavior)
    drain_queue(jobs, worker)
    due = datetime.fromisoformat("2030-01-31T09:00:00+00:00")
    jobs.job(run_at=due)
    for priority in ("high", "low", "low"):
        jobs.job(priority=priority)
    jobs.job(queue="paper")
    found = jobs.queues()
    assert list(found) == ["mail", "paper"]
    mail, paper = found["mail"], found["paper"]
    assert 0 < mail.pop("oldest_ready_seconds") < 60
    assert mail == {
        "queue": "mail",
        "consumer": "mailer",
        "whole": True,
        "ready": {"high": 1, "normal": 0, "low": 2},
        "delayed": 1,
        "next_due": due.isoformat(),
        "running": 0,
        "orphaned": 0,
        "waiting": 1,
        "dead": 1,
        "kept": {"completed": 2, "failed": 1},
    }
    assert (paper["consumer"], paper["ready"], paper["oldest_ready_seconds"] is None) == (
        None,
        {"high": 0, "normal": 1, "low": 0},
        False,
    )
    head, first, second = jobs.run(outbox_app, "queues").stdout.splitlines()
    columns = [words.strip() for words in re.split(r"  +", head)]
    assert columns[:6] == ["queue", "consumer", "ready", "oldest", "delayed", "next due"]
    assert columns[-3:] == ["dead", "completed", "cancelled"]
    shown = re.split(r"  +", first)
    assert shown[:3] + shown[4:] == [
        "mail",
        "mailer",
        "1/0/2",
        "1",
        "2030-01-31T09:00:00Z",
        "0",
        "0",
        "1",
        "1",
        "2",
        "0",
    ]
    assert re.fullmatch(r"\d+\.\d s", shown[3])
    assert re.split(r"  +", second)[:3] == ["paper", "-", "0/1/0"]
    # Without its tables or its report, the consumer's failures are unknown.
    assert jobs.redis("DEL", jobs.addresses["key_prefix"] + REPORTS_KEY) == 1
    elsewhere = jobs.run(outbox_app, "queues", CONSUMER_SCHEMA="elsewhere").stdout.splitlines()[1]
    assert re.split(r"  +", elsewhere)[8:10] == ["?", "?"]


@pytest.mark.long
def test_queues_reports_a_queue_that_redis_has_lost(jobs: JobCommands) -> None:
    assert "no queues" in jobs.run(outbox_app, "queues").stdout.lower()
    jobs.job()
    assert jobs.queues()["mail"]["whole"]
    prefix = jobs.addresses["key_prefix"]
    jobs.redis("DEL", f"{prefix}queues")
    jobs.redis("DEL", f"{prefix}{{queue/mail}}:relay")
    assert not jobs.queues()["mail"]["whole"]
    assert "INCOMPLETE" in jobs.run(outbox_app, "queues").stdout


@pytest.mark.long
def test_a_crashed_workers_job_is_orphaned_until_reclaimed(jobs: JobCommands, worker: Worker) -> None:
    jobs.job()
    jobs.claim(1)
    eventually(lambda: jobs.queues()["mail"]["orphaned"] == 1)
    mail = jobs.queues()["mail"]
    assert (mail["running"], sum(mail["ready"].values())) == (1, 0)
    eventually(lambda: worker.run_once() is not None and jobs.queues()["mail"]["kept"] == {"completed": 1})
    assert jobs.queues()["mail"]["orphaned"] == 0


@pytest.mark.long
def test_dead_letters_and_backlog_are_reported_accurately(
    jobs: JobCommands, worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    """Three events and two jobs are dead, four jobs orphaned, five events cannot be published."""
    prefix = jobs.addresses["key_prefix"]
    wallet = jobs.worker(mailer("wallet", topics=["payments"]))
    letters = [Event(topic="payments", type="send", key=str(n), payload={"what": "rejected"}) for n in range(3)]
    with caplog.at_level(logging.ERROR):
        dead = {*jobs.record(*letters), jobs.job("rejected"), jobs.job("rejected")}
        drain_queue(jobs, worker)
        query = "SELECT count(*) FROM public.dead_letters"
        eventually(lambda: wallet.run_once() is not None and jobs.count(query) == 5)
    errors = [entry.getMessage() for entry in caplog.records if entry.levelno == logging.ERROR]
    assert sorted(job_id for job_id in dead for text in errors if job_id in text) == sorted(dead), "one for each"
    assert "xyzw" not in caplog.text
    for _ in range(4):
        jobs.job()
    jobs.claim(4)
    eventually(lambda: jobs.queues()["mail"]["orphaned"] == 4)
    jobs.redis("SET", f"{prefix}{{refunds}}", "not a stream")
    jobs.record(*(Event(topic="refunds", type="send", key=str(n), payload=n) for n in range(5)))

    mail = jobs.queues()["mail"]
    assert (mail["dead"], mail["orphaned"], mail["running"]) == (2, 4, 4)
    for name, number in (("wallet", 3), ("mailer", 2)):
        sums = json.loads(jobs.run(consumer_app, "status", name, "--json").stdout)
        assert [each["count"] for each in sums["dead"].values()] == [number]
        assert jobs.count("SELECT count(*) FROM public.dead_letters WHERE consumer = %s", name) == number
    base = f"{prefix}{{queue/mail}}"
    assert jobs.redis("HLEN", f"{base}:processing") == jobs.redis("ZCARD", f"{base}:claims") == 4
    ages = []
    for _ in range(2):
        jobs.relay.run_once()
        result = jobs.run(outbox_app, "status", "--json")
        streams = {each["stream"]: each for each in json.loads(result.stdout)["streams"]}
        assert streams["refunds"]["unpublished"] == 5
        (group,) = streams["queue/mail"]["groups"]
        assert (group["dead"], group["pending"], group["orphaned"]) == (2, 4, 4)
        assert re.search(r"4 running \(4 orphaned\)", jobs.run(outbox_app, "status").stdout)
        ages.append(streams["refunds"]["unpublished_seconds"])
    assert 0 < ages[0] < ages[1]
