"""The producer. Each function writes in the caller's transaction, so a row and its event commit atomically."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlalchemy.orm import Session

import outbox
from examples.wallet.models import Customer, Payment
from outbox import Event

#: `outbox.record`, or `outbox.Writer.record` for a schema other than ``public``.
Record = Callable[..., None]


def receive_payment(session: Session, wallet_id: str, amount_halala: int, record: Record = outbox.record) -> Event:
    """Insert a payment and record its event. Both have the same ID, which is stable across redeliveries."""
    payload: dict[str, Any] = {"amount_halala": amount_halala}
    event = Event(topic="payments", type="payment.received", key=wallet_id, payload=payload)
    session.add(Payment(id=event.id, wallet_id=wallet_id, amount_halala=amount_halala))
    record(session, event)
    return event


def move_customer(session: Session, customer_id: str, city: str, record: Record = outbox.record) -> None:
    """Change a customer's city and record an event with the new version."""
    customer = session.get_one(Customer, customer_id, with_for_update=True)
    customer.city = city
    customer.version += 1
    announce_move(session, customer_id, city, customer.version, record)


def announce_move(session: Session, customer_id: str, city: str, version: int, record: Record = outbox.record) -> None:
    """Record a ``customer.moved`` event without changing the customer."""
    record(
        session,
        Event(topic="customers", type="customer.moved", key=customer_id, version=version, payload={"city": city}),
    )
