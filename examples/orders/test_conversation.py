"""Follow orders through the three services: ``pytest examples/orders``. The fixtures start the servers."""

from datetime import timedelta

import pytest

from consumer.testing import Rehearsal
from examples.orders import events, orders, payments, stock
from examples.orders.gateway import Gateway, serve

CONSUMERS = orders.consumer, stock.consumer, payments.consumer


@pytest.fixture(autouse=True)
def database(outbox_engine, monkeypatch):
    """Give all services the test's database, with ten packs of tea."""
    for service in orders, stock, payments:
        service.Base.metadata.create_all(outbox_engine)
        monkeypatch.setitem(service.SessionLocal.kw, "bind", outbox_engine)
    with stock.SessionLocal.begin() as session:
        session.add(stock.Product(id="tea", available=10))


@pytest.fixture
def gateway(monkeypatch):
    gateway = Gateway()
    with serve(gateway) as url:
        monkeypatch.setattr(payments.gateway, "base_url", url)
        yield gateway


def place(quantity=2, card_token="valid"):
    order = orders.Order(id="A1", product="tea", quantity=quantity, card_token=card_token, amount_cents=300 * quantity)
    with orders.SessionLocal.begin() as session:
        orders.place(session, order)


def status():
    with orders.SessionLocal() as session:
        return session.get_one(orders.Order, "A1").status


def available():
    with stock.SessionLocal() as session:
        return session.get_one(stock.Product, "tea").available


def test_order_stays_paid_after_its_deadline(outbox_run, gateway):
    place(quantity=2)

    outbox_run(*CONSUMERS, follow=True)
    assert (status(), available(), gateway.cents) == ("paid", 8, {"A1": 600})

    outbox_run(*CONSUMERS, follow=True, advance=timedelta(minutes=16))
    assert (status(), available(), gateway.cents) == ("paid", 8, {"A1": 600})


def test_late_payment_is_refunded(outbox_run, gateway):
    place(quantity=2)

    outbox_run(orders.consumer, stock.consumer, follow=True)  # the payment service is down
    assert (status(), available()) == ("pending", 8)

    outbox_run(orders.consumer, stock.consumer, follow=True, advance=timedelta(minutes=16))
    assert (status(), available()) == ("cancelled", 10)

    outbox_run(orders.consumer, stock.consumer, payments.consumer, follow=True)
    assert (status(), available(), gateway.cents) == ("cancelled", 10, {"A1": 0})


@pytest.mark.parametrize("order", [{"card_token": "declined"}, {"quantity": 11}], ids=["declined", "out of stock"])
def test_refused_order_takes_nothing(outbox_run, gateway, order):
    place(**order)

    outbox_run(*CONSUMERS, follow=True)
    assert (status(), available(), gateway.cents) == ("cancelled", 10, {})


def test_cancellation_can_overtake_its_order():
    cancelled = events.ORDER_CANCELLED(events.Reason("not paid in time"), key="A1")
    placed = events.ORDER_PLACED(events.Item("tea", 2), key="A1")

    result = Rehearsal(stock.consumer).deliver(cancelled, placed, shuffled=False)
    assert (available(), result.recorded) == (10, [])
