"""Jobs from the outbox to their effect. Behavior shared with events is tested together with events."""

from __future__ import annotations

import hashlib
import json
import threading
import time
import uuid
from collections import Counter
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest

from consumer import Consumer, Envelope, Retry
from outbox import InvalidEvent, Job, jobs
from outbox.transport import Router, Settled
from tests.faults.job_pipeline import STREAM, JobPipeline, recording_consumer
from tests.support.consumer_harness import job
from tests.support.time_zones import process_time_zone  # noqa: F401 - fixture
from tests.support.waiting import eventually, fault_seconds


@pytest.mark.long
def test_payloads_and_results_are_preserved_exactly(pipeline: JobPipeline) -> None:
    """Covers delayed, retried, dead-lettered and requeued jobs."""
    money = [Decimal("1234567890.123456789"), Decimal("1E+3"), *[Decimal("0.10")] * 3]
    values: list[Any] = [
        [9007199254740993, 9223372036854775807, -1, 2**80],
        money,
        None,
        {},
        [],
        "",
        0,
        False,
        "\x00 é😀\u2028",
    ]
    submitted = [
        Job(queue="accounts", type="credited", payload=value, run_at=timedelta(seconds=0.3 * (n % 2)))
        for n, value in enumerate(values)
    ]
    raw = b'{"n": 0.1234567890123456789, "m":1.10 }'
    submitted.append(Job(queue="accounts", type="credited", payload=raw, content_type="application/json"))
    binary = bytes(range(256))
    submitted.append(Job(queue="accounts", type="credited", payload=binary, content_type="application/octet-stream"))
    pipeline.record(*submitted)
    seen: list[Envelope] = []
    consumer = Consumer("ledger", queues=["accounts"], retry=Retry(attempts=2, first_seconds=0.01))

    @consumer.job("credited")
    def fail(job: Envelope, session: Any) -> Any:
        seen.append(job)
        if len(seen) <= 2 * len(submitted):
            raise ValueError
        return job.payload if isinstance(job.payload, list) else None

    worker = pipeline.worker(consumer)
    pipeline.run(worker, lambda: len(seen) == 2 * len(submitted) and set(map(pipeline.status, submitted)) == {"failed"})
    assert pipeline.consumer("dead", "requeue", "ledger", "--all", "--yes").exit_code == 0
    pipeline.run(worker, lambda: set(map(pipeline.status, submitted)) == {"completed"})
    assert len(seen) == 3 * len(submitted)
    digests = {job.id: hashlib.sha256(job.data).digest() for job in submitted}
    assert Counter((job.id, hashlib.sha256(job.data).digest()) for job in seen) == dict.fromkeys(digests.items(), 3)
    payloads = {job.id: job.payload for job in seen}
    texts = [str(each) for each in money]
    expected = [*values[:1], texts, *values[2:], json.loads(raw), binary]
    assert [payloads[job.id] for job in submitted] == expected
    assert [type(payloads[job.id]) for job in submitted] == [type(value) for value in expected]
    assert sum(Decimal(text) for text in payloads[submitted[1].id][2:]) == Decimal("0.30")
    exact = pipeline.lists.job("accounts", submitted[0].id)
    assert exact is not None
    assert exact.result == b"[9007199254740993,9223372036854775807,-1,1208925819614629174706176]"


@pytest.mark.long
@pytest.mark.usefixtures("process_time_zone")
def test_delays_are_independent_of_time_zones(pipeline: JobPipeline) -> None:
    """The process and PostgreSQL use different time zones. A requeued dead letter keeps its `run_at`."""
    pipeline.db.execute(f"ALTER DATABASE \"{pipeline.db.info.dbname}\" SET timezone = 'Asia/Tokyo'")  # type: ignore[arg-type]
    pipeline.db.execute("SET TimeZone = 'Asia/Tokyo'")
    with pytest.raises(InvalidEvent, match="time zone"):
        job(run_at=datetime.now() + timedelta(seconds=3))
    now = datetime.now(UTC)
    at = now + timedelta(seconds=0.5)
    submitted = [
        job(run_at=at),
        job(run_at=at.astimezone(timezone(timedelta(hours=5, minutes=30)))),
        job(run_at=timedelta(seconds=0.5)),
        job(),
        job(run_at=now - timedelta(days=1)),
    ]
    pipeline.record(*submitted)
    by_sql = pipeline.db.execute(
        "SELECT outbox_record(%s, 'credited', '{}', p_headers => %s::jsonb)",
        (STREAM, json.dumps({"runat": at.isoformat()})),
    ).fetchone()
    assert by_sql is not None
    seconds, micros = pipeline.queue.redis.time()
    clock_offset = seconds + micros / 1e6 - time.time()
    started_at: dict[uuid.UUID, float] = {}
    seen: list[Envelope] = []
    consumer, attempts = (
        Consumer("ledger", queues=["accounts"], retry=Retry(attempts=2, first_seconds=0.01)),
        list[float](),
    )

    @consumer.job("credited")
    def handler(job: Envelope, session: Any) -> None:
        if job.id == submitted[1].id:
            attempts.append(time.time() + clock_offset)
            if len(attempts) <= 2:
                raise ValueError
        started_at[job.id] = time.time() + clock_offset
        seen.append(job)

    eventually(lambda: (pipeline.relay.run_once(), pipeline.status(submitted[4]))[1])
    assert [pipeline.status(each) for each in submitted[3:]] == ["ready", "ready"]
    worker = pipeline.worker(consumer)
    pipeline.run(worker, lambda: len(started_at) == 5 and pipeline.status(submitted[1]) == "failed")
    assert pipeline.consumer("dead", "requeue", "ledger", "--all", "--yes").exit_code == 0
    pipeline.run(worker, lambda: pipeline.status(submitted[1]) == "completed")
    started_at[submitted[1].id] = attempts[0]
    late = [started_at[submitted[0].id], started_at[submitted[1].id], started_at[by_sql[0]]]
    assert all(at.timestamp() - 0.01 <= when for when in late)
    assert started_at[submitted[2].id] >= at.timestamp() - 0.01
    assert {job.id: job.run_at for job in seen} == {job.id: job.run_at for job in submitted} | {by_sql[0]: at}


@pytest.mark.long
@pytest.mark.timeout(25, func_only=True)  # shorter than the longest allowed block_seconds
def test_enqueue_wakes_an_idle_worker(pipeline: JobPipeline) -> None:
    seen: list[Envelope] = []
    worker = pipeline.worker(recording_consumer(seen), block_seconds=30, check_seconds=60, claim_seconds=3600)
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    try:
        for number in (1, 2):
            eventually(lambda: pipeline.queue.blocked() == 1)
            pipeline.lists.enqueue([job()])
            eventually(lambda number=number: len(seen) == number and not pipeline.queue.pending())
    finally:
        worker.stop()
        thread.join(60)
    assert not thread.is_alive()


@pytest.mark.long
def test_jobs_with_the_same_id_run_once(pipeline: JobPipeline) -> None:
    """Duplicates are recorded and enqueued, before and after completion."""
    seen: list[Envelope] = []
    receipt, worker = job(), pipeline.worker(recording_consumer(seen))
    for _ in range(2):
        pipeline.record(receipt)
        pipeline.record(receipt)
        jobs.enqueue(pipeline.lists, receipt)
        pipeline.run(worker, lambda: pipeline.status(receipt) == "completed" and not pipeline.queue.unread())
    assert [each.id for each in seen] == [receipt.id]


@pytest.mark.long
def test_status_replay_and_doctor_support_queues(pipeline: JobPipeline) -> None:
    seen: list[Envelope] = []
    pipeline.record(*(job() for _ in range(3)), job(run_at=timedelta(days=1)))
    worker = pipeline.worker(recording_consumer(seen))
    pipeline.run(worker, lambda: len(seen) == 3)
    running = job()
    pipeline.record(running)
    pipeline.relay.run_once()
    held = pipeline.lists.read("ledger", "other", [STREAM], 1, 0)
    assert len(held) == 1
    eventually(
        lambda: (pipeline.relay.run_once(), pipeline.db.execute("SELECT FROM outbox_group").fetchone())[1] is not None
    )
    found = pipeline.outbox("status", "--json")
    assert found.exit_code == 0, found.output
    (stream,) = json.loads(found.stdout)["streams"]
    assert (stream["stream"], stream["unpublished"], stream["missing"], stream["entries"]) == (STREAM, 0, 0, 2)
    assert [(group["name"], group["pending"], group["dead"]) for group in stream["groups"]] == [("ledger", 1, 0)]
    assert json.loads(found.stdout)["side_streams"] == []
    assert pipeline.outbox("status").exit_code == 0
    pipeline.lists.hand_back("ledger", "other", held)
    pipeline.run(worker, lambda: len(seen) == 4)
    for group in ([], ["--group", "ledger"]):
        marker = pipeline.lists.markers([STREAM])
        replayed = pipeline.outbox("replay", "--topic", STREAM, "--yes", *group)
        assert replayed.exit_code == 0, replayed.output
        assert f"{STREAM}: 5" in replayed.output
        assert pipeline.lists.markers([STREAM]) == marker
        pipeline.run(
            worker,
            lambda: pipeline.lists.queues()[0].counts == {"ready": 0, "delayed": 1, "running": 0, "completed": 4},
        )
    assert len(seen) == 4, "replayed jobs are deduplicated"
    before = len(pipeline.queue.output())
    pipeline.queue.run("consumer", "doctor", "shop:wallet", "--json").wait(60)
    for findings in (pipeline.outbox("doctor", "--json").stdout, pipeline.queue.output()[before:]):
        levels = {each["code"]: each["level"] for each in json.loads(findings)}
        assert levels["groups"] == levels["redis-rights"] == levels["lanes"] == "ok", levels
        assert "group-missing" not in levels


@pytest.mark.long
def test_directly_enqueued_job_runs_once(pipeline: JobPipeline) -> None:
    seen: list[Envelope] = []
    once, later = job(priority="high"), job(run_at=timedelta(days=1))
    router = Router.from_url(pipeline.queue.redis_url)
    try:
        assert jobs.enqueue(pipeline.queue.redis_url, once, later, once) == [True, True, False]
        assert jobs.enqueue(router, once) == [False]
        assert jobs.enqueue(pipeline.lists, once, job()) == [False, True]
        pipeline.run(pipeline.worker(recording_consumer(seen)), lambda: len(seen) == 2)
        state = jobs.state(router, "accounts", later.id)
        assert state is not None
        assert (state.status, state.due_at and state.due_at - later.run_at < timedelta(milliseconds=2)) == (  # type: ignore[operator]
            "delayed",
            True,
        )
        assert jobs.enqueue(router, once) == [False], "completed jobs are deduplicated too"
        assert jobs.state(pipeline.queue.redis_url, "accounts", uuid.uuid4()) is None
    finally:
        router.close()
    with pytest.raises(InvalidEvent, match="queue"):
        jobs.state(pipeline.lists, "a:b", once.id)
    with pytest.raises(InvalidEvent, match="1048576"):
        jobs.enqueue(pipeline.lists, Job(queue="accounts", type="t", payload="x" * 1_048_577))
    with pytest.raises(TypeError, match="Job"):
        jobs.enqueue(pipeline.lists, [once])  # type: ignore[arg-type]


@pytest.mark.core
@pytest.mark.long
def test_job_does_not_start_a_fraction_of_a_millisecond_early(pipeline: JobPipeline) -> None:
    pipeline.lists.open("ledger", [STREAM])
    early = []
    for _ in range(round(fault_seconds(150, 3000))):
        now = datetime.now(UTC)
        due = now.replace(microsecond=now.microsecond // 1000 * 1000) + timedelta(milliseconds=3)
        pipeline.lists.enqueue([job(run_at=due)])
        while not (found := pipeline.lists.read("ledger", "one", [STREAM], 1, 0)):
            pass
        seconds, microseconds = pipeline.queue.redis.time()
        early.append(datetime.fromtimestamp(seconds, UTC) + timedelta(microseconds=microseconds) < due)
        pipeline.lists.ack("ledger", found)
    assert not any(early)


def test_late_outcome_does_not_overwrite_cancellation(pipeline: JobPipeline) -> None:
    submitted = job()
    pipeline.lists.enqueue([submitted])
    assert pipeline.lists.cancel("accounts", submitted.id) == "ready"
    pipeline.lists.settle(STREAM, {submitted.id: Settled("waiting", error="ValueError: too late")})
    assert pipeline.status(submitted) == "cancelled"
