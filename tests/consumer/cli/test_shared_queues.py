"""A queue to which several outboxes publish."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import timedelta
from typing import Any

import pytest
import redis

from consumer import Consumer
from outbox import Job, jobs
from outbox.diagnostics import monitoring
from outbox.embedded import ValkeyServer
from outbox.transport import ListTransport
from outbox.transport.redis import acl
from tests.support import loop_clock
from tests.support.dashboard import client, log_in
from tests.support.job_commands import mailer
from tests.support.shared_topics import OUTBOXES, SharedTopics


@pytest.fixture
def shared(migrated_databases: Callable[..., str], redis_url: str, prefix: str) -> Iterator[SharedTopics]:
    with ExitStack() as stack:
        yield SharedTopics(migrated_databases, redis_url, stack, prefix)


def job(what: str = "done", queue: str = "mail", **fields: Any) -> Job:
    return Job(queue=queue, type="send", payload={"what": what}, **fields)


def status(shared: SharedTopics, job_id: str, queue: str = "mail") -> str | None:
    found = jobs.state(shared.redis_url, queue, uuid.UUID(job_id), prefix=shared.prefix)
    return found and found.status


@pytest.mark.long
def test_each_outbox_reports_its_own_queues_and_failures(shared: SharedTopics) -> None:
    shared.start_relays()
    (dead,), (waiting,) = shared.record(None, job("rejected")), shared.record("eu", job("fails"))
    (sms,) = shared.record("us", job(queue="sms"))
    shared.run(lambda: status(shared, waiting) and status(shared, sms, "sms"))
    shared.start_worker(mailer())

    def summary() -> list[list[tuple[Any, ...]]]:
        found = [monitoring.queues(shared.settings(name)) for name in OUTBOXES]
        return [[(q.queue, q.consumer, sum(q.ready.values()), q.waiting, q.dead) for q in each] for each in found]

    shared.run(lambda: (status(shared, dead), status(shared, waiting)) == ("failed", "waiting"))
    assert summary()[0] == [("mail", "mailer", 0, 0, 1)]
    loop_clock.advance(20)  # to the worker's next report; each summary on the way there would be slow
    shared.run(lambda: summary()[1] == [("mail", "mailer", 0, 1, 0)])
    assert [row[:3] for row in summary()[2]] == [("sms", None, 1)]


@pytest.mark.long
def test_jobs_of_every_outbox_are_listed_shown_and_cancelled(shared: SharedTopics) -> None:
    shared.start_relays()
    ids = {name: shared.record(name, job())[0] for name in OUTBOXES}
    (sms,) = shared.record("us", job(queue="sms"))
    shared.run(lambda: all(status(shared, each) for each in ids.values()) and status(shared, sms, "sms"))
    with closing(ListTransport.from_url(shared.redis_url, prefix=shared.prefix)) as lists:
        shared.run(lambda: len(lists.queues()) == 4)
    assert {each["outbox"]: each["id"] for each in shared.json("jobs", "list", "mail")} == ids
    assert shared.command("jobs", "list", "sms").stdout.endswith("outbox us\n")
    assert "  outbox    eu\n" in shared.command("jobs", "show", "mail", ids["eu"]).stdout
    assert shared.json("jobs", "cancel", "mail", ids["eu"])[0]["before"] == "ready"
    shared.start_worker(mailer())
    shared.run(lambda: [status(shared, each) for each in ids.values()] == ["completed", "cancelled", "completed"])


@pytest.mark.long
def test_failed_jobs_of_a_named_outbox_are_cancelled_and_requeued(shared: SharedTopics) -> None:
    shared.start_relays("eu")
    waiting, dead = shared.record("eu", job("fails"), job("rejected"))
    shared.start_worker(mailer())
    shared.run(lambda: (status(shared, waiting), status(shared, dead)) == ("waiting", "failed"))
    assert [each["outbox"] for each in shared.json("jobs", "list", "mail")] == ["eu", "eu"]
    browser = log_in(client(shared.urls[None], shared.redis_url, key_prefix=shared.prefix))
    assert f"{waiting} · outbox eu" in browser.get("/jobs/mail/?status=waiting").text
    assert "<dt>Outbox</dt><dd>eu</dd>" in browser.get(f"/jobs/mail/{waiting}").text
    shared.command("jobs", "cancel", "mailer", waiting)
    assert status(shared, waiting) == "cancelled"
    shared.command("jobs", "requeue", "mailer", dead)
    assert [(each["status"], each["outbox"]) for each in shared.json("jobs", "show", "mail", dead)] == [
        ("waiting", "eu")
    ]


@pytest.mark.long
def test_each_job_runs_once_with_generated_users(
    migrated_databases: Callable[..., str], own_valkey: Callable[..., ValkeyServer]
) -> None:
    server, seen, consumer = own_valkey(), list[tuple[str, str | None]](), Consumer("mailer", queues=["mail"])
    consumer.job("send")(lambda job, session: seen.append((str(job.id), job.outbox)))
    with ExitStack() as stack:
        admin: Any = stack.enter_context(redis.Redis.from_url(server.url))
        for command in acl.users(["queue/mail"]):
            admin.execute_command(*command.split(), ">pw")
        relay, worker = (server.url.replace("://", f"://outbox_{user}:pw@") for user in ("relay", "consumer"))
        shared = SharedTopics(migrated_databases, worker, stack)
        shared.start_relays(redis_url=relay)
        expected = [(each, name) for name in OUTBOXES for each in shared.record(name, job(), job())]
        direct = job()
        assert jobs.enqueue(worker, direct) == [True]
        expected.append((str(direct.id), None))
        shared.start_worker(consumer)
        shared.run(lambda: all(status(shared, each) == "completed" for each, _ in expected))
        assert sorted(seen) == sorted(expected)
        assert [entry for entry in admin.acl_log() if not entry["object"].startswith("client|")] == []  # optional


@pytest.mark.long
def test_delayed_jobs_of_a_named_outbox_survive_redis_data_loss(
    migrated_databases: Callable[..., str], own_valkey: Callable[..., ValkeyServer]
) -> None:
    with ExitStack() as stack:
        shared = SharedTopics(migrated_databases, own_valkey().url, stack)
        shared.start_relays("eu")
        shared.start_worker(mailer())
        (late,) = shared.record("eu", job(run_at=timedelta(days=90)))
        shared.run(lambda: shared.sql("eu", "SELECT FROM outbox_delayed"))
        shared.run(lambda: shared.sql("eu", "SELECT FROM outbox_group WHERE acked > 0"))  # only the copy restores it
        (soon,) = shared.record("eu", job(run_at=timedelta(minutes=10)))
        shared.run(lambda: status(shared, soon))
        stack.enter_context(redis.Redis.from_url(shared.redis_url)).flushall()
        shared.run(lambda: status(shared, soon) and status(shared, late))
        listed = [(each["id"], each["status"], each["outbox"]) for each in shared.json("jobs", "list", "mail")]
        assert listed == [(soon, "delayed", "eu"), (late, "delayed", "eu")]
        shared.command("jobs", "cancel", "mailer", late)
        shared.run(lambda: not shared.sql("eu", "SELECT FROM outbox_delayed"))
