"""The list of consumers and the page of each."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any
from unittest import mock

import psycopg
import pytest

from consumer import Consumer, Order, Retry
from consumer.dashboard import consumers
from consumer.dashboard.charts import bar_chart
from consumer.ledger.pauses import list_pauses
from outbox import Event, record
from tests.consumer.dashboard import example
from tests.support import loop_clock
from tests.support.dashboard import UNSAFE_TEXT, client, csrf_field, log_in
from tests.support.forms import confirm, form, link, messages


@pytest.mark.long
def test_pause_and_resume(database_url: str, dead_letters: psycopg.Connection[Any]) -> None:
    browser = log_in(client(database_url))
    page = form(browser.get("/consumers/"), "Pause").send(browser)
    assert messages(page) == ["Paused consumer wallet."]
    assert list(list_pauses(dead_letters, "public")) == ["wallet"]
    assert messages(form(page, "Resume").send(browser))[0] == "Resumed consumer wallet."
    assert not list_pauses(dead_letters, "public")


@pytest.mark.long
def test_refused_requests_change_nothing(database_url: str, dead_letters: psycopg.Connection[Any]) -> None:
    browser, read_only = log_in(client(database_url)), log_in(client(database_url, dashboard_read_only=True))
    token, page = csrf_field(browser.get("/consumers/")), read_only.get("/consumers/")
    name = {"name": "wallet", "shown": 1}
    assert "/consumers/pause" not in page.text
    responses = [
        client(database_url).post("/consumers/pause", data=token | name),
        read_only.post("/consumers/pause", data=csrf_field(page) | name),
        browser.post("/consumers/pause", data=name),
        browser.post("/consumers/pause", data=token | name | {"name": "walet"}),
        browser.get("/consumers/pause", query_string=name, follow_redirects=True),
    ]
    assert [response.status_code for response in responses] == [401, 403, 400, 404, 404]
    assert not list_pauses(dead_letters, "public")


@pytest.fixture
def blocked_keys(database_url, outbox_run, monkeypatch):
    """Consumer `wallet` has applied one event. One key waits behind a retry, and one for a missing version."""
    monkeypatch.setattr(consumers, "_CHART_WAIT_SECONDS", 60)
    wallet = Consumer("wallet", topics=["payments", "limits"], retry=Retry(first_seconds=600))

    @wallet.on("paid", order=Order.KEY)
    def pay(event, session):
        if event.key == "<i>":
            raise ConnectionError(UNSAFE_TEXT)

    wallet.on("raised", order=Order.NEXT)(pay)
    with psycopg.connect(database_url) as connection:
        record(connection, *(Event(topic="payments", type="paid", key=key, payload={}) for key in ("<i>", "<i>", "b")))
        record(connection, Event(topic="limits", type="raised", key="c", version=2, payload={}))
    outbox_run(wallet)


@pytest.mark.long
@pytest.mark.usefixtures("blocked_keys")
@pytest.mark.parametrize("read_only", [False, True])
def test_page_shows_what_blocks_each_key_as_text(database_url, read_only):
    page = log_in(client(database_url, dashboard_read_only=read_only)).get("/consumers/wallet/").text
    assert ("&lt;i&gt;" in page, "&lt;script&gt;" in page) == (True, True)
    assert not re.search("<i>|<script>|\u202e|\x1b", page)
    assert "version 1, which has not arrived or was discarded" in page
    assert re.findall(r'aria-label="(\w+: \d+) in the last', page) == ["Applied: 1", "Failures: 1"]
    assert ("/dead/wallet/retry" in page, "/consumers/pause" in page) == (not read_only, not read_only)


@pytest.mark.long
def test_page_shows_the_state_without_the_consumers_database(database_url):
    elsewhere, unavailable = (log_in(client(url, sources=example.SOURCES)) for url in (database_url, None))
    for browser, cause in ((elsewhere, "OUTBOX_DASHBOARD_CONSUMER_DATABASES"), (unavailable, "Cannot read")):
        page = browser.get("/consumers/reports/")
        assert (page.status_code, "12,480" in page.text, "190/s" in page.text) == (200, True, True)
        assert cause in page.text
    assert elsewhere.get("/consumers/nobody/").status_code == 404


@pytest.mark.parametrize(("peak", "top"), [(0, 2), (1, 2), (9, 10), (10, 20), (4_001, 6_000), (999_999, 1_000_000)])
def test_chart_has_a_round_axis_and_shows_a_single_event(peak, top):
    chart = bar_chart(example.NOON, [0, min(1, peak), peak])
    assert (chart.top, chart.bars[0].height) == (top, 0)
    assert chart.bars[2].height == 100 * peak / top
    assert (chart.bars[1].height >= 1) == (peak > 0)


@pytest.mark.long
def test_skipping_a_missing_version_applies_the_later_ones_in_order(database_url, outbox_run):
    wallet, applied = Consumer("wallet", topics=["limits"]), []
    wallet.on("raised", order=Order.NEXT)(lambda event, session: applied.append((event.key, event.version)))

    def publish(*versions):
        with psycopg.connect(database_url) as connection:
            record(
                connection, *(Event(topic="limits", type="raised", key=k, version=v, payload={}) for k, v in versions)
            )
        outbox_run(wallet)

    publish(("a", 1), ("a", 4), ("a", 3), ("b", 2))
    browser = log_in(client(database_url))
    assert "cannot be released yet" in browser.get("/dead/wallet/skip-gap?id=1").text  # version 4
    skip = link(browser.get("/consumers/wallet/"), "Skip: key a")
    assert "1 waiting event released." in messages(confirm(browser, skip))
    outbox_run(wallet)
    publish(("a", 2))
    assert applied == [("a", 1), ("a", 3), ("a", 4)]
    assert "an operator had skipped version 2" in log_in(client(database_url, sources=None)).get("/event?key=a").text


@pytest.mark.long
def test_pause_refreshes_the_cached_status(database_url, dead_letters):
    loop_clock.stop("outbox.diagnostics.cache")  # nothing expires
    snapshots = mock.Mock(side_effect=example.snapshot)
    browser = log_in(client(database_url, sources=replace(example.SOURCES, snapshot=snapshots)))
    pause = form(browser.get("/consumers/"), "Pause wallet")
    assert snapshots.call_count == 1
    pause.send(browser)
    assert snapshots.call_count == 2


@pytest.mark.long
def test_page_names_the_keys_with_reused_versions(database_url, outbox_run):
    catalog = Consumer("catalog", topics=["products"])
    catalog.on("saved", order=Order.LATEST)(lambda event: None)
    with psycopg.connect(database_url) as connection:
        for version in (1_798_736_400_000_000, 1):  # a recorded table's, and then the application's own
            record(connection, Event(topic="products", type="saved", key="<b>lamp", version=version, payload=version))
    outbox_run(catalog)
    assert "&lt;b&gt;lamp</a>" in log_in(client(database_url, sources=None)).get("/consumers/catalog/").text
