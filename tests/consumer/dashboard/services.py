"""Three teams that share only Redis. Each has a database, a role that can connect to no other, and a dashboard.

The shop produces orders and products. The store only consumes. Billing consumes orders, and records invoices in an
outbox of its own.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import psycopg
from psycopg import sql
from sqlalchemy import Engine, create_engine, make_url, text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Reject, Retry
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings
from pytest_outbox import new_database
from tests.support.browser import serve

#: Texts that occur only in one kind of payload or in one team's error messages.
ORDER_PAYLOAD = "12 Cedar Lane"
PRODUCT_PAYLOAD = "Hillside Growers"
INVOICE_PAYLOAD = "account 4711-0815"
STORE_ERROR = "the shelf label has only three digits"
BILLING_ERROR = "the tax office"


class Service:
    """A team's database, dashboard and processes, all of which use its own role."""

    def __init__(
        self, stack: ExitStack, name: str, postgres_url: str, redis_url: str, *branches: schema.Branch
    ) -> None:
        self.database_url = stack.enter_context(_private_database(postgres_url, name))
        for branch in branches:
            schema.upgrade(self.database_url, branch)
        self.engine = create_engine(make_url(self.database_url).set(drivername="postgresql+psycopg"))
        stack.callback(self.engine.dispose)
        self._servers = {"database_url": self.database_url, "redis_url": redis_url}
        self.dashboard_url = stack.enter_context(serve(**self._servers))
        self._stack = stack

    def execute(self, statement: str) -> list[Any]:
        with self.engine.begin() as connection:
            result = connection.execute(text(statement))
            return list(result.scalars()) if result.returns_rows else []

    def start_relay(self) -> ExitStack:
        return self._run(Relay(RelaySettings(**self._servers, check_seconds=0.1, trim_seconds=0.2)))

    def start_worker(self, consumer: Consumer) -> ExitStack:
        # A worker stores its positions, from which it reports finished events, three times per takeover period.
        settings = ConsumerSettings(**self._servers, block_seconds=0.1, check_seconds=0.1, takeover_seconds=0.5)
        return self._run(Worker(consumer, settings))

    def _run(self, process: Relay | Worker) -> ExitStack:
        """Run a relay or worker in a thread, until the returned stack or the team's is closed."""
        running = self._stack.enter_context(ExitStack())
        thread = threading.Thread(target=running.enter_context(closing(process)).run)
        thread.start()
        running.callback(thread.join)
        running.callback(process.stop)
        return running


@contextmanager
def _private_database(postgres_url: str, team: str) -> Iterator[str]:
    """Create a role and a database to which only that role may connect, and yield their URL."""
    name = f"{team}_{secrets.token_hex(6)}"
    password = secrets.token_hex(12)
    role = sql.Identifier(name)
    with psycopg.connect(postgres_url, autocommit=True) as admin:
        admin.execute(sql.SQL("CREATE ROLE {} LOGIN PASSWORD {}").format(role, password))
        try:
            with new_database(postgres_url) as admin_url:
                url = make_url(admin_url)
                database = sql.Identifier(str(url.database))
                admin.execute(sql.SQL("ALTER DATABASE {} OWNER TO {}").format(database, role))
                admin.execute(sql.SQL("REVOKE CONNECT ON DATABASE {} FROM PUBLIC").format(database))
                yield url.set(username=name, password=password).render_as_string(hide_password=False)
        finally:
            admin.execute(sql.SQL("DROP ROLE {}").format(role))


def create_tables(shop: Service, store: Service) -> None:
    shop.execute("CREATE TABLE products (id text PRIMARY KEY, cents int, supplier text)")
    shop.execute("SELECT outbox_record_changes('products', 'products', 'product', ARRAY['cents', 'supplier'])")
    store.execute("CREATE TABLE prices (id text PRIMARY KEY, cents int)")
    store.execute("CREATE TABLE reservations (order_id text)")


def place_order(shop: Service, order_id: str, country: str) -> None:
    payload = {"country": country, "address": ORDER_PAYLOAD}
    with Session(shop.engine) as session, session.begin():
        record(session, Event(topic="orders", type="order.placed", key=order_id, payload=payload))


def store_consumer(engine: Engine) -> Consumer:
    """The store rejects a price of 1,000 cents or more."""
    store = Consumer("store", topics=["orders", "products"], database=engine, start="earliest")
    store.ignore("order.refunded", "order.viewed")

    @store.on("order.placed")
    def reserve(event: Envelope, session: Session) -> None:
        session.execute(text("INSERT INTO reservations VALUES (:id)"), {"id": event.key})

    @store.on("product.saved", order=Order.LATEST)
    def save(event: Envelope, session: Session) -> None:
        if event.payload["cents"] >= 1000:
            raise Reject(STORE_ERROR)
        session.execute(
            text("INSERT INTO prices VALUES (:id, :cents) ON CONFLICT (id) DO UPDATE SET cents = excluded.cents"),
            {"id": event.key, "cents": event.payload["cents"]},
        )

    return store


def billing_consumer(engine: Engine) -> Consumer:
    """Billing keeps retrying an order from France, and rejects one from Atlantis."""
    retry = Retry(retry_on=(ConnectionError,), first_seconds=600)
    billing = Consumer("billing", topics=["orders"], database=engine, start="earliest", retry=retry)
    billing.ignore("order.viewed")

    @billing.on("order.placed")
    def issue_invoice(event: Envelope, session: Session) -> None:
        if event.payload["country"] == "France":
            raise ConnectionError(f"{BILLING_ERROR} does not respond")
        if event.payload["country"] == "Atlantis":
            raise Reject(f"{BILLING_ERROR} knows no such country")
        record(session, Event(topic="invoices", type="invoice.issued", key=event.key, payload={"to": INVOICE_PAYLOAD}))

    @billing.on("order.refunded")
    def cancel_invoice(event: Envelope, session: Session) -> None:
        record(session, Event(topic="invoices", type="invoice.cancelled", key=event.key, payload={}))

    return billing
