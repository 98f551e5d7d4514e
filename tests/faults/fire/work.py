"""Job handlers, and the producer (``python -m tests.faults.fire.work``)."""

from __future__ import annotations

import os
import random
import sys
import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, Literal

import psycopg
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Retry
from outbox import Job, jobs, record
from outbox.envelope import uuid7
from outbox.errors import TransportError
from outbox.transport import ListTransport
from tests.faults.soak.logs import INJECTED
from tests.support.committing_service import CommittingService
from tests.support.waiting import fault_seconds

QUEUE, IDLE_QUEUE = "mail", "idle"
#: No unique constraint, so that duplicate effects are visible.
TABLES = """
    CREATE TABLE public.effects (id uuid, due timestamptz, claimed timestamptz, started timestamptz, delivery_count int)
"""
#: Maximum job delay, and a producer's mean interval between jobs.
DELAY_SECONDS, PAUSE_SECONDS = fault_seconds(1, 2), 0.03
#: Probabilities per job.
_RESEND, _SHARED_ID, _SLOW, _FAILING = 0.1, 0.05, 0.03, 0.01

_driver = os.environ.get("SOAK_DRIVER")
_service = CommittingService(_driver, os.environ["DATABASE_URL"]) if _driver else None
_retry = Retry(attempts=1000, first_seconds=0.1, longest_seconds=1)
worker = Consumer("worker", queues=[QUEUE], retry=_retry, database=_service and _service.database)
scheduler = Consumer("scheduler", queues=[IDLE_QUEUE])


def write(job: Envelope, session: Session) -> dict[str, str]:
    started = datetime.now(UTC)  # Redis is local, so it uses the same clock
    try:
        found = jobs.state(_transport(), QUEUE, job.id)
    except TransportError:  # Redis hangs, and a failure would count as a false warning
        found = None
    session.execute(
        text("INSERT INTO public.effects VALUES (:id, :due, :claimed, :started, :count)"),
        {
            "id": job.id,
            "due": job.run_at,
            "started": started,
            "count": job.delivery_count,
            "claimed": found.since if found and found.status == "running" else None,
        },
    )
    if random.random() < _SLOW:
        time.sleep(random.uniform(0.05, 0.3))  # lets kills interrupt handlers
    if random.random() < _FAILING:
        raise RuntimeError(INJECTED)
    return {"to": str(job.key)}


worker.job("letter", transaction=True)(_service.handler(write) if _service else write)


@scheduler.job("unused")
def unused(job: Envelope, session: Session) -> None:
    """Never called. These workers only reclaim the other queue's jobs."""


@cache
def _transport() -> ListTransport:
    """Create the transport on first use, which is after the fork."""
    return ListTransport.from_url(os.environ["REDIS_URL"], prefix=os.environ["OUTBOX_KEY_PREFIX"])


class Journal:
    """A producer's write-ahead log, which survives SIGKILL.

    Each line is one write: the job before it is sent, then ``+ID`` once it is accepted.
    """

    def __init__(self, path: Path) -> None:
        path.touch()
        self._path = path

    def _append(self, line: bytes) -> None:
        with self._path.open("ab", buffering=0) as file:
            file.write(line)

    def intend(self, job: Job) -> None:
        due = job.run_at.isoformat() if isinstance(job.run_at, datetime) else "-"
        self._append(f"{job.id} {due} {job.priority} {job.lifo}\n".encode())

    def accepted(self, job: Job) -> None:
        self._append(f"+{job.id}\n".encode())

    def read(self) -> tuple[dict[uuid.UUID, Job], set[uuid.UUID]]:
        """Return all jobs, and the IDs of the unconfirmed ones."""
        found: dict[uuid.UUID, Job] = {}
        unconfirmed: set[uuid.UUID] = set()
        for line in self._path.read_text().splitlines():
            if line.startswith("+"):
                unconfirmed.discard(uuid.UUID(line[1:]))
                continue
            job_id, due, priority, lifo = line.split()
            run_at = None if due == "-" else datetime.fromisoformat(due)
            job = _job(uuid.UUID(job_id), run_at, priority, lifo == "True")
            found[job.id] = job
            unconfirmed.add(job.id)
        return found, unconfirmed

    def recover(self, send: Callable[[Job], object]) -> dict[uuid.UUID, Job]:
        """Resend unconfirmed jobs with their original IDs, and return all jobs."""
        found, unconfirmed = self.read()
        for job_id in unconfirmed:
            send(found[job_id])
            self.accepted(found[job_id])
        return found


def _job(job_id: uuid.UUID, run_at: datetime | None, priority: Any, lifo: bool) -> Job:
    return Job(
        queue=QUEUE,
        type="letter",
        id=job_id,
        key=str(job_id)[:4],
        payload={"text": "x" * 100},
        run_at=run_at,
        priority=priority,
        lifo=lifo,
    )


def _random_job() -> Job:
    if random.random() < _SHARED_ID:  # all producers derive the same ID within 0.1 s
        return _job(uuid.uuid5(uuid.NAMESPACE_OID, f"{time.time():.1f}"), None, "normal", False)
    later = datetime.now(UTC) + timedelta(seconds=random.uniform(0, DELAY_SECONDS))
    return _job(
        uuid7(),
        random.choice((None, later)),
        random.choice(("high", "normal", "low")),
        random.random() < 0.2,
    )


def sender(
    kind: Literal["record", "enqueue"], database_url: str, lists: Callable[[], ListTransport]
) -> Callable[[Job], object]:
    """Return a function that records or enqueues a job."""
    if kind == "enqueue":
        transport = lists()

        def enqueue(job: Job) -> None:
            while True:
                try:
                    jobs.enqueue(transport, job)
                    return
                except TransportError:  # a timeout under load
                    time.sleep(0.1)

        return enqueue

    connection = psycopg.connect(database_url)

    def recorded(job: Job) -> None:
        record(connection, job)
        connection.commit()

    return recorded


def produce(kind: Any, path: str) -> None:
    """Produce jobs until the process is killed."""
    journal, earlier = Journal(Path(path)), list[Job]()
    send = sender(kind, os.environ["DATABASE_URL"], _transport)
    journal.recover(send)
    while True:
        job = _random_job()
        journal.intend(job)
        send(job)
        journal.accepted(job)
        earlier = [*earlier[-50:], job]
        if random.random() < _RESEND:  # the original may be queued, running or completed
            send(random.choice(earlier))
        time.sleep(random.uniform(0, 2 * PAUSE_SECONDS))


if __name__ == "__main__":
    produce(*sys.argv[1:])
