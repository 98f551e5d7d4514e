"""The stock service, which reserves an order's item and releases it if the order is cancelled.

Every unit of a product is either available or in one reservation.
"""

import os

from sqlalchemy import create_engine
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from consumer import Consumer, Envelope
from examples.orders import events
from examples.orders.events import Empty, Item, Reason
from outbox import record

SessionLocal = sessionmaker(create_engine(os.environ.get("DATABASE_URL", "postgresql+psycopg:///stock")))


class Base(DeclarativeBase):
    pass


class Product(Base):
    __tablename__ = "products"
    id: Mapped[str] = mapped_column(primary_key=True)
    available: Mapped[int]


class Reservation(Base):
    __tablename__ = "reservations"
    order_id: Mapped[str] = mapped_column(primary_key=True)
    product: Mapped[str | None]
    quantity: Mapped[int] = mapped_column(default=0)
    cancelled: Mapped[bool] = mapped_column(default=False)


def lock_reservation(session: Session, order_id: str | None) -> Reservation:
    """Lock the order's reservation. Whichever of the order's events arrives first creates it."""
    session.execute(insert(Reservation).values(order_id=order_id).on_conflict_do_nothing())
    return session.get_one(Reservation, order_id, with_for_update=True)


consumer = Consumer("stock", database=SessionLocal)
consumer.ignore("*")


@consumer.on(events.ORDER_PLACED)
def reserve(event: Envelope[Item], session: Session) -> None:
    reservation = lock_reservation(session, event.key)
    if reservation.cancelled:  # the cancellation overtook this event
        return
    item = event.payload
    product = session.get(Product, item.product, with_for_update=True)
    if product is None or product.available < item.quantity:
        record(session, events.STOCK_REFUSED(Reason("out of stock"), key=event.key))
        return
    product.available -= item.quantity
    reservation.product = item.product
    reservation.quantity = item.quantity
    record(session, events.STOCK_RESERVED(Empty(), key=event.key))


@consumer.on(events.ORDER_CANCELLED)
def release(event: Envelope[Reason], session: Session) -> None:
    reservation = lock_reservation(session, event.key)
    reservation.cancelled = True
    if reservation.quantity:
        product = session.get_one(Product, reservation.product, with_for_update=True)
        product.available += reservation.quantity
        reservation.quantity = 0
