"""The service's events."""

from dataclasses import dataclass

from outbox import EventType


@dataclass
class OrderPlaced:
    """A customer has placed an order."""

    customer: str
    amount_cents: int


PLACED = EventType("orders", "order.placed", OrderPlaced)
