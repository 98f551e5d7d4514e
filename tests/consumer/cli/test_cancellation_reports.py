"""A cancellation's report is true for unpublished jobs and after Redis loses data."""

from __future__ import annotations

import re
import uuid
from datetime import timedelta

import pytest
import redis
import sqlalchemy

from consumer import Consumer
from consumer.cli import app as consumer_app
from consumer.jobs import cancel_job
from outbox import Job, record
from outbox.errors import SettingsError, TransportError, TransportUnavailable
from outbox.store import Store
from outbox.transport import ListTransport
from outbox.transport.workers import RunningCall, WorkerReport
from tests.support.dashboard import client, csrf_field, log_in
from tests.support.django_project import DjangoProject
from tests.support.job_commands import drain_queue, mailer
from tests.support.waiting import eventually

BY_TASK = ("cancel", "mailer", "--type", "send", "--yes")


def unpublished(jobs, type="send", queue="mail", **options):
    job = Job(queue=queue, type=type, payload={"what": "done"}, **options)
    with jobs.db.transaction():
        record(jobs.db, job)
    return job.id


def publish(jobs, job_id):
    eventually(lambda: jobs.relay.run_once() is not None and jobs.lists.job("mail", job_id))


def lose_redis_data(jobs):
    with redis.Redis.from_url(jobs.addresses["redis_url"]) as server:
        server.delete(*server.scan_iter(f"{jobs.addresses['key_prefix']}*", 1000))


def outcomes(jobs):
    return dict(jobs.db.execute("SELECT event_id, outcome FROM processed_messages").fetchall())


@pytest.fixture
def environment(jobs, monkeypatch):
    for name, value in jobs.environment.items():
        monkeypatch.setenv(name, value)


@pytest.mark.long
def test_a_filter_cancels_unpublished_jobs(jobs, worker):
    queued = uuid.UUID(jobs.job())
    ready = unpublished(jobs)
    delayed = unpublished(jobs, run_at=timedelta(days=1))
    other = unpublished(jobs, "other")
    unpublished(jobs, queue="sms")
    assert jobs.json(*BY_TASK, "--status", "delayed") == {"selected": 1, "cancelled": 1}
    assert jobs.json(*BY_TASK) == {"selected": 2, "cancelled": 2}
    publish(jobs, other)
    drain_queue(jobs, worker)
    assert outcomes(jobs) == dict.fromkeys([queued, ready, delayed], "cancelled") | {other: "waiting"}


@pytest.mark.long
def test_counts_are_true_after_data_loss(jobs, worker):
    completed = uuid.UUID(jobs.job())
    drain_queue(jobs, worker)
    cancelled = unpublished(jobs)
    lost = unpublished(jobs)
    publish(jobs, lost)
    jobs.output("cancel", "mailer", str(cancelled))
    jobs.db.execute("UPDATE outbox_group SET acked = 0")  # as if the relay had not yet stored the progress
    lose_redis_data(jobs)
    assert jobs.json(*BY_TASK, "--dry-run")["selected"] == 1
    publish(jobs, lost)
    assert jobs.listed() == [("ready", str(lost))]
    assert [row["count"] for row in jobs.json("list", "mail", "--counts")] == [1]
    assert jobs.json(*BY_TASK) == {"selected": 1, "cancelled": 1}
    assert outcomes(jobs) == {completed: "applied", cancelled: "cancelled", lost: "cancelled"}
    assert jobs.lists.job("mail", cancelled).status == "cancelled"


@pytest.mark.long
def test_a_filter_cancels_a_lost_job_that_only_has_a_delayed_copy(jobs, worker):
    job_id = uuid.UUID(jobs.job(run_at=timedelta(days=1)))
    Store().delayed.copy(jobs.db, "queue/mail", [1], {str(job_id): 2 * 10**12})
    jobs.db.execute("DELETE FROM outbox")
    lose_redis_data(jobs)
    jobs.output(*BY_TASK)
    assert outcomes(jobs) == {job_id: "cancelled"}


@pytest.mark.long
def test_after_data_loss_the_last_active_consumer_gets_the_cancellation(jobs, worker):
    jobs.lists.drop_group("mailer", "queue/mail")
    jobs.worker(mailer("successor")).run_once()
    jobs.job()
    lose_redis_data(jobs)
    jobs.output("cancel", "successor", "--type", "send", "--yes")
    assert jobs.db.execute("SELECT consumer FROM processed_messages").fetchall() == [("successor",)]


@pytest.mark.long
@pytest.mark.parametrize("outbox", ["absent", "unnamed", "named"])
def test_an_outbox_that_cannot_be_read_is_reported(jobs, worker, outbox):
    job_id = uuid.UUID(jobs.job())
    if outbox == "unnamed":
        jobs.lists.own(["queue/mail"], "another")
    if outbox == "named":
        jobs.lists.outboxes.register("eu", {"queue/mail": 1})
    result = jobs.run(consumer_app, "jobs", *BY_TASK, OUTBOX_SCHEMA="absent" if outbox == "absent" else "public")
    assert (result.exit_code, outcomes(jobs)) == (1, {job_id: "cancelled"})
    assert "Unpublished jobs of queue mail may still run" in result.stderr


@pytest.mark.long
def test_a_retired_outbox_is_not_reported(jobs, worker):
    jobs.job()
    jobs.lists.outboxes.retire("eu", "queue/mail")
    assert jobs.json(*BY_TASK) == {"selected": 1, "cancelled": 1}


@pytest.mark.long
def test_the_dashboard_cancels_the_unpublished_jobs_that_were_confirmed(jobs, worker):
    addresses = jobs.addresses
    browser = log_in(client(addresses["database_url"], addresses["redis_url"], key_prefix=addresses["key_prefix"]))
    confirmed = unpublished(jobs)
    page = browser.get("/jobs/mail/cancel?type=send")
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="(\w+)"', page.text)) | csrf_field(page)
    publish(jobs, confirmed)
    unpublished(jobs)
    jobs.lists.outboxes.register("eu", {"queue/mail": 1})
    report = browser.post("/jobs/mail/cancel", data=form, follow_redirects=True).text
    assert outcomes(jobs) == {confirmed: "cancelled"}
    assert "1 job cancelled." in report
    assert "may still run" in report


@pytest.mark.long
@pytest.mark.usefixtures("environment")
def test_cancel_job_returns_whether_the_job_will_not_run(jobs, worker):
    completed, failed, waiting = (uuid.UUID(jobs.job(what)) for what in ("done", "rejected", "fails"))
    drain_queue(jobs, worker)
    ready, new = uuid.UUID(jobs.job()), unpublished(jobs)
    consumer = mailer(queues=["sms", "mail"])
    results = [cancel_job(consumer, job_id) for job_id in (completed, failed, waiting, ready, new, new)]
    assert results == [False, False, True, True, True, True]
    assert jobs.lists.job("mail", ready).status == "cancelled"
    publish(jobs, new)
    drain_queue(jobs, worker)
    assert outcomes(jobs) == {completed: "applied", failed: "dead"} | dict.fromkeys([waiting, ready, new], "cancelled")


@pytest.mark.long
@pytest.mark.usefixtures("environment")
def test_a_job_that_may_run_without_a_transaction_is_not_cancelled_after_data_loss(jobs):
    job_id = uuid.UUID(jobs.job())
    jobs.lists.open("mailer", ["queue/mail"])
    jobs.claim(1)
    assert not cancel_job(mailer(), job_id), "no report says that its handler has a transaction"
    lose_redis_data(jobs)
    call = RunningCall("queue/mail", "send", job_id, 1, 5.0)
    jobs.lists.workers.write(WorkerReport("mailer", "one", "host-1", ["queue/mail"], 1, 9.0, 1, [call]))
    assert not cancel_job(mailer(), job_id)
    assert outcomes(jobs) == {}


@pytest.mark.usefixtures("environment")
def test_cancel_job_changes_nothing_without_redis_or_queues(jobs, monkeypatch):
    def fail(*_):
        raise TransportUnavailable("Redis: no reply", "TimeoutError")

    monkeypatch.setattr(ListTransport, "_pipeline", fail)
    monkeypatch.setattr(ListTransport, "_script", fail)
    with pytest.raises(TransportError):
        cancel_job(mailer(), uuid.uuid4())
    with pytest.raises(SettingsError, match="reads topics"):
        cancel_job(mailer(topics=["orders"]), uuid.uuid4())
    assert outcomes(jobs) == {}


@pytest.mark.usefixtures("environment")
def test_cancel_job_defaults_to_the_database_of_the_consumer(jobs, monkeypatch):
    monkeypatch.delenv("DATABASE_URL")
    url = sqlalchemy.make_url(jobs.addresses["database_url"]).set(drivername="postgresql+psycopg")
    job_id = unpublished(jobs)
    assert cancel_job(Consumer("mailer", queues=["mail"], database=sqlalchemy.create_engine(url)), job_id)
    assert outcomes(jobs) == {job_id: "cancelled"}


@pytest.mark.long
def test_cancel_job_uses_the_settings_of_django(jobs, tmp_path):
    ids = [jobs.job(), jobs.job()]
    addresses = jobs.addresses
    with DjangoProject(tmp_path, addresses["database_url"], addresses["redis_url"], addresses["key_prefix"]) as site:
        site.environment |= {"DATABASE_URL": "unused", "OUTBOX_KEY_PREFIX": "unused:"}
        shown = site.shell(f"""
            from consumer import Consumer
            from consumer.jobs import cancel_job
            for database, job_id in zip(["default", None], {ids!r}):
                show(cancel_job(Consumer("mailer", queues=["mail"], database=database), job_id))
        """)
    assert shown == [[True], [True]]
    assert [jobs.lists.job("mail", uuid.UUID(job_id)).status for job_id in ids] == ["cancelled", "cancelled"]
