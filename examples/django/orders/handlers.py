"""The consumer: `consumer run examples.django.orders.handlers:totals`."""

from consumer import Consumer, Envelope
from examples.django.orders.models import Total

totals = Consumer("totals", topics=["orders"])


@totals.on("order.placed")
def add(event: Envelope, _session: object) -> None:
    """Add the order to its customer's total. Django's ORM runs in the event's transaction."""
    new = {"amount_halala": 0, "last_order_at": event.time}
    total, _ = Total.objects.select_for_update().get_or_create(customer=event.key, defaults=new)
    total.amount_halala += event.payload["amount_halala"]
    total.last_order_at = max(total.last_order_at, event.time)
    total.save()
