"""The consumer, which `python -m django outbox_worker` runs."""

from django.utils import timezone

from consumer import Consumer, Envelope
from examples.django.orders.events import PLACED, OrderPlaced
from examples.django.orders.services import add_to_total

totals = Consumer("totals", database="default")


@totals.on(PLACED)
def add_order(event: Envelope[OrderPlaced]) -> None:
    add_to_total(event.payload.customer, event.payload.amount_cents, event.time or timezone.now())
