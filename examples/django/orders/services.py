"""Service functions for views and handlers."""

from datetime import datetime

from django.db import connection, transaction

from examples.django.orders.events import PLACED, OrderPlaced
from examples.django.orders.models import Order, Total
from outbox import record


@transaction.atomic
def place_order(customer: str, amount_cents: int) -> Order:
    order = Order.objects.create(customer=customer, amount_cents=amount_cents)
    record(connection, PLACED(OrderPlaced(customer, amount_cents), key=customer))
    return order


@transaction.atomic
def add_to_total(customer: str, amount_cents: int, ordered_at: datetime) -> None:
    new = {"amount_cents": 0, "last_order_at": ordered_at}
    total, _ = Total.objects.select_for_update().get_or_create(customer=customer, defaults=new)
    total.amount_cents += amount_cents
    total.last_order_at = max(total.last_order_at, ordered_at)
    total.save()
