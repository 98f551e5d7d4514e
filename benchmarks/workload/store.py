"""The consumer of the ``tables`` suite, which keeps a copy of a recorded table as the manual teaches for large ones."""

from __future__ import annotations

from sqlalchemy import text
from sqlalchemy.orm import Session

from benchmarks.workload import service
from consumer import Consumer, Envelope, Order

_SAVE = text("""
    INSERT INTO products SELECT * FROM unnest(CAST(:ids AS bigint[]), CAST(:names AS text[]), CAST(:cents AS int[]))
    ON CONFLICT (id) DO UPDATE SET name = excluded.name, cents = excluded.cents
""")

store = Consumer("store", topics=["products"], database=service.SessionLocal, start="earliest")


@store.on_batch("product.saved", order=Order.LATEST, across_types=True)
def save(events: list[Envelope], session: Session) -> None:
    ids = [event.key for event in events]
    names = [event.payload["name"] for event in events]
    cents = [event.payload["cents"] for event in events]
    session.execute(_SAVE, {"ids": ids, "names": names, "cents": cents})


@store.on("product.deleted", order=Order.LATEST, across_types=True)
def delete(event: Envelope, session: Session) -> None:
    session.execute(text("DELETE FROM products WHERE id = CAST(:id AS bigint)"), {"id": event.key})
