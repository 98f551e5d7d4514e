"""Every page reports an outage of a server that it needs, and has a way to recover by itself."""

import html
import re
from contextlib import closing

import pytest

from consumer.dashboard.sources import Sources
from outbox.doctor import Finding
from outbox.errors import DatabaseUnavailable
from outbox.postgres import schema
from tests.consumer.dashboard.test_job_lists import Mailer
from tests.support.dashboard import client, csrf_field, empty_trace, events_by_key, log_in, snapshot
from tests.support.waiting import eventually

#: The words with which a page reports each server's outage.
REPORTS = {
    "postgres": re.compile("Cannot read[a-z ]* PostgreSQL|PostgreSQL request failed"),
    "redis": re.compile("Redis is unavailable|Cannot read[a-z ]* Redis|Redis request failed"),
}


def shown(browser, path):
    """Return the text of an open page, with the outages that it would add from ``/outages``."""
    page = browser.get(path).text
    if "data-live" in page or "refresh.js" not in page:
        return page
    url = html.unescape(re.search(r'id="outage"[^>]* data-url="([^"]*)"', page)[1])
    return " ".join([page, *browser.get(url).json])


@pytest.mark.long
@pytest.mark.parametrize("stopped", REPORTS)
def test_pages_that_are_opened_during_an_outage_report_it_and_recover(own_postgres, own_valkey, stopped):
    servers = {"postgres": own_postgres(), "redis": own_valkey()}
    for branch in ("outbox", "consumer"):
        schema.upgrade(servers["postgres"].url, branch)
    mailer = Mailer(servers["postgres"].url, servers["redis"].url, "")
    with closing(mailer.worker):
        [job] = mailer.enqueue("send_receipt")
    paths = ["/doctor", "/", "/topics", "/consumers/", "/consumers/mailer/", "/workers", "/jobs/", "/jobs/mail/"]
    paths += [f"/jobs/mail/{job}", f"/event?id={job}", "/event?key=order-9", "/event?id=send_receipt"]
    if stopped == "postgres":
        paths += ["/dead/", "/dead/mailer/"]
    browser = mailer.client(sources=None)

    def reporting():
        return [path for path in paths if REPORTS[stopped].search(shown(browser, path))]

    assert reporting() == []
    servers[stopped].stop()
    assert "passed" not in browser.get("/doctor").text
    eventually(lambda: reporting() == paths)
    assert [path for path in paths if not re.search(r"data-live|retry\.js", browser.get(path).text)] == []

    servers[stopped].start()
    eventually(lambda: reporting() == [])
    assert [path for path in paths if "retry.js" in browser.get(path).text] == []


def test_doctor_repeats_only_the_checks_whose_outage_has_ended():
    runs = []
    is_down = True

    def status(previous):
        if is_down:
            raise DatabaseUnavailable("connection refused")
        return snapshot(previous)

    def findings():
        runs.append(is_down)
        return [Finding("database-unavailable", "error", "refused") if is_down else Finding("x", "ok", "fine")]

    browser = log_in(client(sources=Sources(status, list, findings, empty_trace, events_by_key)))
    assert ["refused" in browser.get("/doctor").text for _ in range(2)] == [True, True]
    is_down = False
    assert ["all passed" in browser.get("/doctor").text for _ in range(2)] == [True, True]
    assert runs == [True, False]


def test_error_page_of_an_action_never_sends_it_again():
    browser = log_in(client())
    fields = csrf_field(browser.get("/topics")) | {"name": "wallet", "shown": 1}
    page = browser.post("/consumers/pause", data=fields)
    assert page.status_code == 503
    assert not re.search(r"retry\.js|refresh\.js|http-equiv", page.text)
