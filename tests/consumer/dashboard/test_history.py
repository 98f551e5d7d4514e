"""The history of a key: its pages, its versions and the links to it."""

import html
import re
import uuid

import psycopg
import pytest

from consumer import Order, Reject
from consumer.dashboard import events
from consumer.ledger.operator.event_records import event_records
from outbox.diagnostics import trace
from outbox.store.events import EventQueries
from tests.consumer.dashboard.searching import consume, dashboard, outcomes
from tests.consumer.dashboard.searching import harness as harness
from tests.support.browser import PHONE, open_page, serve

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("lasting_caches")]

END = "This outbox has no"


def follow(client, address):
    """Return the event IDs on each page of a history. Only its last page may claim to be the end."""
    pages = []
    for _ in range(20):
        page = client.get(address).text
        pages.append(list(outcomes(page)))
        link = re.search(r'href="([^"]+)" rel="next"', page)
        assert (END in page) == (link is None)
        if link is None:
            return pages
        address = html.unescape(link[1])
    raise AssertionError("the history does not end")


def test_pages_list_each_event_once(harness):
    written = harness.write(40, key="123")[::-1]
    client = dashboard(harness)
    assert follow(client, "/event?id=123") == [written[:20], written[20:]]
    assert follow(client, "/event?key=other") == follow(client, "/event?key=123&before=-5") == [[]]


def test_search_continues_where_it_timed_out(harness, monkeypatch):
    monkeypatch.setattr("outbox.diagnostics.read.search._PAGE", 2)
    monkeypatch.setattr(events, "_LONG_SECONDS", -1)
    monkeypatch.setattr(events, "_QUICK_SECONDS", -1)
    oldest = harness.write(1, key="123", id=uuid.uuid4())
    later = harness.write(2, key="123")
    harness.write(2, key="other")
    client = dashboard(harness)
    assert follow(client, "/event?id=123") == [[], [], later[::-1], oldest]
    link = re.search(r'<h2><a href="([^"]+)"', client.get("/event?key=123&before=2").text)[1]
    assert "recorded at position 1" in client.get(html.unescape(link)).text


def test_cancelled_scan_is_not_the_end_of_the_history(harness, monkeypatch):
    def cancel(*arguments):
        raise psycopg.errors.QueryCanceled

    harness.write(3, key="123")
    monkeypatch.setattr(EventQueries, "newest", cancel)
    page = dashboard(harness).get("/event?key=123&older=1").text
    assert (END in page, "before=4" in page) == (False, True)


def test_limit_on_expired_failures_is_stated(harness, monkeypatch):
    harness.write(3, key="123")
    consume(harness, "wallet", Reject("no such order"))
    harness.db.execute("DELETE FROM outbox")
    client = dashboard(harness)
    assert "There may be more" not in client.get("/event?key=123").text
    monkeypatch.setattr(trace, "MAX_LISTED", 2)
    monkeypatch.setattr("outbox.diagnostics.read.search.MAX_LISTED", 2)
    assert "There may be more" in client.get("/event?key=123").text


def test_late_event_is_told_from_a_reused_version(harness):
    def last_step(event_id):
        return trace.trace(harness.settings(), uuid.UUID(event_id)).steps[-1]

    late = harness.event().id
    recorded = 1_798_736_400_000_000  # after a recorded table's version, a reuse leaves no dead letter
    (current,) = harness.write(1, key="123", version=recorded)
    harness.write(1, key="123", version=2, id=late)
    (restarted,) = harness.write(1, key="123", version=1, payload={"n": 2})
    consume(harness, "wallet", order=Order.LATEST)
    for event_id, is_reuse in ((str(late), False), (restarted, True)):
        step = last_step(event_id)
        assert ("was reused" in step.text, step.state == "wrong") == (is_reuse, is_reuse)
        assert step.text.endswith(f"version {recorded}, from event {current}")

    harness.write(1, key="123", version=recorded + 1)
    consume(harness, "wallet", order=Order.LATEST)
    assert last_step(restarted).state == "done"
    harness.db.execute("UPDATE entity_versions SET version = version + 1")  # as a worker of 0.4.0 does
    assert last_step(restarted).text.endswith(f"now at version {recorded + 2}")
    harness.db.execute("ALTER TABLE entity_versions DROP COLUMN reused_at")  # as before `consumer migrate`
    assert last_step(restarted).text.endswith("this version or a later one")


def test_versions_come_from_the_database_that_the_consumer_uses(harness, consumer_database_url):
    (event_id,) = harness.write(1, key="123", version=7)
    consume(harness, "wallet", order=Order.LATEST, url=consumer_database_url)
    harness.db.execute("""
        INSERT INTO entity_versions (consumer, topic, type, key, version)
        SELECT 'wallet', topic, type, key, 2 FROM outbox;
        INSERT INTO processed_messages (consumer, event_id, outcome) SELECT 'wallet', event_id, 'stale' FROM outbox
    """)
    page = dashboard(harness).get("/event?key=123").text
    assert ([state for state, _ in outcomes(page)[event_id]], "Current version" in page) == (["unknown"], False)
    page = dashboard(harness, dashboard_consumer_databases=consumer_database_url).get("/event?key=123").text
    assert outcomes(page)[event_id] == [("done", "applied by wallet")]
    assert re.findall(r'"Version"><span>(\d+)', page) == ["7"]


def test_versions_of_other_keys_are_not_read(harness):
    harness.db.execute("""
        INSERT INTO entity_versions (consumer, topic, type, key, version)
        SELECT 'wallet', 'orders', type, n, n FROM generate_series(1, 3000) AS n, unnest(ARRAY['', 'paid']) AS type;
        ANALYZE entity_versions
    """)
    with harness.connect() as connection:
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        versions = event_records(connection, "public", [], [], "123").versions
        [(rows_read,)] = connection.execute(
            "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'entity_versions'"
        )
    assert [(each.type, each.version) for each in versions] == [(None, 123), ("paid", 123)]
    assert rows_read < 100


@pytest.mark.xdist_group("browser")
def test_history_and_last_hour_are_reached_by_clicking(browser, harness):
    key = ' ../a&before=1#?%2F+<b>"é"  ' + "x" * 60
    harness.write(1, key=key, version=1)
    consume(harness, "mailer", Reject("unknown recipient"))
    recorded = 1_798_736_400_000_000  # after a recorded table's version, a reuse leaves no dead letter
    for version in (*range(2, 21), recorded, 1):
        harness.write(1, key=key, version=version, payload={"version": version})
    consume(harness, "wallet", order=Order.LATEST)
    with (
        serve(harness.database_url, harness.redis_url, harness.prefix) as base_url,
        open_page(browser, base_url, "/dead/", viewport=PHONE) as page,
    ):
        for path in ("/dead/mailer/", "/dead/mailer/1", "/consumers/wallet/"):
            page.goto(base_url + path)
            page.locator("a.key").click()
            assert page.locator("h1 .key").text_content() == key
        page.get_by_text("version 1 was reused").wait_for()
        page.wait_for_load_state()
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
        page.get_by_role("link", name="Next page").click()
        page.get_by_text(END).wait_for()
        assert page.locator(".key-event .tag").all_text_contents() == ["version 2", "version 1"]

        page.get_by_role("link", name="wallet", exact=True).click()
        page.get_by_role("link", name="1 hour").click()
        chart = page.get_by_role("img", name="Applied: 21 in the last hour")
        chart.locator("rect").nth(59).wait_for(state="attached")
