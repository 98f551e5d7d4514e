"""Cancelling jobs that are queued, scheduled for retry, running or finished."""

from __future__ import annotations

import threading
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import psycopg
import pytest
from sqlalchemy import text

from consumer import Envelope, Retry
from consumer.ledger import Operations
from consumer.operations.jobs import Cancelled, cancel
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.postgres import connections
from outbox.transport import Settled
from tests.consumer.processing.recording_queue import RecordingQueue, drain, mailer, outcome, put_in_ledger
from tests.consumer.processing.recording_queue import db as db
from tests.consumer.processing.recording_queue import queue as queue
from tests.consumer.processing.recording_queue import shared_tables as shared_tables
from tests.consumer.processing.recording_queue import start as start
from tests.support.waiting import eventually


@pytest.fixture
def cancelled(db: psycopg.Connection[Any], queue: RecordingQueue) -> Callable[[uuid.UUID], Cancelled]:
    return lambda job: cancel(db, Operations("mailer"), queue, "mail", job)


@pytest.mark.long
def test_cancellation_survives_redis_data_loss(
    db: psycopg.Connection[Any],
    queue: RecordingQueue,
    start: Callable[..., Worker],
    cancelled: Callable[[uuid.UUID], Cancelled],
) -> None:
    """This includes jobs that are not yet published or are already claimed."""
    consumer, ran = mailer(), list[uuid.UUID]()
    consumer.job("send")(lambda job, session: ran.append(job.id))
    job, unpublished = uuid7(), uuid7()
    queue.status[job] = "delayed"
    assert cancelled(job) == Cancelled("cancelled", "delayed")
    assert cancelled(job) == Cancelled("cancelled", "cancelled")
    queue.fails = True
    assert cancelled(unpublished) == Cancelled("cancelled")  # without updating Redis
    for each in (job, unpublished):
        queue.put(id=each)
    good = queue.put()
    drain(start(consumer), lambda: good in queue.settled)
    assert ran == [good]
    assert queue.settled[job] == queue.settled[unpublished] == [Settled("cancelled")]


@pytest.mark.long
def test_retry_can_be_cancelled_even_when_leased(
    db: psycopg.Connection[Any],
    queue: RecordingQueue,
    start: Callable[..., Worker],
    cancelled: Callable[[uuid.UUID], Cancelled],
    database_url: str,
) -> None:
    consumer, tries = mailer(retry=Retry(first_seconds=60, longest_seconds=60)), list[uuid.UUID]()

    @consumer.job("send")
    def send(job: Envelope, session: Any) -> None:
        tries.append(job.id)
        raise ValueError

    waits, leased = queue.put(), queue.put()
    drain(start(consumer), lambda: len(tries) == 2)
    engine = connections.engine(database_url, "handlers")
    processor = Processor(consumer, engine)
    db.execute("UPDATE message_failures SET next_attempt_at = now() WHERE event_id = %s", (leased,))
    ((lease,), _) = processor.gateway.lease(60, 10)
    for job in (waits, leased):
        assert cancelled(job) == Cancelled("cancelled", "waiting")
        assert queue.last(job) == Settled("cancelled")
        assert outcome(db, job) == "cancelled"
    assert processor.process([lease]) == [Outcome.DUPLICATE]
    engine.dispose()
    assert sorted(tries) == sorted([waits, leased])
    assert db.execute("SELECT FROM message_failures").fetchall() == []


@pytest.mark.parametrize(
    ("before", "status"), [("applied", "completed"), ("dead", "failed"), ("cancelled", "cancelled")]
)
def test_finished_job_cannot_be_cancelled(
    db: psycopg.Connection[Any], cancelled: Callable[[uuid.UUID], Cancelled], before: str, status: Any
) -> None:
    job = uuid7()
    put_in_ledger(db, job, before)
    assert cancelled(job) == Cancelled(status)
    assert outcome(db, job) == before


@pytest.mark.long
@pytest.mark.parametrize("waited", [False, True])
def test_running_job_cannot_be_cancelled_and_runs_once(
    db: psycopg.Connection[Any],
    queue: RecordingQueue,
    start: Callable[..., Worker],
    cancelled: Callable[[uuid.UUID], Cancelled],
    monkeypatch: pytest.MonkeyPatch,
    waited: bool,
) -> None:
    """On the first attempt or a retry. Cancellation does not wait for the job to finish."""
    monkeypatch.setattr("consumer.operations.jobs.cancellation._LOCK_TIMEOUT_SECONDS", 0.1)
    consumer, running, end = mailer(), threading.Event(), threading.Event()
    tries: list[int] = []

    @consumer.job("send")
    def send(job: Envelope, session: Any) -> None:
        session.execute(text("INSERT INTO public.sent VALUES (:id)"), {"id": job.id})
        tries.append(1)
        if waited and len(tries) == 1:
            raise ValueError
        running.set()
        assert end.wait(30)

    job, worker = queue.put(), start(consumer)
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        assert running.wait(30)
        assert cancelled(job) == Cancelled("running")
        end.set()
        eventually(lambda: outcome(db, job) == "applied")
        assert cancelled(job) == Cancelled("completed")
    finally:
        end.set()
        worker.stop()
        thread.join()
    assert db.execute("SELECT id FROM public.sent").fetchall() == [(job,)]


@pytest.mark.long
def test_racing_job_is_either_cancelled_or_run(
    db: psycopg.Connection[Any],
    queue: RecordingQueue,
    start: Callable[..., Worker],
    database_url: str,
) -> None:
    """Three workers race with three cancelling clients. Every second job fails its first attempt."""
    consumer, failed = mailer(), set[uuid.UUID]()

    @consumer.job("send")
    def send(job: Envelope, session: Any) -> None:
        session.execute(text("INSERT INTO public.sent VALUES (:id)"), {"id": job.id})
        if job.payload and job.id not in failed:
            failed.add(job.id)
            raise ValueError

    jobs = [queue.put(payload=n % 2) for n in range(150)]
    ends: list[dict[uuid.UUID, Cancelled]] = [{}, {}, {}]
    workers = [start(consumer) for _ in range(3)]

    def cancels(found: dict[uuid.UUID, Cancelled], some: Sequence[uuid.UUID]) -> None:
        with psycopg.connect(database_url, autocommit=True) as connection:
            for job in some:
                found[job] = cancel(connection, Operations("mailer"), queue, "mail", job)

    threads = [threading.Thread(target=worker.run) for worker in workers]
    threads += [
        threading.Thread(target=cancels, args=(found, some))
        for found, some in zip(ends, (jobs[::-1], jobs[50:], jobs[::3]), strict=True)
    ]
    for thread in threads:
        thread.start()
    for thread in threads[3:]:
        thread.join()
    finished = "SELECT count(*) = 150 FROM processed_messages WHERE outcome IN ('applied', 'cancelled')"
    eventually(lambda: bool(db.execute(finished).fetchone() == (True,)))
    for worker in workers:
        worker.stop()
    for thread in threads[:3]:
        thread.join()
    sent = Counter(row[0] for row in db.execute("SELECT id FROM public.sent"))
    assert set(sent.values()) <= {1}
    for job in jobs:
        assert (outcome(db, job) == "applied") == (job in sent)
        message = {found[job].status for found in ends if job in found}
        assert ("cancelled" not in message) if job in sent else message <= {"cancelled", "running"}
    assert db.execute("SELECT FROM message_failures").fetchall() == []
