"""An open page says when its data can no longer be trusted, and recovers by itself."""

import re
from contextlib import closing
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from outbox import Job, jobs
from outbox.postgres import schema
from tests.consumer.dashboard.test_job_lists import Mailer
from tests.support.browser import open_page, serve
from tests.support.dead_letter_commands import DeadLetterCommands
from tests.support.proxy import Proxy

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("browser")]

PATIENT = {"timeout": 120_000}  # milliseconds
UNAVAILABLE = "Status unavailable · outbox"
AGE = re.compile(r"\d+ (s|min) (old|ago)")


def tab(page, url):
    opened = page.context.new_page()
    opened.goto(url)
    return opened


def test_open_pages_report_that_postgresql_has_stopped(browser, own_postgres, redis_url, prefix):
    server = own_postgres()
    for branch in ("outbox", "consumer"):
        schema.upgrade(server.url, branch)
    rows = DeadLetterCommands(server.url)
    with rows.db:
        rows.add_dead_letter()
    with serve(server.url, redis_url, prefix) as url, open_page(browser, url, stop_clock=True) as overview:
        paths = ["/topics", "/consumers/", "/consumers/wallet/", "/workers", "/dead/wallet/", "/jobs/", "/doctor"]
        pages = [overview, *(tab(overview, url + path) for path in paths)]
        assert UNAVAILABLE not in [page.title() for page in pages]
        server.stop()
        overview.clock.resume()
        for page in pages:
            expect(page).to_have_title(UNAVAILABLE, **PATIENT)
            expect(page.locator("body")).to_contain_text("PostgreSQL", use_inner_text=True)
            expect(page.locator("body")).to_contain_text(AGE, use_inner_text=True)
        expect(overview.get_by_role("heading", level=1)).to_have_text("Status unavailable")
        server.start()
        for page in pages:
            expect(page).not_to_have_title(UNAVAILABLE, **PATIENT)
            expect(page.locator("#outage")).to_be_hidden()


def test_pages_that_are_opened_during_an_outage_recover_but_an_action_is_not_repeated(
    browser, own_postgres, own_valkey
):
    postgres, redis = own_postgres(), own_valkey()
    for branch in ("outbox", "consumer"):
        schema.upgrade(postgres.url, branch)
    mailer = Mailer(postgres.url, redis.url, "")
    with closing(mailer.worker), serve(postgres.url, redis.url) as url, open_page(browser, url, "/topics") as first:
        action = tab(first, f"{url}/consumers/")
        first.goto("about:blank")  # it would log each failed request, which only the other tabs may do
        postgres.stop()
        with action.expect_navigation():
            action.get_by_role("button", name="Pause mailer").click()
        doctor, consumers, queue = (tab(first, url + path) for path in ("/doctor", "/consumers/", "/jobs/mail/"))
        for page in (action, doctor, consumers, queue):
            expect(page.locator("main")).to_contain_text("PostgreSQL")
        postgres.start()
        expect(doctor.locator("main")).not_to_contain_text("unavailable", **PATIENT)
        expect(queue.get_by_role("heading", level=1)).to_have_text("mail", **PATIENT)
        expect(consumers.get_by_role("button", name="Pause mailer")).to_be_visible(**PATIENT)
        expect(action.locator("main")).to_contain_text("The action may have been done")

        redis.stop()
        expect(doctor.locator("main")).to_contain_text("Redis is unavailable", **PATIENT)
        search = tab(first, f"{url}/event?id=send_receipt")
        expect(search.locator("#outage")).to_contain_text("Redis is unavailable", **PATIENT)
        with search.expect_navigation():
            redis.start()
        expect(doctor.locator("main")).not_to_contain_text("unavailable", **PATIENT)


def test_open_pages_report_that_the_dashboard_hangs(browser, database_url, redis_url, prefix):
    with serve(database_url, redis_url, prefix) as direct, Proxy(urlsplit(direct).port) as proxy:
        url = f"http://127.0.0.1:{proxy.port}"
        with open_page(browser, url) as overview:
            pages = [overview, tab(overview, f"{url}/dead/")]
            proxy.deaf = True
            for page in pages:
                expect(page.locator("#outage")).to_contain_text("The dashboard is not responding.", **PATIENT)
                expect(page.locator("#outage")).to_contain_text(AGE)
                assert page.title() == UNAVAILABLE
            expect(overview.get_by_role("heading", level=1)).to_have_text("Status unavailable")
            proxy.deaf = False
            for page in pages:
                expect(page.locator("#outage")).to_be_hidden(**PATIENT)
            expect(overview.get_by_role("heading", level=1)).not_to_have_text("Status unavailable")


def test_pages_of_jobs_report_that_redis_has_stopped(browser, database_url, own_valkey):
    server = own_valkey()
    jobs.enqueue(server.url, job := Job(queue="mail", type="send", payload={}))
    with serve(database_url, server.url) as url, open_page(browser, url, f"/jobs/mail/{job.id}") as page:
        selecting = tab(page, f"{url}/jobs/mail/")
        selecting.get_by_role("checkbox").check()
        expect(selecting.get_by_text("does not refresh")).to_be_visible()
        server.stop()
        for each in (page, selecting):
            expect(each.locator("#outage")).to_contain_text("Redis", **PATIENT)
