"""Service functions for views and handlers."""

from datetime import datetime

from django.db import connection, transaction

from examples.django.orders.models import Order, Total
from outbox import Event, record


@transaction.atomic
def place_order(customer: str, amount_halala: int) -> Order:
    order = Order.objects.create(customer=customer, amount_halala=amount_halala)
    payload = {"customer": customer, "amount_halala": amount_halala}
    record(connection, Event(topic="orders", type="order.placed", key=customer, payload=payload))
    return order


@transaction.atomic
def add_to_total(customer: str, amount_halala: int, ordered_at: datetime) -> None:
    new = {"amount_halala": 0, "last_order_at": ordered_at}
    total, _ = Total.objects.select_for_update().get_or_create(customer=customer, defaults=new)
    total.amount_halala += amount_halala
    total.last_order_at = max(total.last_order_at, ordered_at)
    total.save()
