"""Counting, listing and cancelling jobs by task on the command line."""

from __future__ import annotations

import signal
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock

import psycopg
import pytest

from consumer import Consumer
from consumer.cli import app as consumer_app
from consumer.ledger.operator.actions import OperatorActions
from outbox import Job
from outbox.errors import TransportUnavailable
from outbox.transport import ListTransport
from outbox.transport.queue.bulk import BulkJobs
from tests.support.job_commands import drain_queue, mailer
from tests.support.waiting import eventually


def surveys(jobs, count, queue="mail", **options):
    added = [Job(queue=queue, type="survey", payload={}, **options) for _ in range(count)]
    jobs.lists.enqueue(added)
    return [job.id for job in added]


def counts(jobs, *arguments, queue="mail"):
    return {(row["status"], row["type"]): row["count"] for row in jobs.json("list", queue, "--counts", *arguments)}


@pytest.mark.long
def test_one_task_is_cancelled_in_every_unstarted_status(jobs, worker, monkeypatch):
    monkeypatch.setattr("consumer.operations.jobs.by_task._BATCH_JOBS", 2)
    jobs.job("fails"), jobs.job("rejected"), surveys(jobs, 3)  # the surveys wait for a handler
    drain_queue(jobs, worker)
    ready, kept = surveys(jobs, 5), jobs.job()
    surveys(jobs, 2, run_at=timedelta(days=1))
    others = {("ready", "send"): 1, ("waiting", "send"): 1, ("failed", "send"): 1}
    before = others | {("ready", "survey"): 5, ("delayed", "survey"): 2, ("waiting", "survey"): 3}
    assert counts(jobs) == before
    assert jobs.listed("--type", "survey", "--status", "ready") == [("ready", str(each)) for each in ready]
    assert jobs.output("list", "mail", "--counts", "--type", "survey", "--status", "ready").split() == [
        *("5", "ready", "mail", "survey")
    ]

    assert "10 jobs would be cancelled" in jobs.output("cancel", "mailer", "--type", "survey", "--dry-run")
    assert "add --yes" in jobs.output("cancel", "mailer", "--type", "survey", code=1)
    assert counts(jobs) == before
    assert "2 jobs cancelled" in jobs.output("cancel", "mailer", "--status", "delayed", "--yes")
    assert jobs.json("cancel", "mailer", "--type", "survey", "--yes") == {"selected": 8, "cancelled": 8}
    assert counts(jobs) == others
    assert counts(jobs, "--status", "cancelled") == {("cancelled", "survey"): 10}
    assert jobs.count("SELECT count(*) FROM processed_messages WHERE outcome = 'cancelled'") == 10
    drain_queue(jobs, worker)
    assert jobs.listed("--status", "completed") == [("completed", kept)]


@pytest.mark.long
def test_a_job_that_starts_during_the_cancellation_is_skipped(jobs, worker):
    """The first job's ledger row is locked, as by a worker that has claimed the job since it was selected."""
    ids = surveys(jobs, 4)
    with psycopg.connect(jobs.environment["DATABASE_URL"]) as running:
        running.execute("INSERT INTO processed_messages (consumer, event_id) VALUES ('mailer', %s)", ids[:1])
        output = jobs.output("cancel", "mailer", "--type", "survey", "--yes", code=3)
    assert "3 jobs cancelled, 1 skipped (running)" in output
    assert list(jobs.lists.bulk.types("mail", "ready")) == [str(ids[0])]


@pytest.mark.long
def test_a_job_without_a_transaction_that_starts_during_the_cancellation_completes(jobs, monkeypatch):
    """It starts after it was selected, and before its cancellation begins."""
    consumer, ran, started, cancelled = Consumer("mailer", queues=["mail"]), [], threading.Event(), threading.Event()

    @consumer.job("survey")
    def survey(job):
        ran.append(job.id)
        started.set()
        assert cancelled.wait(60)

    worker, begin = jobs.worker(consumer), OperatorActions.begin_cancellation
    worker.run_once()
    eventually(lambda: worker.run_once() is not None and not jobs.lists.reports.is_transactional("mailer"))
    (first,), second = surveys(jobs, 1), surveys(jobs, 1, run_at=timedelta(days=1))[0]
    with ThreadPoolExecutor(1) as pool:

        def start_the_job_first(*arguments, **options):
            pool.submit(eventually, lambda: worker.run_once() is not None and cancelled.is_set())
            assert started.wait(60)
            return begin(*arguments, **options)

        monkeypatch.setattr(OperatorActions, "begin_cancellation", start_the_job_first)
        try:
            output = jobs.output("cancel", "mailer", "--type", "survey", "--yes", code=3)
        finally:
            cancelled.set()
    assert "1 job cancelled, 1 skipped (running)" in output
    eventually(lambda: worker.run_once() is not None and jobs.lists.job("mail", first).status != "running")
    assert (ran, jobs.lists.job("mail", first).status) == ([first], "completed")
    outcomes = dict(jobs.db.execute("SELECT event_id, outcome FROM processed_messages").fetchall())
    assert outcomes == {first: "applied", second: "cancelled"}


@pytest.fixture
def without_transaction(jobs):
    """A worker whose handler has no transaction, and the IDs of the jobs that it has run."""
    consumer, ran = Consumer("mailer", queues=["mail"]), []
    consumer.job("survey")(lambda job: ran.append(job.id))
    worker = jobs.worker(consumer)
    eventually(lambda: worker.run_once() is not None and not jobs.lists.reports.is_transactional("mailer"))
    return worker, ran


def after_redis_cancels(monkeypatch, action):
    """Call `action` once, when Redis has removed cancelled jobs."""
    cancel, actions = BulkJobs.cancel, [action]

    def cancel_and_act(*arguments):
        previous = cancel(*arguments)
        if actions:
            actions.pop()()
        return previous

    monkeypatch.setattr(BulkJobs, "cancel", cancel_and_act)


def cancelled_in_ledger(jobs):
    return {row[0] for row in jobs.db.execute("SELECT event_id FROM processed_messages WHERE outcome = 'cancelled'")}


@pytest.mark.long
@pytest.mark.usefixtures("without_transaction")
def test_ctrl_c_stops_between_batches(jobs, monkeypatch):
    monkeypatch.setattr("consumer.operations.jobs.by_task._BATCH_JOBS", 2)
    handlers = {signal.SIGINT: signal.default_int_handler}
    monkeypatch.setattr(signal, "signal", handlers.__setitem__)
    ids = surveys(jobs, 5)
    after_redis_cancels(monkeypatch, lambda: handlers[signal.SIGINT](signal.SIGINT, None))
    result = jobs.run(consumer_app, "jobs", "cancel", "mailer", "--type", "survey", "--yes")
    assert cancelled_in_ledger(jobs) == set(ids[:2])
    assert (result.exit_code, "stopped after 2 of 5" in result.stderr) == (1, True)
    assert "3 jobs cancelled" in jobs.output("cancel", "mailer", "--type", "survey", "--yes")
    assert cancelled_in_ledger(jobs) == set(ids)


@pytest.mark.long
def test_cancellation_survives_a_lost_reply_and_data_loss(jobs, without_transaction, monkeypatch):
    def lose_the_reply():
        raise TransportUnavailable("Redis: no reply", "TimeoutError")

    (worker, ran), ids = without_transaction, surveys(jobs, 3)
    after_redis_cancels(monkeypatch, lose_the_reply)
    assert "3 jobs cancelled" in jobs.output("cancel", "mailer", "--type", "survey", "--yes")
    for job_id in ids:  # Redis forgets the job, and it is published again
        assert jobs.redis("DEL", f"{jobs.addresses['key_prefix']}{{queue/mail}}:job:{job_id}") == 1
        assert jobs.lists.enqueue([Job(queue="mail", type="survey", payload={}, id=job_id)]) == [True]
    later = surveys(jobs, 1)
    drain_queue(jobs, worker)
    eventually(lambda: worker.run_once() is not None and ran)
    assert ran == later


@pytest.mark.long
@pytest.mark.usefixtures("without_transaction")
def test_a_job_that_has_left_redis_is_cancelled_in_the_ledger_after_a_crash(jobs, monkeypatch):
    def crash():
        raise SystemExit(1)

    ids = surveys(jobs, 3)
    after_redis_cancels(monkeypatch, crash)
    jobs.output("cancel", "mailer", "--type", "survey", "--yes", code=1)
    assert (counts(jobs), cancelled_in_ledger(jobs)) == ({}, set(ids))


@pytest.mark.long
def test_the_queue_filter_spares_the_other_queues(jobs):
    jobs.worker(mailer(queues=["mail", "bulk"])).run_once()
    surveys(jobs, 2), surveys(jobs, 3, "bulk")
    assert "3 jobs cancelled" in jobs.output("cancel", "mailer", "--queue", "bulk", "--yes")
    assert (counts(jobs), counts(jobs, queue="bulk")) == ({("ready", "survey"): 2}, {})


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "either job IDs or a filter"),
        ((str(uuid.UUID(int=1)), "--type", "survey"), "either job IDs or a filter"),
        (("--status", "running", "--yes"), "must be one of delayed, ready, waiting"),
        (("--queue", "male", "--yes"), "must be one of mail"),
        (("--type", "survey", "--json"), "cannot prompt"),
        (("--type", "surve", "--yes"), "no job matches"),
        (("--type", "", "--yes"), "no job matches"),
    ],
)
def test_a_wrong_filter_cancels_nothing(jobs, worker, arguments, message):
    surveys(jobs, 2)
    result = jobs.run(consumer_app, "jobs", "cancel", "mailer", *arguments)
    assert message in result.output + str(result.exception)
    assert counts(jobs) == {("ready", "survey"): 2}


@pytest.mark.long
@pytest.mark.parametrize("run_at", [None, timedelta(days=1)], ids=["ready", "delayed"])
def test_listing_a_rare_task_does_not_page_through_the_other_jobs(jobs, worker, monkeypatch, run_at):
    monkeypatch.setattr("consumer.operations.jobs.lookup._PAGE", 2)
    status = "delayed" if run_at else "ready"
    for _ in range(5):
        surveys(jobs, 1, run_at=run_at)
        jobs.lists.enqueue([Job(queue="mail", type="send", payload={}, run_at=run_at) for _ in range(10)])
    expected = [job for job in jobs.json("list", "mail", "--status", status) if job["type"] == "survey"]
    with psycopg.connect(jobs.environment["DATABASE_URL"]) as connection:  # as after Redis has lost a cancellation
        statement = "INSERT INTO processed_messages (consumer, event_id, outcome) VALUES ('mailer', %s, 'cancelled')"
        connection.execute(statement, (expected.pop(2)["id"],))
    pages = mock.create_autospec(ListTransport.jobs, side_effect=ListTransport.jobs)
    monkeypatch.setattr(ListTransport, "jobs", pages)
    scans = mock.create_autospec(BulkJobs.types, side_effect=BulkJobs.types)
    monkeypatch.setattr(BulkJobs, "types", scans)

    assert jobs.json("list", "mail", "--status", status, "--type", "survey") == expected
    assert (len(expected), pages.call_count, scans.call_count) == (4, 2, 1)
    assert len(jobs.json("list", "mail", "--status", status, "--type", "send", "--limit", "20")) == 20
    assert scans.call_count == 1  # a common task needs no scan


@pytest.mark.long
@pytest.mark.parametrize("leaving", [1, 4])
def test_listing_skips_no_job_if_earlier_ones_leave(jobs, worker, monkeypatch, leaving):
    monkeypatch.setattr("consumer.operations.jobs.lookup._PAGE", 3)
    surveys(jobs, 12)
    expected = jobs.json("list", "mail", "--status", "ready")
    read = ListTransport.jobs

    def read_and_cancel(lists, queue, status, limit, after=0):
        page = read(lists, queue, status, limit, after)
        if not after:
            lists.bulk.cancel(queue, [job.id for job in page[:leaving]])
        return page

    monkeypatch.setattr(ListTransport, "jobs", read_and_cancel)
    assert jobs.json("list", "mail", "--status", "ready") == expected
