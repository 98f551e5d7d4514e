"""A queue to which several outboxes publish."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from outbox import Job, jobs, operations
from outbox.transport import ListTransport
from tests.support.job_commands import mailer
from tests.support.shared_topics import OUTBOXES, SharedTopics


@pytest.fixture
def shared(empty_databases: Callable[[], str], redis_url: str, prefix: str) -> Iterator[SharedTopics]:
    with ExitStack() as stack:
        yield SharedTopics(empty_databases, redis_url, stack, prefix)


def job(what: str = "done", queue: str = "mail", **fields: Any) -> Job:
    return Job(queue=queue, type="send", payload={"what": what}, **fields)


def status(shared: SharedTopics, job_id: str, queue: str = "mail") -> str | None:
    found = jobs.state(shared.redis_url, queue, uuid.UUID(job_id), prefix=shared.prefix)
    return found and found.status


def test_each_outbox_reports_its_own_queues_and_failures(shared: SharedTopics) -> None:
    shared.start_relays()
    (dead,), (waiting,) = shared.record(None, job("rejected")), shared.record("eu", job("fails"))
    (sms,) = shared.record("us", job(queue="sms"))
    shared.run(lambda: status(shared, waiting) and status(shared, sms, "sms"))
    shared.start_worker(mailer())

    def summary() -> list[list[tuple[Any, ...]]]:
        found = [operations.queues(shared.settings(name)) for name in OUTBOXES]
        return [[(q.queue, q.consumer, sum(q.ready.values()), q.waiting, q.dead) for q in each] for each in found]

    shared.run(lambda: (status(shared, dead), status(shared, waiting)) == ("failed", "waiting"))
    assert summary()[0] == [("mail", "mailer", 0, 0, 1)]
    shared.run(lambda: summary()[1] == [("mail", "mailer", 0, 1, 0)])
    assert [row[:3] for row in summary()[2]] == [("sms", None, 1)]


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


def test_failed_jobs_of_a_named_outbox_are_cancelled_and_requeued(shared: SharedTopics) -> None:
    shared.start_relays("eu")
    waiting, dead = shared.record("eu", job("fails"), job("rejected"))
    shared.start_worker(mailer())
    shared.run(lambda: (status(shared, waiting), status(shared, dead)) == ("waiting", "failed"))
    assert [each["outbox"] for each in shared.json("jobs", "list", "mail")] == ["eu", "eu"]
    shared.command("jobs", "cancel", "mailer", waiting)
    assert status(shared, waiting) == "cancelled"
    shared.command("jobs", "requeue", "mailer", dead)
    assert [(each["status"], each["outbox"]) for each in shared.json("jobs", "show", "mail", dead)] == [
        ("waiting", "eu")
    ]
