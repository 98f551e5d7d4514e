"""Queues recover from lost data, malformed data and full memory."""

from __future__ import annotations

import json
import time
from collections import Counter
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from consumer import Envelope
from consumer.ledger import Operations
from consumer.operations.jobs import Cancelled, cancel
from outbox import Job
from tests.faults.job_pipeline import STREAM, JobPipeline, recording_consumer
from tests.support.consumer_harness import QueueHarness, job
from tests.support.waiting import eventually


@pytest.mark.long
def test_flushed_queue_is_restored_without_repeating_jobs(pipeline: JobPipeline) -> None:
    """The queue has a completed, a retrying, a delayed and a cancelled job."""
    seen: list[Envelope] = []
    done, later, to_cancel = job(), job(run_at=timedelta(days=1)), job(run_at=timedelta(days=1))
    fails = Job(queue="accounts", type="unknown", payload=None)
    pipeline.record(done, later, to_cancel, fails)
    worker = pipeline.worker(recording_consumer(seen))
    pipeline.run(
        worker,
        lambda: (
            (pipeline.status(done), pipeline.status(fails), pipeline.status(to_cancel))
            == ("completed", "waiting", "delayed")
        ),
    )
    cancelled = cancel(pipeline.db, Operations("ledger"), pipeline.lists, "accounts", to_cancel.id)
    assert cancelled == Cancelled("cancelled", "delayed")
    assert pipeline.status(to_cancel) == "cancelled"
    pipeline.queue.redis.flushall()
    late = job()
    pipeline.record(late)
    pipeline.run(worker, lambda: (pipeline.status(late), pipeline.status(later)) == ("completed", "delayed"))
    assert Counter(each.id for each in seen) == {done.id: 1, late.id: 1}
    assert pipeline.db.execute(
        "SELECT outcome FROM processed_messages WHERE event_id = %s", (to_cancel.id,)
    ).fetchone() == ("cancelled",)


@pytest.mark.long
def test_reconcile_repairs_jobs_completed_in_redis_but_missing_from_the_ledger(pipeline: JobPipeline) -> None:
    """A delayed job is reported as late rather than missing."""
    seen: list[Envelope] = []
    (pipeline.queue.folder / "clerk.py").write_text(
        "from consumer import Consumer\nclerk = Consumer('ledger', queues=['accounts'])\nclerk.job('credited')(print)\n"
    )
    lost, kept, later = job(), job(), job(run_at=timedelta(days=1))
    pipeline.record(lost, kept, later)
    worker = pipeline.worker(recording_consumer(seen))
    pipeline.run(worker, lambda: (pipeline.status(lost), pipeline.status(kept)) == ("completed", "completed"))
    pipeline.db.execute("DELETE FROM processed_messages WHERE event_id = %s", (lost.id,))
    process = pipeline.queue.run("consumer", "reconcile", "clerk:clerk", "--repair", "--json")
    assert process.wait(60) == 3
    report = json.loads(pipeline.queue.output()[: pipeline.queue.output().rindex("}") + 1])
    assert (report["missing"], report["late"], report["compared"]) == ([str(lost.id)], [str(later.id)], 3)
    pipeline.run(worker, lambda: len(seen) == 3)
    assert Counter(each.id for each in seen) == {lost.id: 2, kept.id: 1}
    pipeline.run(worker, lambda: pipeline.status(lost) == "completed")


@pytest.mark.long
@pytest.mark.parametrize("lost", [False, True], ids=["new", "lost"])
def test_worker_registers_and_drains_its_queue_when_memory_is_full(pipeline: JobPipeline, lost: bool) -> None:
    pipeline.record(*[job() for _ in range(3)])
    seen: list[Envelope] = []
    worker = pipeline.worker(recording_consumer(seen))
    if lost:
        worker.run_once()
    eventually(lambda: (pipeline.relay.run_once(), pipeline.queue.unread() == 3)[1])
    if lost:
        pipeline.queue.redis.delete(f"{pipeline.queue.base}:relay")
    pipeline.queue.redis.config_set("maxmemory", "1")
    eventually(lambda: (worker.run_once(), len(seen) == 3)[1])


@pytest.mark.long
def test_jobs_without_data_cause_no_blocking_or_busy_loop(queue: QueueHarness) -> None:

    def script_calls() -> int:
        return int(queue.redis.info("commandstats")["cmdstat_evalsha"]["calls"])

    due = datetime.now(UTC) + timedelta(seconds=0.3)
    broken, good = [job(run_at=due) for _ in range(200)], [job(run_at=due) for _ in range(50)]
    queue.lists.enqueue([*broken, *good])
    assert queue.redis.delete(*[f"{queue.base}:job:{each.id}" for each in broken]) == 200
    start, before = time.monotonic(), script_calls()
    queue.consumer(CONSUMER_BLOCK_SECONDS="1", CONSUMER_CHECK_SECONDS="1", CONSUMER_CLAIM_SECONDS="60")
    queue.settled(50)
    time.sleep(0.5)  # a busy loop would make hundreds of calls
    assert script_calls() - before < 60 + 20 * (time.monotonic() - start)
    assert queue.statuses() == {"completed": 50, "failed": 200}


@pytest.mark.long
@pytest.mark.parametrize("delay", [0, 1800])
def test_repair_terminates_when_it_republishes_a_job_that_is_still_queued(pipeline: JobPipeline, delay: int) -> None:
    """The job's data and the batch index are lost while no worker runs."""
    pipeline.worker(recording_consumer([])).run_once()
    submitted = [job(run_at=timedelta(seconds=delay)) for _ in range(5)]
    pipeline.record(*submitted)
    eventually(lambda: (pipeline.relay.run_once(), pipeline.queue.unread() == 5)[1])
    pipeline.queue.redis.delete(f"{pipeline.queue.base}:job:{submitted[0].id}", f"{pipeline.queue.base}:batches")

    def repaired() -> int:
        time.sleep(0.03)
        return pipeline.relay.run_once().repaired

    eventually(lambda: repaired() > 0)
    repairs = [repaired() for _ in range(15)]
    assert (set(repairs[-8:]), pipeline.queue.unread()) == ({0}, 5)
    assert {str(pipeline.status(each)) for each in submitted} == {"delayed" if delay else "ready"}


@pytest.mark.long
def test_invalid_run_at_is_dead_lettered_instead_of_scheduled(pipeline: JobPipeline) -> None:
    seen: list[Envelope] = []
    worker = pipeline.worker(recording_consumer(seen))
    times = [
        "2090-99-99T00:00:00Z",
        "2090-00-01T00:00:00Z",
        "2090-04-31T00:00:00Z",
        "2090-01-01T24:00:00Z",
        "2090-01-01T00:60:00Z",
        "2090-01-01T00:00:61Z",
        "2090-01-01T00:00:00+24:00",
    ]
    with psycopg.connect(pipeline.queue.database_url) as connection:
        for runat in times:
            connection.execute(
                "SELECT outbox_record('queue/accounts', 'credited', '{}', p_headers => %s::jsonb)",
                (json.dumps({"runat": runat}),),
            )
    pipeline.run(worker, lambda: pipeline.queue.dead() == len(times))
    assert (seen, pipeline.queue.unread()) == ([], 0)


@pytest.mark.long
def test_job_with_thousands_of_headers_does_not_block_the_queue(pipeline: JobPipeline) -> None:
    """Rows written before the header limit was introduced may exceed it."""
    seen: list[Envelope] = []
    worker = pipeline.worker(recording_consumer(seen))
    pipeline.db.execute("DROP TRIGGER outbox_rules ON public.outbox")
    many = json.dumps({f"h{number}": "x" for number in range(4500)})
    with psycopg.connect(pipeline.queue.database_url) as connection:
        connection.execute("SELECT outbox_record('queue/accounts', 'credited', '{}', p_headers => %s::jsonb)", (many,))
    pipeline.record(job())
    pipeline.run(worker, lambda: len(seen) == 2)
    assert max(len(each.headers) for each in seen) == 4500


@pytest.mark.long
def test_foreign_entries_in_the_queue_registry_are_ignored(pipeline: JobPipeline) -> None:
    pipeline.queue.redis.sadd("queues", b"\xff\xfe", "default", STREAM)
    seen: list[Envelope] = []
    worker = pipeline.worker(recording_consumer(seen))
    pipeline.record(job())
    pipeline.run(worker, lambda: len(seen) == 1)
    assert [each.queue for each in pipeline.lists.queues()] == ["accounts"]
    assert pipeline.lists.reclaim() == 0


@pytest.mark.long
def test_job_missing_from_all_lists_can_be_enqueued_again(pipeline: JobPipeline) -> None:
    """The relay cannot restore a directly enqueued job."""
    lost, queued = job(), job()
    assert pipeline.lists.enqueue([lost]) == [True]
    pipeline.queue.redis.delete(f"{pipeline.queue.base}:ready:normal")
    assert pipeline.lists.enqueue([queued]) == [True]
    assert pipeline.lists.enqueue([queued, lost]) == [False, True]
    seen: list[Envelope] = []
    worker = pipeline.worker(recording_consumer(seen))
    eventually(lambda: (worker.run_once(), len(seen) == 2)[1])
    assert pipeline.lists.enqueue([queued, lost]) == [False, False]
