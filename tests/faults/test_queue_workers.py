"""Jobs survive workers that stop, crash or lose their connection."""

from __future__ import annotations

import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

from consumer import Consumer, Envelope, Reject, Retry
from outbox import Job
from outbox.errors import StreamUnusable
from outbox.telemetry import Paused
from tests.faults.job_pipeline import STREAM, JobPipeline
from tests.support.consumer_harness import QueueHarness, job
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually, fault_seconds


def start_counts(queue: QueueHarness) -> Counter[str]:
    return Counter(queue.starts.read_text().split())


@pytest.mark.long
def test_jobs_survive_lost_claim_replies_and_kills(queue: QueueHarness) -> None:
    """A monitor thread checks that every job is always ready, running or completed."""
    claim, rng, stopping = {"CONSUMER_CLAIM_SECONDS": "1"}, random.Random(27), threading.Event()
    added, lost = 0, list[int]()

    def add(number: int) -> None:
        nonlocal added
        queue.add(number)
        added += number

    def has_been_claimed() -> bool:
        statuses = ("ready", "running", "completed")
        return any(found.count for status in statuses for found in queue.lists.jobs("accounts", status))

    def watch() -> None:
        while not stopping.wait(0.01):
            before = added
            with queue.redis.pipeline(transaction=True) as snapshot:
                for name in ("high", "normal", "low"):
                    snapshot.llen(f"{queue.base}:ready:{name}")
                snapshot.hlen(f"{queue.base}:processing").zcard(f"{queue.base}:completed")
                if sum(snapshot.execute()) < before:
                    lost.append(before)

    with Proxy(port_of(queue.redis_url)) as proxy, ThreadPoolExecutor(1) as pool:
        watching = pool.submit(watch)
        try:
            worker = queue.consumer(REDIS_URL=through(proxy, queue.redis_url), **claim)
            eventually(lambda: queue.blocked() == 1)
            proxy.cut_at(b"\r\nready\r\n", lambda _: None if has_been_claimed() else "after")  # drops fetch replies
            add(1)
            queue.settled(1)
            (completed,) = queue.lists.jobs("accounts", "completed")
            assert (completed.count > 1, start_counts(queue).total()) == (True, 1), "the first claim was never received"
            assert proxy.cuts >= 1
            worker.terminate()
            assert worker.wait(60) == 0

            kills = 0
            while kills < fault_seconds(2, 100) or queue.state()[0] == added:  # a kill must leave unfinished jobs
                eventually(lambda: queue.blocked() == 0)
                victim = queue.consumer(PACE="0.01", **claim)
                eventually(lambda: queue.blocked() == 1)
                add(5)
                time.sleep(rng.uniform(0, 0.03))
                victim.kill()
                kills += 1
            queue.consumer(**claim)
            queue.settled(added)
        finally:
            stopping.set()
        watching.result()
    assert lost == []
    assert len(start_counts(queue)) == added


@pytest.mark.long
def test_rolling_restarts_neither_lose_nor_repeat_jobs(queue: QueueHarness) -> None:
    """Each worker is stopped once its replacement has started, at 50 jobs per second."""
    restarts, stopping, numbers = round(fault_seconds(3, 40)), threading.Event(), count(1)
    number = 0

    def push() -> None:
        nonlocal number
        while not stopping.wait(0.02):
            queue.add(1)
            number = next(numbers)

    pusher = threading.Thread(target=push)
    pusher.start()
    claim = {"CONSUMER_CLAIM_SECONDS": "600"}  # released jobs must not wait for their claims to expire
    workers = [queue.consumer(**claim) for _ in range(2)]
    try:
        for starts in range(3, 3 + restarts):
            workers.append(queue.consumer(**claim))
            queue.ready(starts, 60)
            before = queue.state()[0]
            eventually(lambda: queue.state()[0] > before + 10)  # noqa: B023 - called here
            old = workers.pop(0)
            old.send_signal(signal.SIGTERM)
            assert old.wait(60) == 0
    finally:
        stopping.set()
        pusher.join()
    assert number > 10 * restarts
    queue.settled(number, 60)
    assert (queue.unread(), set(start_counts(queue).values())) == (0, {1})
    assert queue.redis.zcard(f"{queue.base}:batches") == 0
    assert queue.redis.zcard(f"{queue.base}:claims") == 0
    assert set(queue.statuses()) == {"completed"}


@pytest.mark.long
def test_killed_workers_job_is_reclaimed_before_the_handler_timeout(queue: QueueHarness) -> None:
    handlers = (queue.folder / "shop.py").read_text().replace("raw=True", "raw=True, timeout_seconds=3600")
    (queue.folder / "shop.py").write_text(handlers)
    claim = {"CONSUMER_CLAIM_SECONDS": "1"}
    victim = queue.consumer(GATE=str(queue.folder / "gate"), **claim)
    queue.add(1)
    eventually(lambda: start_counts(queue))
    survivor = queue.consumer(**claim)
    queue.ready(2)
    victim.kill()
    queue.settled(1)
    survivor.terminate()
    assert survivor.wait(60) == 0
    assert set(start_counts(queue).values()) == {2}
    assert {done.count for done in queue.lists.jobs("accounts", "completed")} == {2}


@pytest.mark.long
@pytest.mark.parametrize("reads", ["queues=['paper']", "topics=['paper']"], ids=["queue worker", "topic consumer"])
def test_unrelated_consumer_requeues_orphaned_jobs(queue: QueueHarness, reads: str) -> None:
    claim, decorator = {"CONSUMER_CLAIM_SECONDS": "1"}, "job" if "queues" in reads else "on"
    (queue.folder / "other.py").write_text(
        f"from consumer import Consumer\nwallet = Consumer('printer', {reads})\nwallet.{decorator}('print')(print)\n"
    )
    victim = queue.consumer(GATE=str(queue.folder / "gate"), **claim)
    queue.add(1)
    eventually(lambda: start_counts(queue))
    victim.kill()
    eventually(lambda: queue.lists.queues()[0].orphaned == 1)
    queue.run("consumer", "run", "other:wallet", **claim)
    eventually(lambda: (queue.pending(), queue.unread()) == (0, 1))
    time.sleep(fault_seconds(0, 10))  # the queue has no worker
    assert queue.lists.queues()[0].orphaned == 0
    replacement = queue.consumer(**claim)
    queue.settled(1)
    replacement.terminate()
    assert replacement.wait(60) == 0


@pytest.mark.long
@pytest.mark.parametrize("state", ["paused", "retry limit reached", "queue owned by another consumer"])
def test_worker_that_cannot_fetch_still_requeues_orphaned_jobs(
    pipeline: JobPipeline, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    monkeypatch.setattr("consumer.worker.pausing.limits.LIMITS_SECONDS", 0.05)
    consumer = Consumer("ledger", queues=["accounts"], retry=Retry(first_seconds=60))

    @consumer.job("credited")
    def fail(job: Envelope, session: Any) -> None:
        raise Reject("no") if state == "paused" else ValueError

    if state == "queue owned by another consumer":
        pipeline.lists.open("others", [STREAM])
    observed: list[object] = []
    worker = pipeline.worker(consumer, observed.append, claim_seconds=0.2, dead_letter_limit=1, max_waiting=1)
    pipeline.lists.enqueue([job()])

    def is_suspended() -> bool:
        with suppress(StreamUnusable):
            worker.run_once()
            pauses = [each for each in observed if isinstance(each, Paused)]
            return any(each.dead_letters if state == "paused" else each.waiting for each in pauses)
        return state == "queue owned by another consumer"

    eventually(is_suspended)
    orphan = Job(queue="paper", type="print", payload=None)
    pipeline.lists.open("printer", ["queue/paper"])
    pipeline.lists.enqueue([orphan])
    assert len(pipeline.lists.read("printer", "dead", ["queue/paper"], 1, 0)) == 1
    pipeline.queue.redis.zadd("{queue/paper}:claims", {str(orphan.id): 1})

    def ready() -> bool:
        is_suspended()
        found = pipeline.lists.job("paper", orphan.id)
        return found is not None and found.status == "ready"

    eventually(ready)
