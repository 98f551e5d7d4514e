"""Job results, failures and batch sizes on PostgreSQL, with a `MemoryTransport` as the queue."""

from __future__ import annotations

import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
from sqlalchemy import text

from consumer import Consumer, Envelope, Reject, Retry
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.errors import DatabaseUnavailable, TransportUnavailable
from outbox.postgres import connections
from outbox.transport import Delivery, Settled
from tests.consumer.processing.recording_queue import QUEUE, SOON, RecordingQueue, drain, mailer, outcome, put_in_ledger
from tests.consumer.processing.recording_queue import db as db
from tests.consumer.processing.recording_queue import queue as queue
from tests.consumer.processing.recording_queue import shared_tables as shared_tables
from tests.consumer.processing.recording_queue import start as start
from tests.support.waiting import eventually

# --- outcomes --------------------------------------------------------------------------------------------------------


def test_job_result_survives_an_outage_at_the_barrier(
    db: psycopg.Connection[Any], database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:

    def unavailable(*_: object) -> None:
        raise psycopg.OperationalError("server closed the connection")

    consumer, new, known = mailer(), uuid7(), uuid7()
    consumer.job("send")(lambda job, session: "sent")
    put_in_ledger(db, known, "applied")
    engine = connections.engine(database_url, "test")
    jobs = [Delivery(QUEUE, str(n), {b"id": str(n).encode(), b"type": b"send", b"data": b"0"}) for n in (new, known)]
    processor = Processor(consumer, engine)
    with monkeypatch.context() as patched:
        patched.setattr("consumer.ledger.processed.ProcessedMessages.barrier", unavailable)
        with pytest.raises(DatabaseUnavailable):
            processor.run(jobs)
    results = [(item.outcome, item.result.json) for item in processor.run(jobs)]
    assert results == [(Outcome.APPLIED, b'"sent"'), (Outcome.DUPLICATE, None)]
    engine.dispose()


@pytest.mark.long
def test_job_status_is_reported_to_the_queue(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker]
) -> None:
    """The status includes the result. A failed job is retried from PostgreSQL and its status is updated afterwards."""
    consumer, broken = mailer(), [True]

    @consumer.job("send")
    def send(job: Envelope, session: Any) -> Any:
        session.execute(text("INSERT INTO public.sent VALUES (:id)"), {"id": job.id})
        if job.payload == "fail" and broken[0]:
            raise ValueError("the server is busy")
        if job.payload == "reject":
            raise Reject("no such address")
        return job.payload

    consumer.ignore("noise")
    nothing, much = queue.put(), queue.put(payload={"message": "é" * 3})
    fails, rejected = queue.put(payload="fail"), queue.put(payload="reject")
    noise, unknown, large = queue.put("noise"), queue.put("print"), queue.put(payload="x" * 70_000)
    worker = start(consumer)
    drain(worker, lambda: queue.pending("mailer", QUEUE) == 0 and large in queue.settled)
    assert queue.last(nothing) == Settled("completed")
    assert queue.last(much) == Settled("completed", '{"message":"ééé"}'.encode())
    place, first = "test_jobs.py:{} in send", send.__code__.co_firstlineno
    assert queue.last(rejected) == Settled("failed", error=f"Reject: no such address ({place.format(first + 6)})")
    assert queue.last(noise) == Settled("completed")
    assert queue.last(unknown) == Settled("waiting")
    note = "the result was not stored: 70,002 bytes of JSON, more than 65,536"
    assert queue.last(large) == Settled("completed", error=note)
    assert queue.settled[fails][0] == Settled(
        "waiting", error=f"ValueError: the server is busy ({place.format(first + 4)})"
    )

    broken[0] = False
    drain(worker, lambda: queue.last(fails).status == "completed")
    assert queue.last(fails).result == b'"fail"'
    assert Counter(row[0] for row in db.execute("SELECT id FROM public.sent")) == dict.fromkeys(
        (nothing, much, fails, large), 1
    )


@pytest.mark.long
def test_handlers_of_every_kind_have_results(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker]
) -> None:
    consumer = mailer()

    @consumer.job("async", timeout_seconds=30)
    async def send_async(job: Envelope, session: Any) -> Any:
        await session.execute(text("SELECT 1"))
        return job.type

    consumer.job("raw", raw=True)(lambda job, connection: connection.execute("SELECT 'raw'").fetchone())
    consumer.job("timed", timeout_seconds=30)(lambda job, session: job.type)
    found = {kind: queue.put(kind) for kind in ("async", "raw", "timed")}
    drain(start(consumer), lambda: queue.settled.keys() == set(found.values()))
    assert {kind: queue.last(job).result for kind, job in found.items()} == {
        "async": b'"async"', "raw": b'["raw"]', "timed": b'"timed"',
    }  # fmt: skip


@pytest.mark.long
def test_result_is_reported_after_a_redis_outage_unless_the_worker_dies(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker]
) -> None:
    """The work is done once in either case."""
    consumer, ran = mailer(), []
    consumer.job("send")(lambda job, session: ran.append(job.id) or "done")  # type: ignore[func-returns-value]
    reported_job, worker = queue.put(), start(consumer)
    queue.acks_fail = 2
    for _ in range(2):
        with pytest.raises(TransportUnavailable):
            eventually(worker.run_once)
    drain(worker, lambda: reported_job in queue.settled)
    assert queue.settled[reported_job] == [Settled("completed", b'"done"')]

    lost = queue.put()
    queue.acks_fail = 100
    with pytest.raises(TransportUnavailable):
        eventually(worker.run_once)
    queue.acks_fail = 0  # the worker dies before retrying
    drain(start(consumer, claim_seconds=0.05), lambda: lost in queue.settled)
    assert queue.settled[lost] == [Settled("completed")]
    assert ran == [reported_job, lost]


@pytest.mark.long
@pytest.mark.parametrize("result", [{1, 2}, float("nan"), {"at": object()}, {"deep": [[[b"x"]]]}])
def test_unserializable_result_does_not_fail_the_job(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker], result: Any
) -> None:
    consumer = mailer()
    consumer.job("send")(lambda job, session: result)
    job = queue.put()
    drain(start(consumer), lambda: job in queue.settled)
    assert queue.last(job).status == "completed"
    assert queue.last(job).result is None
    assert str(queue.last(job).error).startswith("the result was not stored: InvalidEvent: result")


@pytest.mark.long
def test_generator_is_not_a_valid_result(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker]
) -> None:
    consumer = mailer(retry=Retry(attempts=1))
    consumer.job("send")(lambda job, session: (n for n in range(3)))
    job = queue.put()
    drain(start(consumer), lambda: job in queue.settled)
    assert queue.last(job).status == "failed"


@pytest.mark.core
@pytest.mark.parametrize(
    ("before", "status"),
    [("applied", "completed"), ("dead", "failed"), ("cancelled", "cancelled"), ("waiting", "waiting")],
)
def test_redelivered_job_reports_its_ledger_outcome(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker], before: str, status: str
) -> None:
    """Redis lost the job and the relay republished it."""
    consumer, ran = mailer(), []
    consumer.job("send")(lambda job, session: ran.append(job.id))
    job = queue.put()
    put_in_ledger(db, job, before)
    drain(start(consumer), lambda: job in queue.settled)
    assert queue.settled[job] == [Settled(status)]
    assert not ran
    assert outcome(db, job) == before


@pytest.mark.long
def test_failed_status_update_does_not_block_jobs(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker]
) -> None:
    consumer, broken = mailer(), [True]

    @consumer.job("send")
    def send(job: Envelope, session: Any) -> None:
        if broken[0]:
            raise ValueError

    job, worker = queue.put(), start(consumer)
    drain(worker, lambda: outcome(db, job) == "waiting")
    queue.fails, broken[0] = True, False
    drain(worker, lambda: outcome(db, job) == "applied")
    assert queue.last(job).status == "waiting"


def test_undecodable_job_is_dead_lettered_once(db: psycopg.Connection[Any], database_url: str) -> None:
    """Each delivery has a different receipt token."""
    engine = connections.engine(database_url, "handlers")
    processor = Processor(mailer(), engine)
    name = str(uuid7())
    for token in ("1", "2"):
        broken = Delivery(QUEUE, f"{name}:{token}", {b"id": b"no id", b"data": b"{"})
        assert processor.process([broken]) == [Outcome.DEAD]
    assert db.execute("SELECT stream, stream_id FROM dead_letters").fetchall() == [(QUEUE, name)]
    engine.dispose()


# --- batch sizes -----------------------------------------------------------------------------------------------------


def grow_batches(worker: Worker, queue: RecordingQueue, monkeypatch: pytest.MonkeyPatch) -> list[uuid.UUID]:
    """Complete enough jobs for the worker to claim 16 at a time, and return them."""
    monkeypatch.setattr("consumer.worker.batch_size._PREFETCH_SECONDS", 3600)  # any job is fast by this measure
    jobs = [queue.put(payload=0) for _ in range(1 + 4)]
    drain(worker, lambda: queue.settled.keys() >= set(jobs))
    return jobs


@pytest.mark.long
def test_slow_jobs_are_claimed_singly_and_fast_jobs_in_batches(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    consumer = mailer()
    claimed: list[int] = []

    @consumer.job("send")
    def send(job: Envelope, session: Any) -> None:
        claimed.append(queue.pending("mailer", QUEUE))
        time.sleep(job.payload)

    worker = start(consumer, claim_seconds=60)
    for _ in range(4):
        queue.put(payload=0.15)
    drain(worker, lambda: len(claimed) == 4)
    assert claimed == [1] * 4
    monkeypatch.setattr("consumer.worker.batch_size._PREFETCH_SECONDS", 60)  # any job is fast by this measure
    for _ in range(60):
        queue.put(payload=0)
    drain(worker, lambda: len(claimed) == 64)
    assert max(claimed) >= 16


@pytest.mark.long
def test_slow_job_does_not_delay_others(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the slow job finishes, it commits and the jobs claimed with it are released."""
    consumer, started = mailer(), set[uuid.UUID]()

    @consumer.job("send")
    def send(job: Envelope, session: Any) -> None:
        started.add(job.id)
        time.sleep(job.payload)

    worker = start(consumer, claim_seconds=60)
    grow_batches(worker, queue, monkeypatch)
    monkeypatch.setattr("consumer.worker.running.serial.RELEASE_SECONDS", 3600)  # only the overrun releases jobs
    monkeypatch.setattr("consumer.worker.batch_size._OVERRUN_SECONDS", 0.05)
    late, *rest = [queue.put(payload=0.1 if n == 0 else 0) for n in range(8)]
    worker.run_once()
    assert started & {late, *rest} == {late}
    assert queue.last(late).status == "completed"
    assert [found.count for found in queue.claim("mailer", "other", QUEUE, 50, 10).deliveries] == [1] * 7


@pytest.mark.long
def test_slow_job_that_loses_its_connection_does_not_block_others(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch that exceeds its time budget and rolls back without progress is not released for being slow."""
    consumer = mailer()

    @consumer.job("send")
    def send(job: Envelope, session: Any) -> None:
        session.execute(text("INSERT INTO public.sent VALUES (:id)"), {"id": job.id})
        if job.payload:
            time.sleep(0.2)
            session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))

    worker = start(consumer, claim_seconds=60, max_deliveries=2, backoff_max_seconds=0.05)
    first = grow_batches(worker, queue, monkeypatch)
    monkeypatch.setattr("consumer.worker.batch_size._OVERRUN_SECONDS", 0.1)
    fine, bad, *good = [queue.put(payload=n == 1) for n in range(8)]
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        eventually(lambda: {fine, *good} <= queue.settled.keys() and outcome(db, bad) == "dead")
    finally:
        worker.stop()
        thread.join()
    assert Counter(row[0] for row in db.execute("SELECT id FROM public.sent")) == dict.fromkeys(
        [*first, fine, *good], 1
    )


@pytest.mark.long
def test_jobs_are_claimed_singly_from_multiple_queues(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker]
) -> None:
    names = ["mail", "sms", "push"]
    consumer = Consumer("mailer", queues=names, retry=SOON)
    claimed: list[int] = []

    @consumer.job("send")
    def send(job: Envelope, session: Any) -> None:
        claimed.append(sum(queue.pending("mailer", f"queue/{name}") for name in names))
        time.sleep(0.12)

    for name in names * 2:
        queue.put(stream=f"queue/{name}")
    drain(start(consumer), lambda: len(claimed) == 6)
    assert claimed == [1] * 6
