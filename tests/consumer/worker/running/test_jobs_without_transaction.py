"""Job handlers that take no session, with and without concurrency."""

import asyncio

import pytest

from consumer import Consumer, Reject, Retry
from consumer.ledger import Operations
from consumer.operations.jobs import cancel
from outbox import Job
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

any_concurrency = pytest.mark.parametrize("concurrency", [1, 4])
sync_and_async = pytest.mark.parametrize("kind", ["sync", "async"])


def mailer(gate, kind="async", then=lambda job: None, **options):
    consumer = Consumer("mailer", queues=["mail"], retry=Retry(attempts=2, first_seconds=0.01))

    def send(job):
        gate.hold(job)
        return then(job)

    async def send_async(job):
        await gate.hold_async(job)
        return then(job)

    consumer.job("send", **options)(send if kind == "sync" else send_async)
    return consumer


def fail_once():
    failed = set()

    def then(job):
        if job.id not in failed:
            failed.add(job.id)
            raise ValueError

    return then


@pytest.mark.long
@sync_and_async
@pytest.mark.parametrize("concurrency", [1, 40])
def test_running_jobs_hold_no_connection_and_their_results_are_stored(harness, kind, concurrency):
    gate, jobs = harness.gate(), harness.jobs(concurrency + 5)
    harness.start(mailer(gate, kind, lambda job: job.payload), concurrency=concurrency, max_connections=2)
    eventually(lambda: gate.inside == concurrency and not harness.connections("idle in transaction"))
    assert harness.connections() == 1
    assert harness.statuses(jobs) == {"running": concurrency, "ready": 5}
    assert harness.outcomes() == {}
    gate.open()
    harness.completed(jobs)
    assert harness.queues.job("mail", jobs[3].id).result == b"3"
    assert (harness.outcomes(), gate.peak, set(gate.calls.values())) == ({"applied": len(jobs)}, concurrency, {1})


@pytest.mark.long
@sync_and_async
@any_concurrency
def test_failures_are_retried_and_then_dead_lettered(harness, kind, concurrency):
    flaky = fail_once()

    def then(job):
        return [flaky, lambda job: 1 / 0, reject][job.payload](job)

    def reject(job):
        raise Reject("no such address")

    gate, jobs = harness.gate(is_open=True), harness.jobs(3)
    harness.start(mailer(gate, kind, then), concurrency=concurrency)
    eventually(lambda: harness.statuses(jobs) == {"completed": 1, "failed": 2})
    assert [gate.calls[job.id] for job in jobs] == [2, 2, 1]
    assert sorted(harness.sql.execute("SELECT reason FROM dead_letters")) == [("attempts",), ("rejected",)]
    assert harness.outcomes() == {"applied": 1, "dead": 2}
    assert harness.count("SELECT count(*) FROM message_failures") == 0


@pytest.mark.long
@any_concurrency
def test_timeout_fails_only_its_own_job(harness, concurrency):
    consumer = Consumer("mailer", queues=["mail"], retry=Retry(attempts=1))

    @consumer.job("hang", timeout_seconds=0.05)
    async def hang(job):
        await asyncio.sleep(600)

    consumer.job("send")(lambda job: None)
    jobs = harness.jobs(1, "hang") + harness.jobs(3)
    harness.start(consumer, concurrency=concurrency)
    eventually(lambda: harness.statuses(jobs) == {"completed": 3, "failed": 1})
    assert harness.count("SELECT error_class FROM dead_letters") == "HandlerTimeout"


@pytest.mark.long
def test_transactional_jobs_that_wait_for_a_connection_delay_no_other_job(harness):
    gate, consumer = harness.gate(), mailer(harness.gate(is_open=True))
    consumer.job("bill")(lambda job, session: gate.hold(job))
    bills, jobs = harness.jobs(3, "bill"), harness.jobs(20)
    harness.start(consumer, concurrency=8, max_connections=1)
    harness.completed(jobs)
    gate.open()
    harness.completed(bills)
    assert gate.peak == 1


@pytest.mark.long
@any_concurrency
def test_job_is_not_repeated_when_redis_loses_it_during_or_after_its_call(harness, concurrency):
    gate, relay = harness.gate(), harness.relay(check_seconds=0.02)
    job = Job(queue="mail", type="send", payload=0)
    harness.record(job)
    harness.start(mailer(gate), concurrency=concurrency)
    eventually(lambda: (relay.run_once(), gate.inside)[1])
    harness.redis.delete(*harness.redis.keys(f"{harness.addresses['key_prefix']}*"))
    republished = {"running" if concurrency > 1 else "ready": 1}
    eventually(lambda: (relay.run_once(), harness.statuses([job]))[1] == republished)
    gate.open()
    harness.completed([job])
    assert gate.calls == {job.id: 1}


@pytest.mark.long
@any_concurrency
@pytest.mark.parametrize("when", ["before", "after"])
def test_outcome_survives_a_lost_commit_or_reply(harness, concurrency, when):
    url, gate, jobs = harness.addresses["database_url"], harness.gate(is_open=True), harness.jobs(12)
    with Proxy(port_of(url)) as proxy:
        proxy.cut_at(b"COMMIT", lambda number: when if number % 4 == 0 and number < 30 else None)
        consumer = mailer(gate, then=lambda job: job.payload)
        worker = harness.start(consumer, concurrency=concurrency, database_url=through(proxy, url))
        harness.completed(jobs)
        worker.stop()
        harness.join(worker)
    assert proxy.cuts
    assert set(gate.calls.values()) == {1}
    assert [harness.queues.job("mail", job.id).result for job in jobs] == [b"%d" % n for n in range(12)]


@pytest.mark.long
def test_jobs_that_finish_during_a_redis_outage_are_recorded(harness):
    """Their claims expire meanwhile, so only the ledger keeps another worker from repeating them."""
    url, first, second = harness.addresses["redis_url"], harness.gate(), harness.gate()
    consumer = mailer(first)
    consumer.job("later")(second.hold)
    harness.jobs(1)
    harness.jobs(1, "later")
    with Proxy(port_of(url)) as proxy:
        worker = harness.start(consumer, concurrency=4, redis_url=through(proxy, url))
        eventually(lambda: first.inside and second.inside)
    eventually(lambda: "Redis" in worker.heartbeats["worker-0"].check("worker-0", 600).why)
    for recorded, gate in enumerate((first, second), 1):
        gate.open()
        eventually(lambda recorded=recorded: harness.outcomes() == {"applied": recorded})


@pytest.mark.long
@any_concurrency
def test_running_retry_keeps_its_lease(harness, monkeypatch, concurrency):
    monkeypatch.setattr("consumer.worker.renewal._RENEWALS", 12_000)  # every 50 ms
    gate, consumer = harness.gate(), Consumer("mailer", queues=["mail"], retry=Retry(first_seconds=0.01))
    flaky = fail_once()
    consumer.job("send")(lambda job: (flaky(job), gate.hold(job))[1])
    jobs = harness.jobs(1)
    harness.start(consumer, concurrency=concurrency, claim_seconds=600)
    eventually(lambda: gate.inside)
    expiry = harness.count("SELECT next_attempt_at FROM message_failures")
    eventually(lambda: harness.count("SELECT next_attempt_at FROM message_failures") > expiry)
    assert harness.count("SELECT starts FROM message_failures") == 1
    gate.open()
    harness.completed(jobs)


@pytest.mark.long
def test_stop_records_each_job_as_it_finishes(harness):
    slow, quick, consumer = harness.gate(), harness.gate(), Consumer("mailer", queues=["mail"])
    consumer.job("slow")(slow.hold)
    consumer.job("send")(quick.hold)
    jobs = harness.jobs(1, "slow") + harness.jobs(4)
    worker = harness.start(consumer, concurrency=3)
    eventually(lambda: slow.inside + quick.inside == 3)
    worker.stop()
    worker.hand_back_unstarted()
    quick.open()
    eventually(lambda: harness.statuses(jobs) == {"running": 1, "completed": 2, "ready": 2})
    slow.open()
    harness.join(worker)
    assert harness.statuses(jobs) == {"completed": 3, "ready": 2}


@pytest.mark.long
@any_concurrency
def test_job_that_was_cancelled_in_the_ledger_does_not_run(harness, concurrency):
    gate, jobs = harness.gate(is_open=True), harness.jobs(2)
    Operations("mailer", "public").actions.cancel(harness.sql, [jobs[0].id])
    harness.start(mailer(gate), concurrency=concurrency)
    eventually(lambda: harness.statuses(jobs) == {"cancelled": 1, "completed": 1})
    assert list(gate.calls) == [jobs[1].id]


@pytest.mark.long
@pytest.mark.parametrize("attempt", ["first", "retry"])
def test_running_job_is_not_reported_as_cancelled(harness, attempt):
    gate, consumer = harness.gate(), Consumer("mailer", queues=["mail"], retry=Retry(first_seconds=0.01))
    flaky = fail_once() if attempt == "retry" else lambda job: None
    consumer.job("send")(lambda job: (flaky(job), gate.hold(job))[1])
    (job,) = harness.jobs(1)
    harness.start(consumer)
    eventually(lambda: gate.inside)
    assert cancel(harness.sql, Operations("mailer", "public"), harness.queues, "mail", job.id).status == "running"
    gate.open()
    harness.completed([job])
    assert harness.outcomes() == {"applied": 1}
