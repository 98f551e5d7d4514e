"""A page continues from the last item shown, whatever has become of that item and of the earlier ones."""

from __future__ import annotations

import html
import re
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import flask
import pytest

from consumer.dashboard import jobs as job_pages
from consumer.dashboard.paging import list_page
from consumer.ledger.operator.selection import ErrorGroup
from outbox import Job
from outbox.doctor import warning
from outbox.transport import ListTransport
from outbox.transport.workers import HandlerTotals
from tests.consumer.dashboard.test_job_lists import form, link, listed
from tests.consumer.dashboard.test_job_lists import mailer as mailer
from tests.consumer.dashboard.test_workers import IDLE


@pytest.fixture
def lists(mailer):
    with closing(ListTransport.from_url(mailer.servers[1], prefix=mailer.prefix)) as transport:
        yield transport


#: Each builds an item from its name. The items of one list tie on every other value.
ITEMS = {
    "errors": lambda name: ErrorGroup(name, "-", 3, None, datetime.now(UTC), 1),
    "handlers": lambda name: HandlerTotals(name, 1, 0, 0.1, 0.1),
    "problems": lambda name: warning("consumer-retrying", "has retries", "wait").about(name),
    "workers": lambda name: replace(IDLE, name=name),
}


@pytest.mark.parametrize("name", ITEMS)
def test_a_list_in_memory_continues_after_items_have_gone(name):
    items = [ITEMS[name](f'{letter}", é&#') for letter in "abcde"]
    app = flask.Flask(__name__)
    app.add_url_rule("/", "list")

    def read(url, present):
        with app.test_request_context(url):
            return list_page(reversed(present), name, 2)

    first = read("/?search=x", items)
    assert (first.rows, first.first) == (items[:2], None)
    for present in (items, items[1:], items[:1] + items[2:], items[2:]):
        second = read(first.next, present)
        assert (second.rows, second.first) == (items[2:4], "/?search=x")
    last = read(second.next, items)
    assert (last.rows, last.next, last.preceding, last.total) == (items[4:], None, 4, 5)


@pytest.mark.long
@pytest.mark.parametrize("status", ["running", "completed", "cancelled"])
def test_started_and_finished_jobs_continue_after_the_list_has_changed(mailer, lists, monkeypatch, status):
    monkeypatch.setattr(job_pages, "_PAGE_SIZE", 2)

    def add(count):
        added = [Job(queue="mail", type="a", payload={}) for _ in range(count)]
        lists.enqueue(added)
        if status == "cancelled":
            return lists.bulk.cancel("mail", [job.id for job in added])
        claimed = lists.read("mailer", "one", ["queue/mail"], count, 0)
        if status == "completed":
            lists.ack("mailer", claimed)
        return claimed

    started = add(6)
    browser = mailer.client()
    first = browser.get(f"/jobs/mail/?status={status}")
    expected = listed(browser.get(link(first, "Next page")))
    if status == "running":
        lists.ack("mailer", started[:2])
    else:
        add(1)
    assert listed(browser.get(f"/jobs/mail/?status={status}")) != listed(first)
    assert listed(browser.get(link(first, "Next page"))) == expected
    assert len({*listed(first), *expected}) == 4


@pytest.mark.long
def test_queue_of_more_than_25_000_jobs(mailer, lists):
    backlog = [Job(queue="mail", type="common" if n % 400 else "rare", payload=None) for n in range(25_200)]
    for first in range(0, len(backlog), 1000):
        lists.enqueue(backlog[first : first + 1000])
    ids = [str(job.id) for job in backlog]
    rare = ids[::400]
    mailer.enqueue("rare", run_at=timedelta(days=1))
    browser = mailer.client()

    page = browser.get("/jobs/mail/")
    assert ("too large to refresh" in page.text, "data-live" in page.text) == (True, False)
    counts = re.findall(r'aria-label="(\w+: [\d,]+ \w+)"', html.unescape(page.text))
    assert counts == ["common: 25,137 ready", "rare: 63 ready", "rare: 1 delayed"]
    assert listed(page) == ids[:50]
    lists.read("mailer", "one", ["queue/mail"], 10, 0)
    assert listed(browser.get(link(page, "Next page"))) == ids[50:100]

    page = browser.get("/jobs/mail/?status=ready&type=rare")
    assert listed(page) == rare[1:51]
    selected = browser.get("/jobs/mail/cancel", query_string={"id": [rare[1], rare[50]]})
    assert browser.post("/jobs/mail/cancel", data=form(selected)).status_code == 303
    page = browser.get(link(page, "Next page"))
    assert (listed(page), link(page, "Next page")) == (rare[51:], None)

    confirmation = browser.get(link(page, "Cancel all 60 ready"))
    page = browser.post("/jobs/mail/cancel", data=form(confirmation), follow_redirects=True)
    assert ("60 jobs cancelled." in page.text, "No ready jobs." in page.text) == (True, True)
    assert {job.status for job in lists.bulk.states("mail", rare[1:])} == {"cancelled"}
    (queue,) = lists.queues(ended=False)
    assert (queue.counts["ready"], queue.counts["delayed"]) == (25_128, 1)
