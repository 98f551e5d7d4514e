"""Three teams without shared passwords explain an incident in a browser, each from its own dashboard."""

import html
import re
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import permutations

import psycopg
import pytest
import redis
from playwright.sync_api import Page
from sqlalchemy import make_url

from outbox.transport.reports import REPORTS_KEY
from tests.consumer.dashboard import services
from tests.consumer.dashboard.services import (
    BILLING_ERROR,
    INVOICE_PAYLOAD,
    ORDER_PAYLOAD,
    PRODUCT_PAYLOAD,
    STORE_ERROR,
    Service,
)
from tests.support.browser import open_page
from tests.support.dashboard import stop_cache_clock
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("browser")]

PRIVATE_TEXTS = (ORDER_PAYLOAD, PRODUCT_PAYLOAD, INVOICE_PAYLOAD, STORE_ERROR, BILLING_ERROR)


@dataclass
class Dashboard:
    """What a member of a team does in a browser."""

    page: Page
    url: str

    def open(self, name):
        with self.page.expect_navigation():
            self.page.get_by_role("navigation", name="Pages").get_by_role("link", name=name).click()
        return self.page.locator("main").inner_text()

    def repaired_loss(self):
        """Return whether the overview says that Redis lost orders, and that all were republished."""
        notice = r"Redis lost data.*topic orders.*Every unacknowledged event .* was republished"
        return bool(re.search(notice, self.open("Overview")))

    def search(self, query):
        """Return the text of each event that the search finds, newest first."""
        self.page.get_by_label("Search by ID").fill(query)
        with self.page.expect_navigation():
            self.page.keyboard.press("Enter")
        return self.page.locator(".key-event").all_inner_texts()

    def outcomes(self, query):
        """Return what each event's history says about the consumers of other teams."""
        outcome = r"(?:finished by|waiting in|dead-lettered by) (?:store|billing)"
        return [sorted(re.findall(outcome, event)) for event in self.search(query)]

    def types(self, topic):
        """Return the cells of a topic's event types, by type."""
        self.open("Topics")
        section = self.page.locator("section").filter(has=self.page.get_by_role("heading", name=topic))
        section.get_by_text("Event types").click()
        rows = section.get_by_role("table", name="Event types").locator("tbody tr").all_inner_texts()
        cells = [[" ".join(cell.split()) for cell in row.split("\t")] for row in rows]
        return {type: tuple(consumers) for type, *consumers in cells}

    def private_texts(self, queries):
        """Return the private texts on the pages that links and the searches for `queries` lead to."""
        paths = ["/", *(f"/event?id={query}&payload=1" for query in queries)]
        texts = set()
        for path in paths:  # grows during the loop
            response = self.page.request.get(self.url + path)
            assert response.status < 500, path
            markup = html.unescape(response.text())
            texts.update(text for text in PRIVATE_TEXTS if text in markup)
            paths += sorted(set(re.findall(r'<a [^>]*href="(/[^"#]*)', markup)).difference(paths))
        return texts


def wait_for(read, expected):
    """Repeat a user's steps until they give the expected result, which may need a worker's next report."""

    def has_result():
        assert read() == expected
        return True

    eventually(has_result, 120, ignoring=(AssertionError,), poll_seconds=0.2)


def assert_databases_are_private(*all_teams):
    for team, other in permutations(all_teams, 2):
        with pytest.raises(psycopg.OperationalError, match="permission denied for database"):
            psycopg.connect(team.database_url, dbname=make_url(other.database_url).database)


def test_each_team_explains_an_incident_from_its_own_dashboard(browser, postgres_url, own_valkey, monkeypatch):
    monkeypatch.setattr("consumer.worker.pausing.status_report._REPORT_SECONDS", 0.5)
    monkeypatch.setattr("consumer.worker.pausing.status_report._RESTING_REPORT_SECONDS", 2.5)
    redis_url = own_valkey().url
    with ExitStack() as stack:
        shared_redis = stack.enter_context(redis.Redis.from_url(redis_url))
        shop = Service(stack, "shop", postgres_url, redis_url, "outbox")
        store = Service(stack, "store", postgres_url, redis_url, "consumer")
        billing = Service(stack, "billing", postgres_url, redis_url, "outbox", "consumer")
        assert_databases_are_private(shop, store, billing)
        services.create_tables(shop, store)
        shop.start_relay()
        billing.start_relay()
        store_worker = store.start_worker(services.store_consumer(store.engine))
        billing.start_worker(services.billing_consumer(billing.engine))

        services.place_order(shop, "order-1", "Norway")
        services.place_order(shop, "order-2", "France")
        services.place_order(shop, "order-3", "Atlantis")
        shop.execute(f"INSERT INTO products VALUES ('tea', 300, '{PRODUCT_PAYLOAD}')")  # noqa: S608 - constant
        shop.execute("UPDATE products SET cents = 1200")
        at_shop, at_store, at_billing = (
            Dashboard(stack.enter_context(open_page(browser, team.dashboard_url, stop_clock=True)), team.dashboard_url)
            for team in (shop, store, billing)
        )

        # What did each consumer do with this order?
        orders = {
            "order-1": [["finished by billing", "finished by store"]],
            "order-2": [["finished by store", "waiting in billing"]],
            "order-3": [["dead-lettered by billing", "finished by store"]],
        }
        wait_for(lambda: {order: at_shop.outcomes(order) for order in orders}, orders)

        # Why is this price stale? The shop sees which change failed, and only the store sees the reason.
        wait_for(lambda: at_shop.outcomes("tea"), [["dead-lettered by store"], ["finished by store"]])
        assert store.execute("SELECT cents FROM prices") == [300]
        assert any(STORE_ERROR in event for event in at_store.search("tea"))
        applied_version = shop.execute("SELECT min(version) FROM outbox WHERE key = 'tea'")[0]
        assert str(applied_version) in at_store.page.get_by_role("table", name="Current versions").inner_text()

        # Who still handles this type?
        types = {
            "order.placed": ("billing store", "-"),
            "order.refunded": ("billing", "store"),
            "order.viewed": ("no consumer", "billing store"),
            "product.saved": ("store", "-"),
            "any other type": ("no consumer", "-"),
        }
        wait_for(lambda: at_shop.types("orders"), types)

        # A team sees its own errors, the payloads that it has recorded, and those of its own dead letters.
        event_ids = [each for team in (shop, billing) for each in team.execute("SELECT event_id FROM outbox")]
        queries = [*event_ids, *orders, "tea"]
        with stop_cache_clock():
            assert at_shop.private_texts(queries) == {ORDER_PAYLOAD, PRODUCT_PAYLOAD}
            assert at_store.private_texts(queries) == {STORE_ERROR, PRODUCT_PAYLOAD}
            assert at_billing.private_texts(queries) == {BILLING_ERROR, INVOICE_PAYLOAD, ORDER_PAYLOAD}
        reports = repr(shared_redis.hgetall(REPORTS_KEY))
        assert ("ConnectionError" in reports, [text for text in PRIVATE_TEXTS if text in reports]) == (True, [])

        # Was anything lost in the flush? It removes an order that the store has not read yet.
        assert "Redis lost data" not in at_shop.open("Overview")
        store_worker.close()
        services.place_order(shop, "order-4", "Norway")
        eventually(lambda: billing.execute("SELECT 1 FROM outbox WHERE key = 'order-4'"))
        shared_redis.flushall()
        for dashboard in (at_shop, at_store, at_billing):
            wait_for(dashboard.repaired_loss, True)
        wait_for(lambda: at_shop.types("orders").get("order.viewed"), ("?", "billing", "store no report"))
        wait_for(lambda: "no acknowledgement is recorded from store" in at_shop.search("order-4")[0], True)
        assert "finished by store" not in at_shop.outcomes("order-4")[0]

        store.start_worker(services.store_consumer(store.engine))
        orders["order-4"] = orders["order-1"]
        wait_for(lambda: {order: at_shop.outcomes(order) for order in orders}, orders)
        assert store.execute("SELECT order_id FROM reservations ORDER BY 1") == list(orders)
