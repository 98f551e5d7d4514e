"""Publishing to queues, and recovery when Redis loses jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest

from outbox import Job, record
from outbox.embedded import ValkeyServer
from outbox.errors import GroupLost
from outbox.store import Store
from outbox.transport import Marker, Router
from tests.support.relay_harness import RelayHarness, drain

GROUP, MAIL = "mailer", "queue/mail"


@pytest.fixture
def harness(database_url: str, own_valkey: Callable[..., ValkeyServer]) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, own_valkey().url, "q:") as created:
        yield created


class QueueSetup:
    """A queue consumer, and a relay that checks and inspects in every iteration."""

    def __init__(self, harness: RelayHarness) -> None:
        self.harness, self.done = harness, Counter[str]()
        self.transport = Router.from_url(harness.redis_url, prefix=harness.prefix, timeout_seconds=30)
        self.restart_relay()

    def restart_relay(self) -> None:
        """Replace the relay with a new one."""
        self._relay = self.harness.relay(trim_seconds=0.001, check_seconds=0.001, batch_rows=3)

    def record(self, number: int, **options: Any) -> list[str]:
        jobs = [Job(queue="mail", type="send", payload={"n": n}, **options) for n in range(number)]
        with self.harness.db.transaction():
            record(self.harness.db, *jobs)
        self.publish()
        return [str(job.id) for job in jobs]

    def publish(self) -> None:
        drain(self._relay)

    def work(self, count: int = 100) -> list[str]:
        try:
            found = self.transport.read(GROUP, "one", [MAIL], count, 0)
            found += self.transport.claim(GROUP, "one", MAIL, 60, count).deliveries
        except GroupLost:
            self.transport.open(GROUP, [MAIL])
            return self.work(count)
        self.transport.ack(GROUP, found)
        ids = [delivery.fields[b"id"].decode() for delivery in found]
        self.done.update(ids)
        return ids

    @property
    def acked(self) -> Any:
        return self.harness.one("SELECT acked FROM public.outbox_group WHERE name = %s AND stream = %s", GROUP, MAIL)

    def key(self, end: str) -> str:
        return f"{self.harness.key(MAIL)}:{end}"


@pytest.fixture
def queue(harness: RelayHarness) -> Iterator[QueueSetup]:
    found = QueueSetup(harness)
    found.transport.open(GROUP, [MAIL])
    yield found
    found.transport.close()


@pytest.mark.long
def test_completed_jobs_are_recorded_as_acknowledged(queue: QueueSetup) -> None:
    ids = queue.record(10)
    assert queue.acked == 0
    assert queue.work(4) == ids[:4]
    queue.publish()
    assert queue.acked == 1, "batches of three"
    assert queue.work() == ids[4:]
    queue.publish()
    assert (queue.acked, queue.work()) == (4, [])
    assert queue.transport.inspect(MAIL).length == 0


@pytest.mark.long
def test_unfinished_low_priority_job_blocks_batch_progress(queue: QueueSetup) -> None:
    (first,) = queue.record(1, priority="low")
    rest = queue.record(8, priority="high")
    assert queue.work(5) == rest[:5]
    queue.publish()
    assert queue.acked == 0
    assert set(queue.work()) == {first, *rest[5:]}
    queue.publish()
    assert queue.acked == 4


@pytest.mark.long
def test_unacknowledged_jobs_are_republished_after_a_flush(queue: QueueSetup) -> None:
    ids = queue.record(10)
    queue.work(4)
    held = queue.transport.read(GROUP, "dead", [MAIL], 2, 0)
    queue.publish()
    queue.harness.redis.flushall()
    queue.publish()
    while queue.work():
        pass
    assert set(queue.done) == set(ids)
    assert {job_id for job_id, times in queue.done.items() if times == 2} == {ids[3]}, "its batch was not done"
    queue.transport.ack(GROUP, held)  # delivered before the flush
    queue.publish()
    assert (queue.acked, queue.transport.inspect(MAIL).missing) == (4, 0)


@pytest.mark.long
@pytest.mark.parametrize(
    "end", ["ready:normal", "ready:high", "processing", "claims", "delayed", "batches", "relay", "completed", "job"]
)
def test_deleted_queue_key_is_repaired(queue: QueueSetup, end: str) -> None:
    ids = [*queue.record(8), *queue.record(6, priority="high"), *queue.record(2, run_at=timedelta(days=1000))]
    queue.work(2)
    held = [d.fields[b"id"].decode() for d in queue.transport.read(GROUP, "dead", [MAIL], 2, 0)]
    key = queue.key(end if end != "job" else f"job:{ids[7]}")
    assert queue.harness.redis.delete(key) == 1
    for job_id in held:  # simulate a crashed worker
        queue.harness.redis.zadd(queue.key("claims"), {job_id: 0}, xx=True)
    for _ in range(4):
        queue.work()
        queue.publish()
    while queue.work():
        pass
    unclaimed = set(held) if end == "claims" else set()  # their new claims expire in a minute
    assert set(queue.done) == set(ids[:14]) - unclaimed
    state = queue.transport.inspect(MAIL)
    assert (state.missing, state.length) == (0, 2 + len(unclaimed))
    before = queue.harness.redis.info("commandstats")["cmdstat_rpush"]["calls"]
    queue.publish()
    assert queue.harness.redis.info("commandstats")["cmdstat_rpush"]["calls"] == before, (
        "nothing is published again any more"
    )


@pytest.mark.long
def test_a_restored_older_dump_is_brought_up_to_date(queue: QueueSetup) -> None:
    ids = queue.record(7)
    queue.work(2)
    redis = queue.harness.redis
    dump = {key: redis.dump(key) for key in redis.scan_iter(count=1000)}
    ids += queue.record(5)
    queue.work(6)
    queue.publish()
    redis.flushall()
    for key, value in dump.items():
        redis.restore(key, 0, value)
    queue.publish()
    while queue.work():
        pass
    assert set(queue.done) == set(ids)
    queue.publish()
    assert (queue.acked, queue.transport.inspect(MAIL).missing) == (5, 0)


@pytest.mark.long
def test_new_epoch_republishes_jobs_not_recorded_as_acknowledged(queue: QueueSetup) -> None:
    """Outstanding jobs are not duplicated. Finished jobs are redelivered for the ledger to deduplicate."""
    ids = queue.record(9)
    queue.work(5)
    Store("public").epochs.open(queue.harness.db, 2)
    queue.restart_relay()
    queue.publish()
    marker = queue.transport.markers([MAIL])[MAIL]
    assert isinstance(marker, Marker)
    assert (marker.epoch, queue.transport.inspect(MAIL).length) == (2, 9)
    while queue.work():
        pass
    assert queue.done == Counter([*ids, *ids[:5]])
    queue.publish()
    assert (queue.acked, queue.transport.inspect(MAIL).missing) == (3, 0)


@pytest.mark.long
def test_streams_and_queues_side_by_side(queue: QueueSetup) -> None:
    events = queue.harness.write(3, topic="payments")
    jobs = queue.record(3)
    assert queue.harness.ids("payments") == events
    assert queue.work() == jobs
    assert queue.transport.markers(["payments", MAIL]).keys() == {"payments", MAIL}
    queue.harness.redis.flushall()
    queue.publish()
    assert queue.harness.ids("payments") == events
