"""The service's tables."""

from django.db import models


class Order(models.Model):
    """A customer's order."""

    customer = models.CharField(max_length=100)
    amount_cents = models.PositiveBigIntegerField()


class Total(models.Model):
    """The sum of a customer's orders."""

    customer = models.CharField(max_length=100, primary_key=True)
    amount_cents = models.PositiveBigIntegerField()
    last_order_at = models.DateTimeField()
