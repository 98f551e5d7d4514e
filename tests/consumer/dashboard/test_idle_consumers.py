"""Pages and actions say why a consumer runs nothing."""

import re
from contextlib import closing
from datetime import timedelta

import pytest

from consumer import Consumer
from consumer.worker import Worker
from tests.consumer.dashboard.test_job_lists import mailer as mailer
from tests.consumer.dashboard.test_tasks import live_client
from tests.support.forms import confirm, form, messages
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


def text_of(page):
    return " ".join(re.sub("<.*?>", "", page.text.split("<main")[1]).split())


@pytest.fixture
def failed(mailer):
    """The ID of dead letter 1, a job of a consumer whose worker is listed."""
    _, job_id = mailer.enqueue("send_receipt", "charge")
    mailer.run_until(lambda: mailer.status(job_id) == "failed")
    return job_id


def test_every_page_of_a_paused_consumer_says_so(mailer, failed):
    paths = ["/workers", "/jobs/mail/", f"/jobs/mail/{failed}", "/dead/mailer/", "/dead/mailer/1"]
    paths += ["/dead/mailer/requeue", "/consumers/", "/consumers/mailer/", "/"]
    browser = live_client(mailer)
    assert [path for path in paths if re.search("aused by|no worker", text_of(browser.get(path)))] == []
    form(browser.get("/consumers/mailer/"), "Pause").send(browser, reason="<b>stocktaking")
    for path in paths:
        text = text_of(browser.get(path))
        assert re.search(r"aused by dashboard since \d{4}-\d\d-\d\d [\d:]{8} UTC: &lt;b&gt;stocktaking", text), path
        assert "immediately" not in text
    done, warning = messages(confirm(browser, "/dead/mailer/requeue"))
    assert (done, "is paused" in warning) == ("1 dead-lettered job requeued.", True)


def test_requeue_says_whether_a_worker_runs(mailer, failed):
    assert messages(confirm(live_client(mailer), "/dead/mailer/requeue")) == ["1 dead-lettered job requeued."]
    browser = live_client(mailer)
    mailer.run_until(lambda: "Requeue all" in browser.get("/dead/mailer/").text)
    mailer.worker.close()
    browser = live_client(mailer)
    assert "has no worker" in text_of(browser.get("/dead/mailer/requeue"))
    assert "has no worker" in messages(confirm(browser, "/dead/mailer/requeue"))[1]


def test_schedules_say_why_they_cannot_run(mailer):
    app = Consumer("reports", queues=["reports"])
    app.periodic(every=timedelta(days=1), type="nightly")(lambda: None)
    browser = live_client(mailer)
    with closing(Worker(app, mailer.settings)) as worker:
        eventually(lambda: worker.run_once() is not None and "Run now" in browser.get("/consumers/reports/").text)
        page = form(browser.get("/consumers/reports/"), "Pause").send(browser)
        assert "No schedule can run. reports is paused" in text_of(page)
        assert "No schedule can run" not in text_of(form(page, "Resume").send(browser))
    assert "No schedule can run. reports has no worker" in text_of(live_client(mailer).get("/consumers/reports/"))
