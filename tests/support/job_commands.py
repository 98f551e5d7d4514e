"""A harness for the job commands."""

from __future__ import annotations

import json
import uuid
from contextlib import ExitStack
from typing import Any

import psycopg
from sqlalchemy.orm import Session
from typer.testing import Result

from consumer import Consumer, Envelope, Reject, Retry
from consumer.cli import app as consumer_app
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, Job, record
from outbox.cli import app as outbox_app
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import Router
from tests.support.cached_cli import invoke
from tests.support.waiting import eventually

LATER = Retry(attempts=5, first_seconds=3600, longest_seconds=3600)


class JobCommands:
    """Runs job commands, with a relay and workers that the test advances one iteration at a time."""

    def __init__(self, database_url: str, redis_url: str, prefix: str, stack: ExitStack) -> None:
        self.addresses: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
        self.environment = {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
        self.db = stack.enter_context(psycopg.connect(database_url, autocommit=True))
        self.lists = Router.from_url(redis_url, prefix=prefix, claim_seconds=0.05).lists
        stack.callback(self.lists.close)
        self.relay = Relay(RelaySettings(**self.addresses, check_seconds=0.02, trim_seconds=0.02))
        stack.callback(self.relay.close)
        self.stack = stack

    def worker(self, consumer: Consumer) -> Worker:
        settings = ConsumerSettings(**self.addresses, check_seconds=0.02, block_seconds=0.02)
        created = Worker(consumer, settings)
        self.stack.callback(created.close)
        return created

    def record(self, *given: Event) -> list[str]:
        with psycopg.connect(self.environment["DATABASE_URL"]) as connection:
            record(connection, *given)
        self.relay.run_once()
        return [str(each.id) for each in given]

    def job(self, what: str = "done", **fields: Any) -> str:
        """Record a job, wait until it is queued, and return its ID."""
        queue = fields.pop("queue", "mail")
        (job_id,) = self.record(Job(queue=queue, type="send", payload={"what": what, "card": "xyzw"}, **fields))
        eventually(lambda: self.relay.run_once() is not None and self.lists.job(queue, uuid.UUID(job_id)))
        return job_id

    def run(self, app: Any, *arguments: str, **environment: str) -> Result:
        return invoke(app, arguments, env=self.environment | {"CONSUMER_SCHEMA": None} | environment)

    def output(self, *arguments: str, code: int = 0) -> str:
        result = self.run(consumer_app, "jobs", *arguments)
        assert result.exit_code == code, (result.output, result.exception)
        return result.stdout

    def json(self, *arguments: str, code: int = 0) -> Any:
        return json.loads(self.output(*arguments, "--json", code=code))

    def refused(self, *arguments: str, **environment: str) -> str:
        result = self.run(consumer_app, "jobs", *arguments, **environment)
        assert result.exit_code == 1, result.output
        return str(result.exception)

    def queues(self) -> dict[str, dict[str, Any]]:
        result = self.run(outbox_app, "queues", "--json")
        assert result.exit_code == 0, (result.output, result.exception)
        return {each["queue"]: each for each in json.loads(result.stdout)}

    def listed(self, *arguments: str) -> list[tuple[str, str]]:
        return [(each["status"], each["id"]) for each in self.json("list", "mail", *arguments)]

    def claim(self, number: int, queue: str = "mail") -> None:
        """Claim jobs as a worker that then crashes."""
        assert len(self.lists.read("mailer", "gone", [f"queue/{queue}"], number, 0)) == number

    def count(self, query: str, *parameters: Any) -> int:
        row = self.db.execute(query.encode(), parameters).fetchone()
        assert row is not None
        return int(row[0])

    def redis(self, *command: Any) -> Any:
        return self.lists._servers.run([(str(command[1]), command)])[0]


def mailer(name: str = "mailer", **subscription: Any) -> Consumer:
    consumer = Consumer(name, **(subscription or {"queues": ["mail"]}), retry=LATER)

    def send(job: Envelope, session: Session) -> dict[str, str]:
        if job.payload["what"] == "rejected":
            raise Reject("no such address\x1b[2J")
        if job.payload["what"] == "fails":
            raise ValueError("not now")
        return {"answer": "s3cret"}

    (consumer.on if subscription.get("topics") else consumer.job)("send")(send)
    return consumer


def drain_queue(jobs: JobCommands, worker: Worker) -> None:
    eventually(lambda: worker.run_once() is not None and jobs.lists.queues()[0].counts["ready"] == 0)
