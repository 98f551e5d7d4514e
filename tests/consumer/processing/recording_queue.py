"""An in-memory job queue that records statuses, and fixtures for workers that read it."""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from consumer import Consumer, Retry
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.errors import TransportUnavailable
from outbox.transport import Delivery, Settled
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually

QUEUE = "queue/mail"
SOON = Retry(attempts=1000, first_seconds=0.02, longest_seconds=0.02)


class RecordingQueue(MemoryTransport):
    """Records job statuses. Status updates and releases can be made to fail."""

    def __init__(self) -> None:
        super().__init__()
        self.settled: dict[uuid.UUID, list[Settled]] = {}
        self.status: dict[uuid.UUID, str] = {}
        self.fails = False
        self.acks_fail = 0
        self.bulk = SimpleNamespace(cancel=self._cancel, streams=lambda queue: [QUEUE])
        self.reports = SimpleNamespace(**vars(self.reports), is_transactional=lambda consumer: True)

    def ack(self, group: str, deliveries: Sequence[Delivery], settled: Sequence[Settled] | None = None) -> None:
        assert settled is not None
        if self.acks_fail:
            self.acks_fail -= 1
            raise TransportUnavailable("Redis: no reply", "TimeoutError")
        for delivery, each in zip(deliveries, settled, strict=True):
            self.settled.setdefault(uuid.UUID(delivery.fields[b"id"].decode()), []).append(each)
        super().ack(group, deliveries)

    def settle(self, stream: str, ended: Mapping[uuid.UUID, Settled]) -> None:
        if self.fails:
            raise TransportUnavailable("Redis: away", "ConnectionError")
        assert stream == QUEUE
        for job, each in ended.items():
            self.settled.setdefault(job, []).append(each)

    def _cancel(self, queue: str, ids: Sequence[uuid.UUID]) -> dict[uuid.UUID, str]:
        assert queue == "mail"
        if self.fails:
            raise TransportUnavailable("Redis: away", "ConnectionError")
        previous = {job_id: self.status[job_id] for job_id in ids if job_id in self.status}
        self.status |= dict.fromkeys(ids, "cancelled")
        return previous

    def put(self, kind: str = "send", payload: Any = None, stream: str = QUEUE, **fields: Any) -> uuid.UUID:
        job = fields.pop("id", None) or uuid7()
        wire = {"id": job, "type": kind, "data": json.dumps(payload)} | fields
        self.add(stream, {name.encode(): str(value).encode() for name, value in wire.items()})
        return uuid.UUID(str(job))

    def last(self, job: uuid.UUID) -> Settled:
        return self.settled[job][-1]


@pytest.fixture
def queue() -> RecordingQueue:
    return RecordingQueue()


@pytest.fixture
def shared_tables() -> str:
    return "CREATE TABLE public.sent (id uuid)"


@pytest.fixture
def db(database_url: str) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(database_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def start(database_url: str, queue: RecordingQueue) -> Iterator[Callable[..., Worker]]:
    with ExitStack() as stack:

        def make(consumer: Consumer, **options: Any) -> Worker:
            settings = {"check_seconds": 0.02, "block_seconds": 0.02} | options
            worker = Worker(
                consumer,
                ConsumerSettings(database_url=database_url, redis_url="redis://unused", **settings),
                transport=queue,
            )
            stack.callback(worker.close)
            return worker

        yield make


def mailer(**options: Any) -> Consumer:
    return Consumer("mailer", queues=["mail"], **({"retry": SOON} | options))


def outcome(db: psycopg.Connection[Any], job: uuid.UUID) -> str | None:
    row = db.execute("SELECT outcome FROM processed_messages WHERE event_id = %s", (job,)).fetchone()
    return row and row[0]


def put_in_ledger(db: psycopg.Connection[Any], job: uuid.UUID, outcome: str) -> None:
    db.execute("INSERT INTO processed_messages (consumer, event_id, outcome) VALUES ('mailer', %s, %s)", (job, outcome))


def drain(worker: Worker, done: Callable[[], bool]) -> None:
    eventually(lambda: worker.run_once() is not None and done())
