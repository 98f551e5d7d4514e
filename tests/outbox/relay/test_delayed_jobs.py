"""Long-delayed jobs: they block no cleanup, survive Redis data loss, and run once and not early."""

from __future__ import annotations

import logging
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from consumer.ledger import Ledger, Operations
from consumer.operations.jobs import cancel
from outbox import Job, jobs, record
from outbox.diagnostics.monitoring import queues
from outbox.diagnostics.trace import trace
from outbox.errors import InvalidEvent, TransportUnavailable
from outbox.relay import Relay
from outbox.store import Store
from outbox.store.delayed import DelayedQueries
from outbox.transport.queue.delays import QueueDelays
from tests.support.backfill import BackfillHarness, handlers
from tests.support.ledger_retention import age, aged_id, create_partition
from tests.support.relay_harness import TOPIC, drain

pytestmark = pytest.mark.usefixtures("maintenance_keeps_its_connection")

QUEUE = f"queue/{TOPIC}"
CLERK = handlers(queues=[TOPIC])


class DelayedQueue(BackfillHarness):
    """A queue whose passage of time is simulated by changing the stored timestamps."""

    def record(self, days: float = 90, **options: Any) -> uuid.UUID:
        job = Job(queue=TOPIC, type="credited", payload={"n": 1}, run_at=timedelta(days=days), **options)
        with self.db.transaction():
            record(self.db, job)
        return job.id

    def new_relay(self, **options: Any) -> Relay:
        relay = self.relay(**({"trim_seconds": 0.001, "check_seconds": 0.001} | options))
        relay._partitions.timer.reset(3600)  # rows in the default partition expire one by one
        return relay

    def settle(self, relay: Relay | None = None) -> None:
        """Run a relay, by default a new one, long enough to publish, inspect, restore and clean up."""
        relay = relay or self.new_relay()
        for _ in range(4):
            drain(relay)
        relay._maintenance.retention_timer.trigger()
        relay._maintenance.run_due()

    def work(self) -> Counter[uuid.UUID]:
        worker = self.start_worker(CLERK)
        while worker.run_once():
            pass
        self.stop(worker)
        return Counter(map(uuid.UUID, self.applied()))

    def make_due(self, job_id: uuid.UUID, seconds: float = 0) -> None:
        due = datetime.now(UTC) + timedelta(seconds=seconds)
        self.redis.zadd(f"{self.key(QUEUE)}:delayed", {str(job_id): int(due.timestamp() * 1000)}, xx=True)
        self.db.execute(
            "UPDATE public.outbox_delayed SET due_at = %s, headers = headers || jsonb_build_object('runat', %s::text) "
            "WHERE event_id = %s",
            (due, due.isoformat(), job_id),
        )

    def lose_redis(self, pattern: str = "*") -> None:
        assert self.redis.delete(*self.redis.scan_iter(f"{self.key(QUEUE)}:{pattern}", count=1000))
        self.router.open("ledger", [QUEUE])

    def copies(self) -> set[uuid.UUID]:
        return {job_id for (job_id,) in self.db.execute("SELECT event_id FROM public.outbox_delayed")}

    def status(self, job_id: uuid.UUID) -> str | None:
        found = jobs.state(self.router, TOPIC, job_id)
        return found and found.status

    def acked(self) -> int:
        return int(self.one("SELECT acked FROM public.outbox_group WHERE stream = %s", QUEUE))


@pytest.fixture
def site(database_url: str, redis_url: str, prefix: str) -> Iterator[DelayedQueue]:
    with DelayedQueue(database_url, redis_url, prefix) as created:
        created.router.open("ledger", [QUEUE])
        yield created


def stored(site: DelayedQueue, **options: Any) -> uuid.UUID:
    """Record a long-delayed job and let its outbox row expire."""
    job_id = site.record(**options)
    with closing(site.new_relay()) as relay:
        site.settle(relay)
        site.write(1, topic="other")
        site.settle(relay)
        age(site, 60)
        site.settle(relay)
    assert (site.outbox(QUEUE), site.copies()) == ([], {job_id})
    return job_id


@pytest.mark.long
def test_job_blocks_no_cleanup_and_stays_visible(site: DelayedQueue) -> None:
    job_id = stored(site)
    assert site.outbox("other") == []
    assert site.status(job_id) == "delayed"
    assert [found.delayed for found in queues(site.settings())] == [1]
    steps = trace(site.settings(), job_id).steps
    assert [(step.place, step.state) for step in steps] == [("outbox", "done"), ("queue", "open")]
    oldest = site.redis.hget(f"{site.key(QUEUE)}:relay", "oldest")
    site.redis.hset(f"{site.key(QUEUE)}:relay", "oldest", int(oldest) - 60 * 86_400)
    site.settle()
    assert int(site.redis.hget(f"{site.key(QUEUE)}:relay", "oldest")) >= int(oldest), "ledger cleanup can proceed"
    assert site.work() == {}


@pytest.mark.long
@pytest.mark.parametrize(
    ("lost", "released"),
    [(None, True), ("*", True), ("*", False), ("delayed", False), ("job:*", False), ("relay", False)],
)
def test_job_runs_once_when_due_despite_data_loss(site: DelayedQueue, lost: str | None, released: bool) -> None:
    job_id = stored(site, priority="high", key="k")
    if released:
        site.make_due(job_id, 300)
        site.settle()
        assert (site.copies(), site.outbox(QUEUE)) == (set(), [str(job_id)])
    if lost:
        site.lose_redis(lost)
    site.settle()
    assert site.work() == {}
    if lost != "job:*":  # a single evicted job is noticed when it is released or claimed
        found = jobs.state(site.router, TOPIC, job_id)
        assert found
        assert (found.status, found.priority, found.fields[b"data"]) == ("delayed", "high", b'{"n":1}')
    site.make_due(job_id)
    site.db.execute("UPDATE public.outbox SET headers = headers - 'runat'")
    for _ in range(2):
        site.settle()
        assert site.work() in ({}, {job_id: 1})
    site.settle()
    assert (site.work(), site.copies(), site.dead()) == ({job_id: 1}, set(), 0)


@pytest.mark.long
def test_jobs_from_sql_are_copied_in_pages_and_a_short_delay_is_not(
    site: DelayedQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay.delayed_jobs._PAGE", 2)
    call = "SELECT public.outbox_record(%s, 'credited', '{}', p_headers => '{\"runat\": \"9999-12-31 23:59:59-02\"}')"
    far = {site.one(call, QUEUE) for _ in range(7)}
    relay = site.new_relay(batch_rows=1)
    site.record(days=0.01)
    site.record()
    site.settle(relay)
    assert (site.copies(), site.acked()) == (far, 7)
    site.lose_redis()
    site.settle(relay)
    assert {site.status(job_id) for job_id in far} == {"delayed"}


@pytest.mark.long
@pytest.mark.parametrize("reply_lost", [False, True])
@pytest.mark.parametrize(
    ("owner", "step"),
    [
        (DelayedQueries, "copy"),
        (DelayedQueries, "release"),
        (DelayedQueries, "release_due"),
        (QueueDelays, "swap_stored"),
    ],
)
def test_crash_with_data_loss_at_each_step(
    site: DelayedQueue, owner: type, step: str, reply_lost: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, armed = getattr(owner, step), []

    def crash(*arguments: Any) -> Any:
        if not armed:
            return original(*arguments)
        armed.clear()
        if reply_lost:
            original(*arguments)
        site.lose_redis()
        raise TransportUnavailable("crash", "unreachable")

    monkeypatch.setattr(owner, step, crash)
    job_id, crashes = site.record(), 0
    for change in (lambda: None, site.lose_redis, lambda: site.make_due(job_id)):
        change()
        armed.append(True)
        try:
            site.settle()
        except TransportUnavailable:
            crashes += 1
        armed.clear()
        site.settle()
        assert site.status(job_id) in ("delayed", "ready")
    assert crashes
    assert (site.work(), site.copies()) == ({job_id: 1}, set())


@pytest.mark.long
def test_two_relays_release_a_job_once(site: DelayedQueue) -> None:
    relays = [site.new_relay(), site.new_relay()]
    job_id = site.record()
    for relay in relays:
        site.settle(relay)
    site.make_due(job_id)
    with site.connect() as other:  # the first relay's release has not committed
        assert Store().delayed.release_due(other, QUEUE, time.time() + 1, 10) == 1
        site.settle(relays[1])
    for relay in relays:
        site.settle(relay)
    assert (site.outbox(QUEUE), site.work()) == ([str(job_id)] * 2, {job_id: 1})


@pytest.mark.long
@pytest.mark.parametrize("new_epoch", [False, True])
def test_copy_lost_in_a_restore_is_made_again(site: DelayedQueue, new_epoch: bool) -> None:
    job_id = site.record()
    site.settle()
    site.db.execute("DELETE FROM public.outbox_delayed; UPDATE public.outbox_group SET acked = 0")
    if new_epoch:
        Store().epochs.open(site.db, 2)
    site.settle()
    assert (site.copies(), site.acked(), site.outbox(QUEUE)) == ({job_id}, 1, [str(job_id)])


@pytest.mark.long
def test_older_redis_dump_regains_the_job(site: DelayedQueue) -> None:
    stored(site)
    dump = {key: site.redis.dump(key) for key in site.redis.scan_iter(f"{site.key(QUEUE)}:*", count=1000)}
    later = site.record()
    site.settle()
    site.lose_redis()
    for key, value in dump.items():
        site.redis.restore(key, 0, value, replace=True)
    site.settle()
    assert site.status(later) == "delayed"


@pytest.mark.long
def test_repeated_id_keeps_the_first_job(site: DelayedQueue) -> None:
    job_id = stored(site, key="first")
    site.record(days=0, id=job_id, key="second")
    site.settle()
    site.lose_redis()
    site.settle()
    assert (site.work(), site.one("SELECT key FROM public.outbox_delayed")) == ({}, "first")


@pytest.mark.long
@pytest.mark.parametrize(("redis_lost", "partitioned"), [(False, False), (True, False), (True, True)])
def test_cancellation_outlasts_the_ledger_retention(site: DelayedQueue, redis_lost: bool, partitioned: bool) -> None:
    job_id = stored(site, id=aged_id(90))
    partition = create_partition(site, 91, 89) if partitioned else None
    assert cancel(site.db, Operations("ledger"), site.router.lists, TOPIC, job_id).before == "delayed"
    if redis_lost:  # before the relay has learned of the cancellation
        site.lose_redis()
    site.settle()
    assert site.copies() == ({job_id} if redis_lost else set())
    ledger, later = Ledger("ledger"), datetime.now(UTC) + timedelta(seconds=1)
    assert ledger.partitions.drop_expired(site.db, later) == partition
    ledger.cleanup.delete_expired(site.db, later, 100)
    site.make_due(job_id)
    site.settle()
    assert (site.work(), site.copies()) == ({}, set())


@pytest.mark.long
def test_job_with_an_old_id_does_not_hold_its_ledger_partition(site: DelayedQueue) -> None:
    job_id = stored(site, id=aged_id(90))
    site.make_due(job_id)
    site.settle()
    assert site.work() == {job_id: 1}
    partition = create_partition(site, 91, 89)
    assert Ledger("ledger").partitions.drop_expired(site.db, datetime.now(UTC) - timedelta(days=30)) == partition
    site.record(days=0, id=job_id)
    site.settle()
    assert site.work() == {job_id: 1}


@pytest.mark.long
def test_backfill_does_not_mistake_a_lost_job_for_a_finished_one(
    site: DelayedQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    job_id = site.record()
    site.settle()
    site.lose_redis()
    monkeypatch.setattr(DelayedQueries, "release", lambda *_: 0)  # the backfill is served first
    site.open_gap(None, "restored", QUEUE)
    site.start_relay()
    site.start_worker(CLERK)
    site.run_until(lambda: not site.gaps())
    assert (site.dead(), site.copies()) == (0, {job_id})


@pytest.mark.long
def test_role_without_the_new_privileges_keeps_the_job_in_the_outbox(
    site: DelayedQueue, caplog: pytest.LogCaptureFixture
) -> None:
    role = f"relay_{uuid.uuid4().hex}"
    site.db.execute(f"""
        CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role};
        REVOKE ALL ON public.outbox_delayed FROM {role}
    """)
    try:
        job_id = site.record()
        relay = site.new_relay()
        relay._context.connect().execute(f"SET ROLE {role}")
        with caplog.at_level(logging.WARNING):
            site.settle(relay)
        relay.close()
    finally:
        site.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
    assert [getattr(line, "action", None) for line in caplog.records].count("delayed_jobs_denied") == 1
    assert (site.status(job_id), site.acked(), site.copies()) == ("delayed", 0, set())
    site.settle()  # as after an upgrade: the job is already in Redis
    assert (site.acked(), site.copies()) == (1, {job_id})


@pytest.mark.parametrize("delay", [timedelta(seconds=-1), timedelta.max], ids=["negative", "absurd"])
def test_negative_or_absurd_delay_is_rejected(delay: timedelta) -> None:
    with pytest.raises(InvalidEvent, match="run_at"):
        Job(queue="mail", type="send", payload={}, run_at=delay)
