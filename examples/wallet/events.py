"""The events that the payment service records and the wallet service handles."""

from dataclasses import dataclass

from outbox import EventType


@dataclass
class PaymentReceived:
    """Money has arrived for the wallet that the event's key identifies."""

    amount_halala: int


@dataclass
class CustomerMoved:
    """The current address of the customer that the event's key identifies."""

    city: str


@dataclass
class CustomerDeleted:
    """The customer that the event's key identifies no longer exists."""


PAYMENT_RECEIVED = EventType("payments", "payment.received", PaymentReceived)
CUSTOMER_MOVED = EventType("customers", "customer.moved", CustomerMoved)
CUSTOMER_DELETED = EventType("customers", "customer.deleted", CustomerDeleted)
