"""The answer of a cancellation matches what happens to a job that is published and claimed meanwhile."""

import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from consumer import Consumer
from consumer.jobs import cancel_job
from consumer.ledger.operator.actions import OperatorActions
from outbox import Job, record
from outbox.errors import TransportUnavailable
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport.queue.bulk import BulkJobs
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

WAITING_WORKERS = """
    SELECT count(*) FROM pg_locks JOIN pg_database ON oid = database
    WHERE locktype = 'advisory' AND NOT granted AND datname = current_database()
"""


@pytest.fixture(autouse=True)
def environment(harness, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", harness.addresses["database_url"])
    monkeypatch.setenv("REDIS_URL", harness.addresses["redis_url"])
    monkeypatch.setenv("OUTBOX_KEY_PREFIX", harness.addresses["key_prefix"])


def start_mailer(harness, gate, *, transactional=False, **options):
    consumer = Consumer("mailer", queues=["sms", "mail"])
    if transactional:
        consumer.job("send")(lambda job, session: gate.hold(job))
    else:
        consumer.job("send")(lambda job: gate.hold(job))
    harness.start(consumer, **options)
    eventually(lambda: "mailer" in harness.queues.reports.read())
    return consumer


def new_job():
    return Job(queue="mail", type="send", payload=None)


def before_the_commit(monkeypatch, action):
    """Call `action` once a cancellation has written its ledger row."""
    cancel = OperatorActions.cancel

    def cancel_and_act(*arguments, **options):
        results = cancel(*arguments, **options)
        action()
        return results

    monkeypatch.setattr(OperatorActions, "cancel", cancel_and_act)


def publish_and_claim(harness, gate, job):
    harness.queues.enqueue([job])
    eventually(lambda: gate.calls or harness.sql.execute(WAITING_WORKERS).fetchone()[0])


@pytest.mark.parametrize("concurrency", [1, 4])
def test_job_that_is_claimed_during_its_cancellation_does_not_run(harness, monkeypatch, concurrency):
    gate = harness.gate(is_open=True)
    consumer = start_mailer(harness, gate, concurrency=concurrency)
    job = new_job()
    before_the_commit(monkeypatch, lambda: publish_and_claim(harness, gate, job))
    assert cancel_job(consumer, job.id)
    eventually(lambda: harness.statuses([job]) == {"cancelled": 1})
    assert not gate.calls


def test_job_runs_if_its_cancellation_crashes(harness, monkeypatch):
    gate = harness.gate(is_open=True)
    consumer = start_mailer(harness, gate)
    job = new_job()

    def crash():
        publish_and_claim(harness, gate, job)
        assert not gate.calls
        raise SystemExit

    before_the_commit(monkeypatch, crash)
    with pytest.raises(SystemExit):
        cancel_job(consumer, job.id)
    harness.completed([job])
    assert gate.calls == {job.id: 1}


def test_frozen_cancellation_does_not_stop_the_workers(harness, monkeypatch):
    monkeypatch.setattr("consumer.ledger.operator.actions._CANCELLATION_SECONDS", 1)
    consumer = start_mailer(harness, harness.gate(is_open=True))
    before_the_commit(monkeypatch, lambda: harness.completed(harness.jobs(2)))
    with pytest.raises(psycopg.Error):
        cancel_job(consumer, new_job().id)
    assert harness.outcomes() == {"applied": 2}


def test_running_job_is_found_in_any_queue(harness):
    gate = harness.gate()
    consumer = start_mailer(harness, gate)
    (job,) = harness.jobs(1)
    eventually(lambda: gate.inside)
    assert not cancel_job(consumer, job.id)
    assert harness.outcomes() == {}


def test_cancelled_job_stays_cancelled_while_a_worker_has_claimed_it(harness):
    consumer = Consumer("mailer", queues=["mail"])
    job = new_job()
    assert cancel_job(consumer, job.id)
    harness.queues.enqueue([job])
    harness.queues.open("mailer", ["queue/mail"])
    assert harness.queues.read("mailer", "one", ["queue/mail"], 1, 0)
    assert cancel_job(consumer, job.id)


def test_nothing_is_cancelled_if_the_claims_cannot_be_read(harness, monkeypatch):
    def lose_the_reply(*_):
        raise TransportUnavailable("Redis: no reply", "TimeoutError")

    (job,) = harness.jobs(1)
    monkeypatch.setattr(BulkJobs, "running", lose_the_reply)
    with pytest.raises(TransportUnavailable):
        cancel_job(Consumer("mailer", queues=["mail"]), job.id)
    assert harness.outcomes() == {}
    assert harness.statuses([job]) == {"ready": 1}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [30, pytest.param(2000, marks=pytest.mark.extended)])
@pytest.mark.parametrize("transactional", [False, True])
def test_every_answer_matches_what_happened(harness, transactional, count):
    gate = harness.gate(is_open=True)
    consumer = start_mailer(harness, gate, transactional=transactional, concurrency=2)
    chance = random.Random(0)
    lead_seconds = 0.0  # of the cancellation over the publication; it follows the point at which the answer changes
    answers = {}

    def cancel_after(seconds, job):
        time.sleep(max(0, seconds))
        return cancel_job(consumer, job.id)

    with closing(Relay(RelaySettings(**harness.addresses))) as relay, ThreadPoolExecutor(1) as pool:
        for _ in range(count):
            job = new_job()
            with harness.sql.transaction():
                record(harness.sql, job)
            answer = pool.submit(cancel_after, -lead_seconds, job)
            time.sleep(max(0, lead_seconds))
            eventually(lambda job=job: relay.run_once() is not None and harness.queues.job("mail", job.id))
            answers[job.id] = answer.result()
            step_seconds = chance.uniform(0, 0.005)
            lead_seconds += -step_seconds if answers[job.id] else step_seconds
    eventually(lambda: not any(harness.queues.jobs("mail", status) for status in ("ready", "running")))
    assert gate.calls == Counter(job_id for job_id, is_cancelled in answers.items() if not is_cancelled)
    assert Counter(harness.outcomes()) == Counter("cancelled" if each else "applied" for each in answers.values())
