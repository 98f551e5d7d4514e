"""Job results, failures and batch sizes on PostgreSQL, with a `MemoryTransport` as the queue."""

from __future__ import annotations

import json
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest
from sqlalchemy import text

from consumer import Consumer, Envelope, Reject, Retry
from consumer.ledger import Operations
from consumer.operations.jobs import Cancelled, cancel
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.errors import DatabaseUnavailable, TransportUnavailable
from outbox.postgres import connections
from outbox.transport import Delivery, MemoryTransport, Settled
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

    def cancel(self, queue: str, job_id: uuid.UUID) -> str | None:
        assert queue == "mail"
        if self.fails:
            raise TransportUnavailable("Redis: away", "ConnectionError")
        was = self.status.get(job_id)
        self.status[job_id] = "cancelled"
        return was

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
def db(database_url: str) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE public.sent (id uuid)")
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
        patched.setattr("consumer.ledger.ProcessedMessages.barrier", unavailable)
        with pytest.raises(DatabaseUnavailable):
            processor.run(jobs)
    results = [(item.outcome, item.result.json) for item in processor.run(jobs)]
    assert results == [(Outcome.APPLIED, b'"sent"'), (Outcome.DUPLICATE, None)]
    engine.dispose()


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


def test_generator_is_not_a_valid_result(
    db: psycopg.Connection[Any], queue: RecordingQueue, start: Callable[..., Worker]
) -> None:
    consumer = mailer(retry=Retry(attempts=1))
    consumer.job("send")(lambda job, session: (n for n in range(3)))
    job = queue.put()
    drain(start(consumer), lambda: job in queue.settled)
    assert queue.last(job).status == "failed"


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


# --- cancelling ----------------------------------------------------------------------------------------------------


@pytest.fixture
def cancelled(db: psycopg.Connection[Any], queue: RecordingQueue) -> Callable[[uuid.UUID], Cancelled]:
    return lambda job: cancel(db, Operations("mailer"), queue, "mail", job)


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
    ((lease,), _) = processor.due(60, 10)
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
    monkeypatch.setattr("consumer.operations.jobs._LOCK_TIMEOUT_SECONDS", 0.1)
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
