"""The store's consumer. `switching` is its deployment for a catalog whose rows have a `deleted` flag."""

import os

from sqlalchemy import create_engine, text

from consumer import Consumer, Order

engine = create_engine(os.environ["DATABASE_URL"].replace("postgresql://", "postgresql+psycopg://"))


def save(event, session):
    session.execute(
        text("INSERT INTO prices VALUES (:id, :cents) ON CONFLICT (id) DO UPDATE SET cents = excluded.cents"),
        {"id": event.key, "cents": event.payload["cents"]},
    )


def delete(event, session):
    session.execute(text("DELETE FROM prices WHERE id = :id"), {"id": event.key})


def save_or_delete(event, session):
    if event.payload.get("deleted"):
        delete(event, session)
    else:
        save(event, session)


def _consumer(on_saved):
    consumer = Consumer("store", topics=["products"], database=engine, start="earliest")
    consumer.on("product.saved", order=Order.LATEST, across_types=True)(on_saved)
    consumer.on("product.deleted", order=Order.LATEST, across_types=True)(delete)
    return consumer


store = _consumer(save)
switching = _consumer(save_or_delete)
