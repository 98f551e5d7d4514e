"""A cancellation changes nothing if the database and Redis belong to different environments."""

from __future__ import annotations

import re
import uuid

import pytest

from consumer.cli import app as consumer_app
from consumer.jobs import cancel_job
from outbox import Job
from outbox.errors import SettingsError
from tests.support.dashboard import client, csrf_field, log_in
from tests.support.job_commands import drain_queue, mailer

pytestmark = pytest.mark.long

BY_TASK = ("cancel", "mailer", "--type", "send", "--yes")
REFUSAL = "refuses the outbox that publishes queue/mail in this Redis"


@pytest.fixture(autouse=True)
def environment(jobs, monkeypatch):
    for name, value in jobs.environment.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def job_id(jobs, worker):
    """A ready job, in a queue whose outbox the consumer's database remembers."""
    jobs.job()
    drain_queue(jobs, worker)
    return uuid.UUID(jobs.job())


def enqueue_directly(jobs, queue="mail"):
    job = Job(queue=queue, type="send", payload={"what": "done"})
    jobs.lists.enqueue([job])
    return job.id


def is_untouched(jobs, job_id, queue="mail"):
    cancellations = jobs.count("SELECT count(*) FROM processed_messages WHERE outcome = 'cancelled'")
    return cancellations == 0 and jobs.lists.job(queue, job_id).status == "ready"


def test_the_command_and_cancel_job_refuse_another_outbox(jobs, job_id):
    jobs.lists.own(["queue/mail"], "production")
    assert REFUSAL in jobs.refused(*BY_TASK)
    assert REFUSAL in jobs.refused(*BY_TASK, "--dry-run")
    assert REFUSAL in jobs.refused("cancel", "mailer", str(job_id))
    with pytest.raises(SettingsError, match=REFUSAL):
        cancel_job(mailer(), job_id)
    assert is_untouched(jobs, job_id)


def test_the_dashboard_refuses_another_outbox(jobs, job_id):
    addresses = jobs.addresses
    browser = log_in(client(addresses["database_url"], addresses["redis_url"], key_prefix=addresses["key_prefix"]))
    page = browser.get("/jobs/mail/cancel?type=send")
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="(\w+)"', page.text)) | csrf_field(page)
    jobs.lists.own(["queue/mail"], "production")
    for path in ("/jobs/mail/cancel", f"/jobs/mail/{job_id}/cancel"):
        assert REFUSAL in browser.get(path).text
        assert REFUSAL in browser.post(path, data=form).text
    assert browser.get("/jobs/mail/?status=waiting").status_code == 200
    assert is_untouched(jobs, job_id)


def test_one_refused_queue_protects_the_others_of_the_consumer(jobs, job_id):
    jobs.worker(mailer(queues=["mail", "sms"])).run_once()
    direct = enqueue_directly(jobs, "sms")
    jobs.lists.own(["queue/mail"], "production")
    assert REFUSAL in jobs.refused(*BY_TASK, "--queue", "sms")
    assert is_untouched(jobs, direct, "sms")


def test_adopting_the_outbox_ends_the_refusal(jobs, job_id):
    jobs.lists.own(["queue/mail"], "recreated")
    assert jobs.run(consumer_app, "adopt", "mailer", "--yes").exit_code == 0
    assert cancel_job(mailer(), job_id)


def test_a_queue_that_the_consumer_has_left_is_not_compared(jobs, job_id):
    jobs.lists.drop_group("mailer", "queue/mail")
    jobs.worker(mailer(queues=["sms"])).run_once()
    jobs.lists.own(["queue/mail"], "another service")
    assert cancel_job(mailer(queues=["sms"]), enqueue_directly(jobs, "sms"))


def test_directly_enqueued_jobs_are_cancelled(jobs, worker):
    assert cancel_job(mailer(), enqueue_directly(jobs))
    enqueue_directly(jobs)
    assert jobs.json(*BY_TASK) == {"selected": 1, "cancelled": 1}


def test_the_jobs_of_a_queue_without_a_consumer_are_cancelled(jobs):
    first = jobs.job()
    second = uuid.UUID(jobs.job())
    jobs.lists.own(["queue/mail"], "a producer in another database")
    jobs.output("cancel", "mail", first)
    assert cancel_job(mailer(), second)
    assert jobs.listed("--status", "ready") == []


def test_cancel_job_needs_no_privilege_on_the_remembered_outboxes(jobs, job_id, monkeypatch):
    role = f"web_{uuid.uuid4().hex}"
    jobs.db.execute(f"CREATE ROLE {role}")
    jobs.db.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON processed_messages, message_failures TO {role}")
    try:
        with monkeypatch.context() as patch:
            patch.setenv("PGOPTIONS", f"-c role={role}")
            assert cancel_job(mailer(), job_id)
    finally:
        jobs.db.execute(f"DROP OWNED BY {role}")
        jobs.db.execute(f"DROP ROLE {role}")
