"""The orders example's own tests, which pytest collects here, and the race that needs two workers."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text

from consumer.testing import envelope
from examples.orders import events, orders
from examples.orders.test_conversation import *  # noqa: F403  # the tests and their fixtures
from examples.orders.test_conversation import place, status
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

BLOCKED = text("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'")


def pay(session):
    received = events.PAYMENT_RECEIVED(events.Empty(), key="A1")
    orders.confirm(envelope(received, events.PAYMENT_RECEIVED), session)


def expire(session):
    overdue = events.ORDER_OVERDUE(events.Reason("not paid in time"), key="A1")
    orders.cancel(envelope(overdue, events.ORDER_OVERDUE), session)


@pytest.mark.parametrize(
    ("first", "second", "outcome", "recorded"),
    [(pay, expire, "paid", []), (expire, pay, "cancelled", ["order.cancelled", "order.paid_late"])],
)
def test_first_of_two_concurrent_handlers_decides(outbox_engine, outbox_events, first, second, outcome, recorded):
    def run_second():
        with orders.SessionLocal.begin() as session:
            second(session)

    def is_blocked():
        with outbox_engine.connect() as connection:
            return connection.scalar(BLOCKED)

    place()
    with ThreadPoolExecutor(1) as pool, orders.SessionLocal.begin() as session:
        first(session)
        session.flush()
        other = pool.submit(run_second)
        eventually(is_blocked)
    other.result()

    assert status() == outcome
    assert [event.type for event in outbox_events] == ["order.placed", "order.overdue", *recorded]
