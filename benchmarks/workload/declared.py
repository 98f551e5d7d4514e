"""The producer of the ``declarations`` suite. It runs as a script, so that it can import another checkout's `outbox`.

Each line of input names a form, a size and a number of transactions. The reply is their duration in seconds.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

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


def _order(lines: int) -> OrderPlaced:
    return OrderPlaced("c-1", datetime.now(UTC), [Line(f"sku-{n:06}", 1, Decimal("19.99")) for n in range(lines)])


def _forms() -> dict[str, Callable[[Session, OrderPlaced], None]]:
    def plain(session: Session, order: OrderPlaced) -> None:
        outbox.record(session, outbox.Event(topic="orders", type="order.placed", payload=order, key=1))

    if not hasattr(outbox, "EventType"):
        return {"Event": plain}
    placed = outbox.EventType("orders", "order.placed", OrderPlaced)

    def declared(session: Session, order: OrderPlaced) -> None:
        outbox.record(session, placed(order, key=1))

    def bound(session: Session, order: OrderPlaced) -> None:
        with outbox.context.bind(tenant="acme", correlationid="9f1c2a7e54b04d0f8a3e6b1d2c4f7a90"):
            plain(session, order)

    return {"Event": plain, "EventType": declared, "context": bound}


def main() -> None:
    engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"].replace("://", "+psycopg://", 1))
    forms = _forms()
    for line in sys.stdin:
        form, lines, transactions = line.split()
        order = _order(int(lines))
        started = time.perf_counter()
        for _ in range(int(transactions)):
            with Session(engine) as session, session.begin():
                forms[form](session, order)
        print(time.perf_counter() - started, flush=True)


if __name__ == "__main__":
    main()
