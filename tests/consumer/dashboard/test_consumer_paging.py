"""The pages of a consumer's waiting events and blocked keys."""

from __future__ import annotations

import psycopg
import pytest

from consumer import Consumer, Order, Retry
from consumer.dashboard import consumers
from outbox import Event, record
from tests.support.browser import PHONE, open_page, serve
from tests.support.dashboard import client, log_in

pytestmark = pytest.mark.usefixtures("four_blocked_keys", "lasting_caches")


@pytest.fixture
def four_blocked_keys(database_url, outbox_run, monkeypatch):
    """Each key has a retrying event, and another behind it. A page has two rows."""
    monkeypatch.setattr(consumers, "_ROWS", 2)
    wallet = Consumer("wallet", topics=["payments"], retry=Retry(first_seconds=600))

    @wallet.on("paid", order=Order.KEY)
    def pay(event, session):
        raise ValueError

    with psycopg.connect(database_url) as connection:
        record(connection, *(Event(topic="payments", type="paid", key=key, payload={}) for key in "abcdabcd"))
    outbox_run(wallet)


@pytest.mark.long
@pytest.mark.xdist_group("browser")
@pytest.mark.parametrize(("title", "cells"), [("blocked keys", "th a"), ("waiting events", "[data-label=Key]")])
def test_links_reach_every_row_on_a_phone(browser, database_url, title, cells):
    with serve(database_url) as url, open_page(browser, url, "/consumers/wallet/", viewport=PHONE) as page:
        page.get_by_text("Each event").click()
        keys = page.locator(f"#blocked + table {cells}" if title == "blocked keys" else f"#events {cells}")
        first = keys.all_inner_texts()
        page.get_by_role("link", name=f"Next page of {title}").click()
        back = page.get_by_role("link", name=f"First page of {title}")
        back.wait_for()
        page.evaluate("document.querySelector('h1').firstChild.data = 'outdated'")
        page.get_by_role("heading", name="wallet").wait_for()  # a refresh has run
        assert sorted(first + keys.all_inner_texts()) == list("abcd")
        assert not page.get_by_role("link", name=f"Next page of {title}").count()
        back.click()
        page.get_by_role("link", name=f"Next page of {title}").wait_for()


@pytest.mark.long
def test_position_past_the_end_or_invalid(database_url):
    browser = log_in(client(database_url))
    assert browser.get('/consumers/wallet/?after=999&blocked_after=1,"payments","z"').text.count(">First page<") == 2
    for value in ("x", "-1", 1 << 63, "{}", "[" * 5000, f'{1 << 63},"",""', r'1,"\u0000",""', r'1,"\ud800",""'):
        page = browser.get("/consumers/wallet/", query_string={"after": value, "blocked_after": value})
        assert page.text.count(">Next page<") == 2, value
