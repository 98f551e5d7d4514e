"""The handler statistics on a consumer's page."""

import re
from contextlib import closing
from dataclasses import replace
from urllib.request import ProxyHandler, build_opener

import pytest

from outbox import Job, jobs
from outbox.embedded.system import random_free_port
from outbox.errors import OutboxError
from outbox.transport import Router
from outbox.transport.workers import HandlerTotals, WorkerReport
from tests.consumer.dashboard.example import SOURCES
from tests.support.browser import PHONE, open_page, serve
from tests.support.consumer_harness import site as site
from tests.support.dashboard import UNSAFE_TEXT, client, log_in
from tests.support.waiting import eventually

TASKS = """
import glob, os, time
from consumer import Consumer, Reject
from consumer.worker.running import listing

listing.IDLE_REPORT_SECONDS = 0
wallet = Consumer("ledger", queues=["mail"])

@wallet.job("shop.billing.tasks.render_monthly_invoice")
def render(job):
    open(f"{os.getpid()}.pid", "w").close()
    while len(glob.glob("*.pid")) < 2:  # so that both processes have calls
        time.sleep(0.02)
    time.sleep(0.3)

@wallet.job("send_mail")
def send(job, session):
    if job.payload == "bad":
        raise Reject("unknown recipient")

for number in range(60):
    wallet.job(f"type{number}")(send)
"""
SLOW = "shop.billing.tasks.render_monthly_invoice"


def _enqueue(site, *types, payload=None):
    jobs.enqueue(site.redis_url, *[Job(queue="mail", type=type, payload=payload) for type in types])


def _report(*handlers):
    return WorkerReport("wallet", "one", "host-1", ["payments"], 1, 5.0, 0, [], handlers=list(handlers))


def _page(workers, query=""):
    return log_in(client(sources=replace(SOURCES, workers=workers))).get(f"/consumers/wallet/{query}").text


@pytest.mark.long
@pytest.mark.xdist_group("browser")
def test_page_and_metrics_add_up_the_processes_of_a_consumer_with_its_own_database(browser, site, new_database_url):
    port = random_free_port()
    site.tracebacks = 1
    site.hand_out(TASKS)
    site.consumer(CONSUMER_PROCESSES="2", CONSUMER_HTTP_PORT=str(port), CONSUMER_CLAIM_SECONDS="60")
    with serve(new_database_url(), site.redis_url) as base_url, open_page(browser, base_url) as page:
        eventually(lambda: page.request.get(f"{base_url}/consumers/ledger/").ok, poll_seconds=0.5)
        page.goto(f"{base_url}/consumers/ledger/")
        page.get_by_text("No running worker has reported").wait_for()
        _enqueue(site, SLOW, SLOW, *["send_mail"] * 5)
        _enqueue(site, "send_mail", payload="bad")
        rows = page.get_by_role("table", name="Handlers").locator("tbody tr")
        expected = [["send_mail", "6", "1"], [SLOW, "2", "0"]]
        eventually(lambda: sorted(row.split()[:3] for row in rows.all_inner_texts()) == expected, poll_seconds=0.3)
        page.set_viewport_size(PHONE)
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]

    def scrape():
        with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}/metrics", timeout=60) as response:
            return response.read().decode()

    eventually(lambda: f'outbox_consumer_handler_seconds_count{{consumer="ledger",handler="{SLOW}"}} 2.0' in scrape())


@pytest.mark.long
def test_report_combines_the_types_that_do_not_fit(site):
    site.hand_out(TASKS)
    site.consumer()
    _enqueue(site, *[f"type{number}" for number in range(60)])
    with closing(Router.from_url(site.redis_url)) as router:
        eventually(lambda: sum(each.calls for worker in router.workers.read() for each in worker.handlers) == 60)
        (worker,) = router.workers.read()
    assert [(each.type, each.calls) for each in worker.handlers[50:]] == [("", 10)]


@pytest.mark.long
def test_workers_are_summed_and_the_most_time_is_first():
    reports = [
        _report(HandlerTotals("fast", 1000, 0, 2.5, 0.04), HandlerTotals("slow", 1, 1, 2.0, 2.0)),
        _report(HandlerTotals("slow", 3, 1, 1.0, 0.5)),
        replace(_report(HandlerTotals("slow", 9, 9, 9.0, 9.0)), consumer="mailer"),
    ]
    page = _page(lambda: reports)
    cells = re.findall(r'<td class="numeric" data-label=".*?">(.*?)<', page)
    assert cells == ["4", "2", "750 ms", "2.0 s", "3.0 s", "1,000", "0", "2.5 ms", "40 ms", "2.5 s"]


@pytest.mark.long
def test_types_are_paged_and_stay_text():
    report = _report(*[HandlerTotals(f"{UNSAFE_TEXT}{number}", 1, 0, 1.0, 1.0) for number in range(22)])
    page = _page(lambda: [report], re.search(r"(\?handlers_after=[^#]+)", _page(lambda: [report]))[1])
    assert page.count("&lt;script&gt;alert") == 2
    assert not re.search("<script>|\u202e|\x1b", page)


@pytest.mark.long
def test_unavailable_redis_is_not_an_idle_consumer():
    def fail():
        raise OutboxError("refused")

    page = _page(fail)
    assert "statistics are not up to date: refused" in page
    assert "No running worker has reported" not in page
