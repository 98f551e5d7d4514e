"""The declarations, which are all that the services share. An event's key is the ID of its order."""

from dataclasses import dataclass

from outbox import EventType


@dataclass
class Item:
    product: str
    quantity: int


@dataclass
class Bill:
    card_token: str
    amount_cents: int


@dataclass
class Reason:
    reason: str


@dataclass
class Empty:
    """The payload of an event whose type and key say everything."""


ORDER_PLACED = EventType("orders", "order.placed", Item)
ORDER_ACCEPTED = EventType("orders", "order.accepted", Bill)
ORDER_OVERDUE = EventType("orders", "order.overdue", Reason)
ORDER_CANCELLED = EventType("orders", "order.cancelled", Reason)
ORDER_PAID_LATE = EventType("orders", "order.paid_late", Empty)

STOCK_RESERVED = EventType("stock", "stock.reserved", Empty)
STOCK_REFUSED = EventType("stock", "stock.refused", Reason)

PAYMENT_RECEIVED = EventType("payments", "payment.received", Empty)
PAYMENT_DECLINED = EventType("payments", "payment.declined", Reason)
