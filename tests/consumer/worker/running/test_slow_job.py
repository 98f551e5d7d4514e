"""The jobs that a worker took together with a slow one do not wait for it."""

import json

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from consumer import Consumer, Order
from outbox.errors import TransportUnavailable
from outbox.transport import Router
from tests.support.waiting import eventually

SLOW = 40


@pytest.fixture(autouse=True)
def large_fetches(monkeypatch):
    """Any job is fast by the workers' measures, so the slow one has others before and after it."""
    for name in ("batch_size._PREFETCH_SECONDS", "batch_size._BATCH_SECONDS", "batch_size._OVERRUN_SECONDS"):
        monkeypatch.setattr(f"consumer.worker.{name}", 3600)
    monkeypatch.setattr("consumer.worker.running.concurrent._PREFETCH_SECONDS", 3600)
    monkeypatch.setattr("consumer.worker.running.pool._CHUNK_SECONDS", 3600)
    monkeypatch.setattr("consumer.worker.running.serial.RELEASE_SECONDS", 0.05)


def mailer(gate, calls, kind="session", database=None):
    consumer = Consumer("ledger", queues=["mail"], database=database)

    def send(job):
        calls.append(job.payload)
        if job.payload == SLOW:
            gate.hold(job)
        return job.payload

    async def send_async(job, session):
        calls.append(job.payload)
        if job.payload == SLOW:
            await gate.hold_async(job)
        return job.payload

    handlers = {"session": lambda job, session: send(job), "no transaction": send, "async": send_async}
    consumer.job("send", transaction=kind != "no transaction")(handlers[kind])
    return consumer


def results(harness, jobs):
    return [json.loads(harness.queues.job("mail", job.id).result) for job in jobs]


def check_both_sides(harness, gate, calls, consumer, jobs):
    """The earlier jobs complete with their results, and a second worker runs the later ones."""
    eventually(lambda: gate.inside)
    harness.completed(jobs[:SLOW])
    harness.start(consumer)
    harness.completed(jobs[SLOW + 1 :])
    assert harness.statuses(jobs)["running"] == 1
    gate.open()
    harness.completed(jobs)
    assert results(harness, jobs) == sorted(calls) == list(range(len(jobs)))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["session", "no transaction", "async"])
@pytest.mark.parametrize(
    "settings", [{"durable_commits": False}, {"durable_commits": True}, {"concurrency": 2}], ids=str
)
def test_other_jobs_complete(harness, kind, settings):
    gate, calls, jobs = harness.gate(), [], harness.jobs(60)
    consumer = mailer(gate, calls, kind)
    harness.start(consumer, **settings)
    check_both_sides(harness, gate, calls, consumer, jobs)


@pytest.mark.long
@pytest.mark.parametrize("driver", ["psycopg2", "asyncpg"])
def test_other_jobs_complete_on_the_applications_connection(harness, driver):
    gate, calls, jobs = harness.gate(), [], harness.jobs(60)
    url = sqlalchemy.make_url(harness.addresses["database_url"]).set(drivername=f"postgresql+{driver}")
    create, kind = (create_async_engine, "async") if driver == "asyncpg" else (sqlalchemy.create_engine, "session")
    consumer = mailer(gate, calls, kind, create(url, poolclass=sqlalchemy.NullPool))
    harness.start(consumer)
    check_both_sides(harness, gate, calls, consumer, jobs)


@pytest.mark.long
def test_failed_acknowledgement_is_repeated_during_the_slow_job(harness, monkeypatch):
    gate, calls, jobs, failures = harness.gate(), [], harness.jobs(60), []
    ack = Router.ack

    def fail_once(*arguments):
        if gate.inside and not failures:
            failures.append(arguments)
            raise TransportUnavailable("unavailable", "ECONN")
        ack(*arguments)

    monkeypatch.setattr(Router, "ack", fail_once)
    consumer = mailer(gate, calls)
    harness.start(consumer)
    check_both_sides(harness, gate, calls, consumer, jobs)
    assert failures


@pytest.mark.long
def test_job_whose_commit_was_lost_is_not_acknowledged(harness):
    gate, calls, jobs = harness.gate(), [], harness.jobs(60)
    consumer = Consumer("ledger", queues=["mail"])

    @consumer.job("send")
    def send(job, session):
        calls.append(job.payload)
        if job.payload == SLOW:
            harness.sql.execute("DELETE FROM processed_messages WHERE event_id = %s", (jobs[SLOW - 1].id,))
            gate.hold(job)

    harness.start(consumer, durable_commits=False)
    eventually(lambda: gate.inside)
    harness.start(consumer)
    harness.completed(jobs[:SLOW])
    assert calls.count(SLOW - 1) == 2


@pytest.mark.long
def test_only_worker_of_a_topic_keeps_stream_order(harness):
    gate, calls, consumer = harness.gate(), [], Consumer("ledger", topics=["accounts"])
    consumer.on("credited", order=Order.ANY)(
        lambda event, session: (calls.append(event.payload), event.payload == 3 and gate.hold(event))
    )
    harness.events(10)
    harness.start(consumer, claim_seconds=0.3)
    eventually(lambda: gate.inside)

    def idle_ms():
        return [
            each["time_since_delivered"] for each in harness.redis.xpending_range(harness.key(), "ledger", "-", "+", 10)
        ]

    eventually(lambda: max(idle_ms()) > 60)
    eventually(lambda: max(idle_ms()) < 50)  # all were renewed, later than they would have been released
    gate.open()
    harness.applied(10)
    assert calls == list(range(10))
