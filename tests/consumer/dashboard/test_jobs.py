"""The dashboard's job pages."""

from __future__ import annotations

from typing import Any

import pytest

from consumer import Consumer, Reject
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, jobs
from tests.support.dashboard import client, log_in
from tests.support.forms import form
from tests.support.waiting import eventually


@pytest.mark.long
def test_jobs_are_listed_shown_and_cancelled(database_url: str, redis_url: str, prefix: str) -> None:
    mailer = Consumer("mailer", queues=["mail"])

    @mailer.job("send")
    def reject(job: Any, session: Any) -> None:
        raise Reject("unknown recipient")

    failed, ready = (Job(queue="mail", type="send", payload="secret") for _ in range(2))
    jobs.enqueue(redis_url, failed, prefix=prefix)
    worker = Worker(mailer, ConsumerSettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix))
    try:
        eventually(worker.run_once)
    finally:
        worker.close()
    jobs.enqueue(redis_url, ready, prefix=prefix)

    browser = log_in(client(database_url, redis_url, key_prefix=prefix))
    assert str(failed.id) in browser.get("/jobs/mail/?status=failed").text
    page = browser.get(f"/jobs/mail/{failed.id}").text
    assert "unknown recipient" in page
    assert ", in reject\n" in page  # the traceback
    assert 'href="/dead/mailer/requeue?id=1&amp;topic=queue/mail"' in page

    path = f"/jobs/mail/{ready.id}"
    assert "secret" not in browser.get(path).text
    assert "secret" in browser.get(f"{path}?payload=1").text
    confirmation = browser.get(f"{path}/cancel")
    assert 'class="danger"' in confirmation.text
    assert path in browser.get("/jobs/mail/?status=ready").text
    assert browser.post(f"{path}/cancel", data=form(confirmation).fields).status_code == 303
    assert "1 job cancelled." in browser.get("/jobs/mail/").text
    assert "<dd>cancelled</dd>" in browser.get(path).text
    assert "Cancel…" not in browser.get(path).text + page
    assert "No jobs to cancel" in browser.get(f"{path}/cancel").text
