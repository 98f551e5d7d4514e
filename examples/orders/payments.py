"""The payment service, which charges an accepted order and refunds a payment that came too late.

It does not handle cancellations. An attempt that crashed may have charged the card, and only its retry finds that out.
"""

import os

import httpx
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from consumer import Consumer, Envelope, Retry
from examples.orders import events
from examples.orders.events import Bill, Empty, Reason
from outbox import record

SessionLocal = sessionmaker(create_engine(os.environ.get("DATABASE_URL", "postgresql+psycopg:///payments")))
gateway = httpx.Client(base_url=os.environ.get("GATEWAY_URL", "http://127.0.0.1:28080"), timeout=10)


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "payments"
    order_id: Mapped[str] = mapped_column(primary_key=True)
    charge_id: Mapped[str]
    amount_cents: Mapped[int]
    refunded: Mapped[bool] = mapped_column(default=False)


# A timeout leaves the result unknown, so the call is retried until the gateway answers.
consumer = Consumer("payments", database=SessionLocal, retry=Retry(retry_on=(httpx.TransportError,)))
consumer.ignore("*")


@consumer.on(events.ORDER_ACCEPTED)
def charge(event: Envelope[Bill], session: Session) -> None:
    bill = event.payload
    response = gateway.post(
        "/charges",
        json={"order": event.key, "card_token": bill.card_token, "amount_cents": bill.amount_cents},
        headers={"Idempotency-Key": f"charge-{event.key}"},
    )
    if response.status_code == httpx.codes.PAYMENT_REQUIRED:
        record(session, events.PAYMENT_DECLINED(Reason("card declined"), key=event.key))
        return
    response.raise_for_status()
    session.add(Payment(order_id=event.key, charge_id=response.json()["id"], amount_cents=bill.amount_cents))
    record(session, events.PAYMENT_RECEIVED(Empty(), key=event.key))


@consumer.on(events.ORDER_PAID_LATE)
def refund(event: Envelope[Empty], session: Session) -> None:
    payment = session.get_one(Payment, event.key)
    response = gateway.post(
        "/refunds",
        json={"charge": payment.charge_id, "amount_cents": payment.amount_cents},
        headers={"Idempotency-Key": f"refund-{event.key}"},
    )
    response.raise_for_status()
    payment.refunded = True
