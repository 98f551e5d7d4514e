"""The words for a queue's jobs, and for their cancellation."""

from __future__ import annotations

import re

import psycopg
import pytest

from consumer.dashboard.sources import Sources
from outbox import Job, record
from outbox.settings import DashboardSettings
from tests.consumer.dashboard.test_job_lists import form
from tests.consumer.dashboard.test_job_lists import mailer as mailer

pytestmark = pytest.mark.long


def dashboard(mailer):
    database_url, redis_url = mailer.servers
    settings = DashboardSettings(database_url=database_url, redis_url=redis_url, key_prefix=mailer.prefix)
    return mailer.client(sources=Sources.from_settings(settings, "public"))


def words(page):
    """Return what the main part of a page shows, or says to a screen reader."""
    assert page.status_code == 200
    main = page.text.split("<main")[1]
    return " ".join([re.sub("<[^>]*>", " ", main), *re.findall('-label="([^"]*)"', main)])


def test_jobs_are_not_called_events(mailer):
    ids = mailer.enqueue("charge", "charge", "unknown")
    mailer.run_until(lambda: list(map(mailer.status, ids)) == ["waiting", "failed", "waiting"])
    with psycopg.connect(mailer.servers[0]) as connection:
        record(connection, unpublished := Job(queue="mail", type="charge", payload={}))
    browser = dashboard(mailer)
    paths = ["/consumers/mailer/", "/dead/mailer/", "/dead/mailer/1", "/jobs/mail/", "/jobs/mail/cancel"]
    paths += [f"/event?id={job_id}" for job_id in (*ids, unpublished.id)]
    pages = {path: browser.get(path) for path in paths}
    for action in ("retry", "give-up", "discard", "requeue"):
        pages[action] = browser.get(f"/dead/mailer/{action}")
    for action in ("retry", "requeue"):
        pages[f"after {action}"] = browser.post(
            f"/dead/mailer/{action}", data=form(pages[action]), follow_redirects=True
        )
    found = {name: re.findall(r"(?i).{0,30}\bevents?\b", words(page)) for name, page in pages.items()}
    assert {name: phrases for name, phrases in found.items() if phrases} == {}
    assert "1 dead-lettered job requeued." in pages["after requeue"].text


def test_a_cancellation_is_not_attributed_to_the_consumer(mailer):
    (job_id,) = mailer.enqueue("send_survey")
    browser = dashboard(mailer)
    browser.post("/jobs/mail/cancel", data=form(browser.get("/jobs/mail/cancel")))
    trace = words(browser.get(f"/event?id={job_id}"))
    assert "cancelled by mailer" not in trace
    assert re.search(r"queue\s+cancelled by an operator or the application", trace)
