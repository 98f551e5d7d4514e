"""Business operations. Each writes in the caller's transaction, so a row and its event commit atomically."""

from sqlalchemy.orm import Session

from examples.wallet.events import (
    CUSTOMER_DELETED,
    CUSTOMER_MOVED,
    PAYMENT_RECEIVED,
    CustomerDeleted,
    CustomerMoved,
    PaymentReceived,
)
from examples.wallet.payments.models import Customer, Payment
from outbox import Event, record


def receive_payment(session: Session, wallet_id: str, amount_halala: int) -> Event:
    """Insert a payment and record its event. Both have the same ID, which is stable across redeliveries."""
    event = PAYMENT_RECEIVED(PaymentReceived(amount_halala), key=wallet_id)
    session.add(Payment(id=event.id, wallet_id=wallet_id, amount_halala=amount_halala))
    record(session, event)
    return event


def register_customer(session: Session, customer_id: str, city: str) -> Event:
    """Insert a customer and announce the first address.

    Never reuse a deleted customer's ID: consumers remember its last version, and would dead-letter the new events.
    """
    customer = Customer(id=customer_id, city=city, version=1)
    session.add(customer)
    event = moved_event(customer)
    record(session, event)
    return event


def move_customer(session: Session, customer_id: str, city: str) -> Event:
    """Change a customer's city."""
    customer = lock_customer(session, customer_id)
    customer.city = city
    customer.version += 1
    event = moved_event(customer)
    record(session, event)
    return event


def delete_customer(session: Session, customer_id: str) -> Event:
    """Delete a customer. The deletion takes the next version, so it supersedes every address change."""
    customer = lock_customer(session, customer_id)
    session.delete(customer)
    event = CUSTOMER_DELETED(CustomerDeleted(), key=customer.id, version=customer.version + 1)
    record(session, event)
    return event


def lock_customer(session: Session, customer_id: str) -> Customer:
    """Lock and reload a customer, so that concurrent changes get distinct versions."""
    return session.get_one(Customer, customer_id, with_for_update=True, populate_existing=True)


def moved_event(customer: Customer) -> Event:
    """Build the event that announces the customer's current address."""
    return CUSTOMER_MOVED(CustomerMoved(customer.city), key=customer.id, version=customer.version)
