"""Run the orders example as processes with a database each, kill every one of them, and empty Redis.

The test forces each race once, by waiting for conditions. Seeded random orders and kills then mix them.
"""

from __future__ import annotations

import os
import queue
import random
import sys
from collections import Counter
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
from redis import Redis
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session

from examples.orders import events, orders, payments, stock
from examples.orders.gateway import Gateway, serve
from outbox import record
from tests.support.forkserver import Child
from tests.support.paths import ROOT
from tests.support.waiting import eventually

SEED = 1
SERVICES = {"orders": orders, "stock": stock, "payments": payments}
PROCESSES = [(service, kind) for service in SERVICES for kind in ("worker", "relay")]
STOCK = {"tea": 1000, "coffee": 6, "cocoa": 10}
#: The types that each service handles.
HANDLED = {
    "orders": {"order.overdue", "stock.reserved", "stock.refused", "payment.received", "payment.declined"},
    "stock": {"order.placed", "order.cancelled"},
    "payments": {"order.accepted", "order.paid_late"},
}
DISTANT = timedelta(hours=1)  # a deadline that the test never reaches


class HoldingGateway(Gateway):
    """Can withhold its response to a request that it has executed."""

    def __init__(self):
        super().__init__()
        self.held_path = None
        self.arrivals = queue.Queue()
        self.releases = queue.Queue()

    def respond(self, path, body, key):
        response = super().respond(path, body, key)
        if path == self.held_path:
            self.held_path = None
            self.arrivals.put(path)
            self.releases.get(timeout=120)
        return response


class Shop:
    """The services' databases and processes. The workers import their services from `folder`."""

    def __init__(self, folder, urls, redis, gateway, gateway_url):
        self.folder = folder
        self.urls = urls
        self.redis = redis
        self.gateway = gateway
        self.gateway_url = gateway_url
        self.engines = {
            name: create_engine(make_url(url).set(drivername="postgresql+psycopg")) for name, url in urls.items()
        }
        self.processes = {}
        self.near_deadlines = set()  # order IDs
        for name, service in SERVICES.items():
            service.Base.metadata.create_all(self.engines[name])
        with Session(self.engines["stock"]) as session, session.begin():
            session.add_all(stock.Product(id=name, available=units) for name, units in STOCK.items())

    def start(self, service, kind):
        command = {"worker": ["consumer", "run", f"{service}:consumer"], "relay": ["outbox", "relay"]}[kind]
        environment = os.environ | {
            "DATABASE_URL": self.urls[service],
            "REDIS_URL": self.redis.url,
            "GATEWAY_URL": self.gateway_url,
            "PYTHONPATH": str(ROOT),
            "CONSUMER_CLAIM_SECONDS": "1",  # a killed worker's events are otherwise reclaimed after a minute
        }
        with (self.folder / f"{service}-{kind}.log").open("a") as log:
            self.processes[service, kind] = Child(
                [sys.executable, "-m", *command], cwd=self.folder, env=environment, stdout=log, stderr=log
            )

    def kill(self, service, kind):
        process = self.processes.pop((service, kind))
        assert process.poll() is None, (self.folder / f"{service}-{kind}.log").read_text()
        process.kill()
        process.wait()

    def restart(self, service, kind):
        self.kill(service, kind)
        self.start(service, kind)

    def empty_redis(self):
        with Redis.from_url(self.redis.url) as client:
            client.flushall()

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.wait()
        for engine in self.engines.values():
            engine.dispose()

    def sql(self, service, statement):
        with self.engines[service].begin() as connection:
            result = connection.execute(text(statement))
            return result.all() if result.returns_rows else []

    def place(self, order_id, product="tea", quantity=1, card_token="valid", pay_within=DISTANT):
        order = orders.Order(
            id=order_id, product=product, quantity=quantity, card_token=card_token, amount_cents=300 * quantity
        )
        with Session(self.engines["orders"]) as session, session.begin():
            orders.place(session, order, pay_within)
        if pay_within < DISTANT:
            self.near_deadlines.add(order_id)

    def expire(self, order_id):
        """Let the order's deadline pass at this point of the conversation, however fast the machine is."""
        with Session(self.engines["orders"]) as session, session.begin():
            record(session, events.ORDER_OVERDUE(events.Reason("not paid in time"), key=order_id))

    def outcomes(self):
        return dict(self.sql("orders", "SELECT id, coalesce(reason, status) FROM orders"))

    def has_decided(self, *order_ids):
        """Whether any of these orders is paid or cancelled."""
        outcomes = self.outcomes()
        return any(outcomes[order_id] != "pending" for order_id in order_ids)

    def is_settled(self):
        """Whether the near deadlines have passed, and every event has been handled.

        The ledgers are read first. An event that is recorded meanwhile then counts as not handled.
        """
        ledger = "SELECT event_id, outcome FROM processed_messages WHERE outcome <> 'waiting'"
        done = {name: dict(self.sql(name, ledger)) for name in SERVICES}
        outbox = "SELECT event_id, type, key FROM outbox"
        recorded = [event for name in SERVICES for event in self.sql(name, outbox)]
        for name, types in HANDLED.items():
            if any(event.type in types and event.event_id not in done[name] for event in recorded):
                return False
        return self.near_deadlines <= {event.key for event in recorded if event.type == "order.overdue"}


@pytest.fixture
def shop(tmp_path, migrated_databases, own_valkey):
    for name, service in SERVICES.items():
        (tmp_path / f"{name}.py").write_text(Path(service.__file__).read_text())
    urls = {name: migrated_databases("outbox", "consumer") for name in SERVICES}
    gateway = HoldingGateway()
    with serve(gateway) as url, closing(Shop(tmp_path, urls, own_valkey(), gateway, url)) as shop:
        yield shop


def crash_after_the_gateway_has_acted(shop):
    """Charge an order, crash, miss the deadline, refund the order and crash again. Neither crash saw its response."""
    gateway = shop.gateway
    gateway.held_path = "/charges"
    shop.place("late")
    gateway.arrivals.get(timeout=60)
    shop.kill("payments", "worker")
    gateway.held_path = "/refunds"
    gateway.releases.put(None)
    shop.expire("late")
    eventually(lambda: shop.has_decided("late"), poll_seconds=0.1)
    shop.start("payments", "worker")
    eventually(lambda: not gateway.arrivals.empty() or shop.is_settled(), poll_seconds=0.2)
    shop.restart("payments", "worker")
    gateway.releases.put(None)


def overtake_a_reservation(shop):
    """Make an order's reservation fail until the stock service has handled its cancellation."""
    shop.sql("stock", f"ALTER TABLE products ADD CONSTRAINT jam CHECK (id <> 'cocoa' OR available = {STOCK['cocoa']})")
    shop.place("overtaken", product="cocoa", pay_within=timedelta(seconds=0.1))
    eventually(lambda: shop.sql("stock", "SELECT 1 FROM reservations WHERE order_id = 'overtaken'"))
    shop.sql("stock", "ALTER TABLE products DROP CONSTRAINT jam")


def disrupt_random_orders(shop, rng):
    """Kill each process and empty Redis, each time just after some of the latest orders have been decided."""
    faults = [partial(shop.restart, *process) for process in PROCESSES] + [shop.empty_redis]
    rng.shuffle(faults)
    for number, fault in enumerate(faults):
        placed = [f"{number}-{index}" for index in range(8)]
        for order_id in placed:
            shop.place(
                order_id,
                product=rng.choice(["tea", "tea", "coffee"]),
                quantity=rng.randint(1, 3),
                card_token=rng.choice(["valid", "valid", "valid", "declined"]),
                pay_within=rng.choice([DISTANT, timedelta(seconds=rng.uniform(0, 2))]),
            )
        eventually(partial(shop.has_decided, *placed), poll_seconds=0.05)
        fault()


def run(shop):
    for process in PROCESSES:
        shop.start(*process)
    crash_after_the_gateway_has_acted(shop)
    overtake_a_reservation(shop)
    shop.place("paid")
    shop.place("declined", card_token="declined")
    shop.place("too many", quantity=STOCK["tea"] + 1)
    eventually(lambda: shop.has_decided("paid"), poll_seconds=0.1)
    shop.expire("paid")
    disrupt_random_orders(shop, random.Random(SEED))
    eventually(shop.is_settled, poll_seconds=0.3)


def check(shop):
    outcomes = shop.outcomes()
    assert "pending" not in outcomes.values(), "an order is undecided"

    paid = shop.sql("orders", "SELECT id, product, quantity, amount_cents FROM orders WHERE status = 'paid'")
    owed = {order.id: order.amount_cents for order in paid}
    taken = {order_id: cents for order_id, cents in shop.gateway.cents.items() if cents}
    assert taken == owed, "the money is not balanced"
    assert dict(shop.sql("payments", "SELECT order_id, amount_cents FROM payments WHERE NOT refunded")) == owed

    left = Counter(STOCK)
    for order in paid:
        left[order.product] -= order.quantity
    assert dict(shop.sql("stock", "SELECT id, available FROM products")) == left, "the stock is not balanced"
    assert min(left.values()) >= 0
    reserved = dict(shop.sql("stock", "SELECT order_id, quantity FROM reservations WHERE quantity > 0"))
    assert reserved == {order.id: order.quantity for order in paid}

    expected = {
        "paid": "paid",
        "declined": "card declined",
        "too many": "out of stock",
        "late": "not paid in time",
        "overtaken": "not paid in time",
    }
    assert {order_id: outcomes[order_id] for order_id in expected} == expected, "an order has the wrong outcome"
    assert [letter for name in SERVICES for letter in shop.sql(name, "TABLE dead_letters")] == []


@pytest.mark.long
def test_every_order_ends_paid_or_cancelled_with_stock_and_money_balanced(shop):
    run(shop)
    check(shop)


#: The service, the code of the safeguard, what replaces it, and the check that must then fail.
SAFEGUARDS = {
    "charge key": ("payments", '"Idempotency-Key": f"charge-{event.key}"', "", "money"),
    "refund key": ("payments", '"Idempotency-Key": f"refund-{event.key}"', "", "money"),
    "late refund": ("orders", 'elif order.status == "cancelled":', "elif False:", "money"),
    "paid is final": (
        "orders",
        '== "pending":\n        order.status = "c',
        '!= "":\n        order.status = "c',
        "money",
    ),
    "release": ("stock", "if reservation.quantity:", "if False:", "stock"),
    "overtaking": ("stock", "if reservation.cancelled:", "if False:", "stock"),
}


@pytest.mark.extended
@pytest.mark.parametrize("safeguard", SAFEGUARDS)
def test_check_fails_without_a_safeguard(shop, safeguard):
    service, code, replacement, unbalanced = SAFEGUARDS[safeguard]
    file = shop.folder / f"{service}.py"
    assert file.read_text().count(code) == 1
    file.write_text(file.read_text().replace(code, replacement))
    run(shop)
    with pytest.raises(AssertionError, match=f"the {unbalanced} is not balanced"):
        check(shop)
