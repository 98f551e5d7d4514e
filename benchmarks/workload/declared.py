"""The producer of the ``declarations`` suite. It runs as a script, so that it can import another checkout's `outbox`.

Each line of input names a form, a payload, a size and a number of transactions. The reply is their duration in seconds.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pydantic
import sqlalchemy
from sqlalchemy.orm import Session

import outbox


@dataclass
class Line:
    sku: str
    quantity: int
    price: Decimal


@dataclass
class OrderPlaced:
    customer: str
    placed_at: datetime
    lines: list[Line]


class Change(pydantic.BaseModel):
    sku: str
    quantity: int | None = None
    price: Decimal | None = None


class OrderChanged(pydantic.BaseModel):
    changes: list[Change]


def _changes(count: int) -> OrderChanged:
    """Return partial updates that differ in the fields that they set."""
    forms: list[dict[str, Any]] = [{"quantity": 1}, {"price": Decimal("19.99")}, {"quantity": 1, "price": None}]
    return OrderChanged(changes=[Change(sku=f"sku-{n:06}", **forms[n % 3]) for n in range(count)])


def _order(lines: int) -> OrderPlaced:
    return OrderPlaced("c-1", datetime.now(UTC), [Line(f"sku-{n:06}", 1, Decimal("19.99")) for n in range(lines)])


def _forms(kind: type) -> dict[str, Callable[[Session, Any], None]]:
    placed = outbox.EventType[Any]("orders", "order.placed", kind)

    def plain(session: Session, order: Any) -> None:
        outbox.record(session, outbox.Event(topic="orders", type="order.placed", payload=order, key=1))

    def declared(session: Session, order: Any) -> None:
        outbox.record(session, placed(order, key=1))

    def bound(session: Session, order: Any) -> None:
        with outbox.context.bind(tenant="acme", correlationid="9f1c2a7e54b04d0f8a3e6b1d2c4f7a90"):
            plain(session, order)

    return {"Event": plain, "EventType": declared, "context": bound}


def main() -> None:
    engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"].replace("://", "+psycopg://", 1))
    payloads = {"dataclasses": (_order, _forms(OrderPlaced)), "models": (_changes, _forms(OrderChanged))}
    for line in sys.stdin:
        form, payload, lines, transactions = line.split()
        build, forms = payloads[payload]
        order = build(int(lines))
        started = time.perf_counter()
        for _ in range(int(transactions)):
            with Session(engine) as session, session.begin():
                forms[form](session, order)
        print(time.perf_counter() - started, flush=True)


if __name__ == "__main__":
    main()
