"""The consumers of both services.

The store copies the catalog's products twice, with handlers and as a kept copy, and answers each order with a shipment.
"""

import os
import time
from datetime import timedelta

from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from consumer import Consumer, Order, Reject, Retry, current_job
from outbox import Event, record
from tests.faults.soak.logs import INJECTED

# The traffic imports this module only to enqueue tasks, and has no DATABASE_URL.
sessions = sessionmaker(create_engine(os.environ.get("DATABASE_URL", "postgresql+psycopg://")))
retry = Retry(first_seconds=0.2)

store = Consumer("store", topics=["products", "orders", "accounts"], database=sessions, retry=retry, start="earliest")
catalog = Consumer("catalog", topics=["shipments"], database=sessions, retry=retry, start="earliest")
mailer = Consumer("mailer", queues=["mail"], database=sessions, retry=retry)
shelf = Consumer("shelf", topics=["products"], database=sessions, retry=retry)
shelf.keep_copy("kept_products", topic="products", type="product")


def take_effect(session, kind, work, attempt):
    """Record an effect and its latency, and then fail if the work asks for it.

    The table has no unique constraint, so that a repeated effect stays visible.
    """
    statement = text("INSERT INTO effects (kind, number, seconds) VALUES (:kind, :number, :seconds)")
    session.execute(statement, {"kind": kind, "number": work["number"], "seconds": time.time() - work["at"]})
    if attempt <= work["failures"]:
        raise ValueError(INJECTED)
    if time.time() < work["rejected_until"]:
        raise Reject(INJECTED)


@store.on("product.saved", order=Order.LATEST, across_types=True)
def save_product(event, session):
    statement = text("INSERT INTO products VALUES (:id, :cents) ON CONFLICT (id) DO UPDATE SET cents = excluded.cents")
    session.execute(statement, {"id": int(event.key), "cents": event.payload["cents"]})
    if event.payload["cents"] % 50 == 0 and event.delivery_count == 1:
        raise ValueError(INJECTED)


@store.on("product.deleted", order=Order.LATEST, across_types=True)
def delete_product(event, session):
    session.execute(text("DELETE FROM products WHERE id = :id"), {"id": int(event.key)})


@store.on("account.credited", order=Order.NEXT)
def credit_account(event, session):
    take_effect(session, f"credit {event.key}", event.payload, event.delivery_count)


@store.on("order.placed", order=Order.KEY)
def ship_order(event, session):
    take_effect(session, f"order {event.key}", event.payload, event.delivery_count)
    shipment = event.payload | {"at": time.time()}
    record(session, Event(topic="shipments", type="order.shipped", key=event.key, payload=shipment))
    session.commit()


@catalog.on("order.shipped")
def note_shipment(event, session):
    take_effect(session, "shipment", event.payload, event.delivery_count)


@mailer.task
def send_receipt(work: dict) -> None:
    with sessions.begin() as session:
        take_effect(session, "receipt", work, current_job().attempt)


@mailer.task
def send_to_nobody() -> None:
    """Become a dead letter that stays until it expires."""
    raise Reject(INJECTED)


@mailer.periodic(every=timedelta(seconds=10))
@mailer.task
def refresh_index(cause: str = "periodic") -> None:
    with sessions.begin() as session:
        session.execute(text("INSERT INTO refreshes VALUES (:cause, now())"), {"cause": cause})
