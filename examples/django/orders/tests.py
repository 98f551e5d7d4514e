"""Run with `python -m django test examples.django.orders`. Redis is not needed."""

from django.test import TestCase

from consumer.testing import Rehearsal
from examples.django.orders.handlers import totals
from examples.django.orders.models import Total
from outbox.testing import capture


class OrdersTest(TestCase):
    def test_order_is_added_to_the_total(self) -> None:
        with capture() as events:
            self.client.post("/orders", {"customer": "ali", "amount_cents": 500})
        self.assertEqual([(event.type, event.key) for event in events], [("order.placed", "ali")])

        Rehearsal(totals).deliver(*events)  # delivers each event twice
        self.assertEqual(Total.objects.get(pk="ali").amount_cents, 500)
