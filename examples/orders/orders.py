"""The order service, which alone decides whether an order is paid or cancelled.

An order leaves the status "pending" once, under its row's lock, and never changes again.
"""

import os
from datetime import timedelta

from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from consumer import Consumer, Envelope
from examples.orders import events
from examples.orders.events import Bill, Empty, Item, Reason
from outbox import record

SessionLocal = sessionmaker(create_engine(os.environ.get("DATABASE_URL", "postgresql+psycopg:///orders")))


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[str] = mapped_column(primary_key=True)
    product: Mapped[str]
    quantity: Mapped[int]
    card_token: Mapped[str]
    amount_cents: Mapped[int]
    status: Mapped[str] = mapped_column(default="pending")  # then "paid" or "cancelled"
    reason: Mapped[str | None]  # why it was cancelled


def place(session: Session, order: Order, pay_within: timedelta = timedelta(minutes=15)) -> None:
    if order.quantity < 1 or order.amount_cents < 1:
        raise ValueError("an order needs a positive quantity and amount")
    session.add(order)
    record(session, events.ORDER_PLACED(Item(order.product, order.quantity), key=order.id))
    record(session, events.ORDER_OVERDUE(Reason("not paid in time"), key=order.id, run_at=pay_within))


consumer = Consumer("orders", database=SessionLocal)
consumer.ignore("*")


@consumer.on(events.STOCK_RESERVED)
def accept(event: Envelope[Empty], session: Session) -> None:
    order = session.get_one(Order, event.key, with_for_update=True)
    if order.status == "pending":
        record(session, events.ORDER_ACCEPTED(Bill(order.card_token, order.amount_cents), key=order.id))


@consumer.on(events.PAYMENT_RECEIVED)
def confirm(event: Envelope[Empty], session: Session) -> None:
    order = session.get_one(Order, event.key, with_for_update=True)
    if order.status == "pending":
        order.status = "paid"
    elif order.status == "cancelled":
        record(session, events.ORDER_PAID_LATE(Empty(), key=order.id))


@consumer.on(events.ORDER_OVERDUE)
@consumer.on(events.STOCK_REFUSED)
@consumer.on(events.PAYMENT_DECLINED)
def cancel(event: Envelope[Reason], session: Session) -> None:
    order = session.get_one(Order, event.key, with_for_update=True)
    if order.status == "pending":
        order.status = "cancelled"
        order.reason = event.payload.reason
        record(session, events.ORDER_CANCELLED(event.payload, key=order.id))
