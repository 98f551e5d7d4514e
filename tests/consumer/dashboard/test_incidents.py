"""Incidents that an operator resolves in a browser, without the command line, beside a running relay and worker."""

import threading
from contextlib import ExitStack, closing

import psycopg
import pytest

from consumer import Consumer, Order, Retry
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support.browser import open_page, serve
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("browser")]


class Shop:
    """A deployment whose handler fails as `bugs` dictates, by the payload's `item`."""

    def __init__(self, stack, servers):
        self.stack, self.servers, self.bugs = stack, servers, {}
        self.db = stack.enter_context(psycopg.connect(servers["database_url"], autocommit=True))
        self.db.execute("CREATE TABLE shipped (number serial, key text, item text)")
        self.url = stack.enter_context(serve(**servers))
        self.run(Relay(RelaySettings(**servers)))

    def run(self, service):
        thread = threading.Thread(target=self.stack.enter_context(closing(service)).run)
        thread.start()
        self.stack.callback(thread.join)
        self.stack.callback(service.stop)

    def start(self, retry, order=Order.ANY):
        shipping = Consumer("shipping", topics=["orders"], retry=retry)

        @shipping.on("order.placed", order=order, raw=True)
        def ship(event, connection):
            item = event.payload["item"]
            if item in self.bugs:
                raise self.bugs[item](f"cannot ship {item} to {event.key}")
            connection.execute("INSERT INTO shipped (key, item) VALUES (%s, %s)", (event.key, item))

        self.run(Worker(shipping, ConsumerSettings(**self.servers, block_seconds=0.5, check_seconds=0.5)))

    def order(self, *orders):
        with self.db.transaction():
            for key, item in orders:
                record(self.db, Event(topic="orders", type="order.placed", key=key, payload={"item": item}))

    def shipped(self):
        return self.db.execute("SELECT key, item FROM shipped ORDER BY number").fetchall()

    def count(self, table):
        return self.db.execute(f"SELECT count(*) FROM {table}").fetchone()[0]  # noqa: S608 - constant


@pytest.fixture
def shop(database_url, redis_url, prefix):
    with ExitStack() as stack:
        yield Shop(stack, {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix})


def open_consumer(page):
    page.get_by_role("navigation", name="Pages").get_by_role("link", name="Consumers").click()
    page.get_by_role("link", name="shipping", exact=True).click()
    page.get_by_role("heading", level=1, name="shipping").wait_for()


def test_bad_deploy_with_three_error_classes(browser, shop):
    shop.bugs = {"book": KeyError, "lamp": TypeError, "test": ValueError}
    shop.start(Retry(attempts=1))
    orders = [(f"order-{n}", item) for n, item in enumerate(["book"] * 5 + ["lamp"] * 3 + ["test"] * 2)]
    shop.order(*orders)
    eventually(lambda: shop.count("dead_letters") == 10)
    shop.bugs = {}  # the fix is deployed, but the test orders must not be shipped
    with open_page(browser, shop.url) as page:
        open_consumer(page)
        page.get_by_role("img", name="Failures: 10 in the last 24 hours").wait_for()
        page.get_by_role("link", name="10 dead").click()
        for error, count in (("KeyError", 5), ("TypeError", 3)):
            page.get_by_role("link", name=f"Requeue: {error}").click()
            page.get_by_role("button", name=f"Requeue {count} dead letters").click()
            page.get_by_text(f"{count} dead letters requeued.").wait_for()
        page.get_by_role("link", name="Discard: ValueError").click()
        page.get_by_role("button", name="Discard 2 dead letters").click()
        page.get_by_text("2 dead letters discarded.").wait_for()
        eventually(lambda: len(shop.shipped()) == 8)

        page.get_by_label("Search by ID").fill("order-0")
        page.keyboard.press("Enter")
        page.get_by_text("cannot ship book to order-0").wait_for()
        assert "applied" in page.locator("main").inner_text()
    assert sorted(shop.shipped()) == orders[:8]
    assert shop.count("dead_letters") == shop.count("message_failures") == 0


def test_blocked_key(browser, shop):
    shop.bugs = {"piano": ConnectionError}
    shop.start(Retry(retry_on=(ConnectionError,), first_seconds=600), Order.KEY)
    shop.order(("ann", "piano"), ("ann", "book"), ("ann", "lamp"), ("bo", "book"))
    with open_page(browser, shop.url) as page:
        eventually(lambda: shop.count("message_failures") == 3)
        open_consumer(page)
        row = page.get_by_role("table", name="Blocked keys").get_by_role("row", name="cannot ship piano to ann")
        assert row.locator("[data-label='Events behind']").inner_text() == "2"
        row.get_by_role("link", name="Give up").click()
        page.get_by_role("button", name="Give up 1 waiting event").click()
        page.get_by_text("1 waiting event given up.").wait_for()
        eventually(lambda: shop.shipped() == [("bo", "book")])

        open_consumer(page)
        row.get_by_role("link", name="Discard").click()
        page.get_by_role("button", name="Discard 1 dead letter").click()
        eventually(lambda: len(shop.shipped()) == 3)
        open_consumer(page)
        assert page.get_by_role("table", name="Blocked keys").count() == 0
    assert shop.shipped() == [("bo", "book"), ("ann", "book"), ("ann", "lamp")]


def test_waiting_events_are_retried_after_an_outage(browser, shop):
    shop.bugs = {"book": ConnectionError}
    shop.start(Retry(retry_on=(ConnectionError,), first_seconds=600))
    shop.order(("ann", "book"), ("bo", "book"))
    eventually(lambda: shop.count("message_failures") == 2)
    shop.bugs = {}
    with open_page(browser, shop.url) as page:
        open_consumer(page)
        page.get_by_role("link", name="Retry now: ConnectionError").click()
        page.get_by_role("button", name="Retry 2 waiting events").click()
        eventually(lambda: len(shop.shipped()) == 2)


def test_forgotten_pause(browser, shop):
    shop.start(Retry())
    shop.order(("ann", "book"))
    eventually(shop.shipped)
    with open_page(browser, shop.url) as page:
        open_consumer(page)
        page.get_by_label("Reason for the pause").fill("stocktaking <b>")
        with page.expect_response("**/consumers/shipping/"):  # a refresh keeps what is being typed
            pass
        page.get_by_role("button", name="Pause").click()
        page.get_by_role("button", name="Resume").wait_for()
    shop.order(("bo", "lamp"))
    with open_page(browser, shop.url) as page:
        problem = page.get_by_role("list", name="Problems").get_by_role("listitem").filter(has_text="stocktaking <b>")
        assert "paused by dashboard" in problem.inner_text()
        problem.get_by_role("link").click()
        page.get_by_role("button", name="Resume").click()
        eventually(lambda: len(shop.shipped()) == 2)
        page.locator(".tag", has_text="running").wait_for()
