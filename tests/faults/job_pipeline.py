"""Run a relay and job workers in the test process."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import psycopg
from typer.testing import Result

from consumer import Consumer, Envelope
from consumer.cli import app as consumer_app
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, record
from outbox.cli import app
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support import cached_cli
from tests.support.consumer_harness import QueueHarness
from tests.support.waiting import eventually

STREAM = "queue/accounts"


class JobPipeline:
    """A relay and workers that a test runs one iteration at a time."""

    def __init__(self, queue: QueueHarness, stack: ExitStack) -> None:
        self.queue, self.lists = queue, queue.lists
        self.urls: dict[str, Any] = {"database_url": queue.database_url, "redis_url": queue.redis_url}
        self.relay = Relay(RelaySettings(**self.urls, check_seconds=0.02, trim_seconds=0.02))
        stack.callback(self.relay.close)
        self._stack = stack
        self.db = stack.enter_context(queue.connect())

    def worker(self, consumer: Consumer, observer: Any = None, **options: Any) -> Worker:
        short = {"check_seconds": 0.02, "block_seconds": 0.02}
        worker = Worker(consumer, ConsumerSettings(**self.urls, **(short | options)), observer=observer)
        self._stack.callback(worker.close)
        return worker

    def record(self, *submitted: Job) -> None:
        with psycopg.connect(self.queue.database_url) as connection:
            record(connection, *submitted)

    def run(self, worker: Worker, until: Callable[[], bool]) -> None:
        eventually(lambda: (self.relay.run_once(), worker.run_once(), until())[2])

    def status(self, target: Job) -> str | None:
        found = self.lists.job("accounts", target.id)
        return found and found.status

    def outbox(self, *command: str) -> Result:
        return self._command(app, *command)

    def consumer(self, *command: str) -> Result:
        return self._command(consumer_app, *command)

    def _command(self, target: Any, *command: str) -> Result:
        urls = {"DATABASE_URL": self.queue.database_url, "REDIS_URL": self.queue.redis_url}
        return cached_cli.invoke(target, command, env=urls)


def recording_consumer(seen: list[Envelope], **options: Any) -> Consumer:
    """Return a consumer that appends each job to `seen`."""
    consumer = Consumer("ledger", queues=["accounts"], **options)
    consumer.job("credited")(lambda job, session: seen.append(job))
    return consumer
