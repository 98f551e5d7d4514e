"""`capture` and `Rehearsal` keep the `run_at` of a delayed event, which is delivered only when it is due."""

from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from consumer import Consumer
from consumer.testing import Rehearsal
from outbox import Event, context, record
from outbox.testing import capture

MINUTE = timedelta(minutes=1)


def event(name, run_at=None):
    return Event(topic="orders", type="step", key="o1", payload=name, run_at=run_at)


@pytest.fixture
def seen():
    return []


@pytest.fixture
def rehearsal(seen):
    orders = Consumer("orders", topics=["orders"])
    orders.on("step")(lambda event: seen.append(event.payload))
    return Rehearsal(orders)


def test_captured_event_waits_until_advances_add_up(rehearsal, seen):
    deadline = event("overdue", 15 * MINUTE)
    with capture() as events, Session(create_engine("sqlite://")) as session, context.bind(tenant="acme"):
        record(session, deadline, event("placed"))
        session.commit()
    assert [each.run_at for each in events] == [deadline.run_at, None]

    result = rehearsal.deliver(*events)
    assert [(each.event.id, each.reason) for each in result.waiting] == [(deadline.id, "delayed")]
    rehearsal.deliver(advance=14 * MINUTE)
    assert seen == ["placed"]

    result = rehearsal.deliver(*events, advance=MINUTE)
    assert (result.outcome(deadline), result.waiting) == ("applied", [])
    assert seen == ["placed", "overdue"]


def test_due_events_follow_the_others_in_the_order_of_their_times(rehearsal, seen):
    past = datetime(2020, 1, 1, tzinfo=UTC)
    events = event("second", 2 * MINUTE), event("past", past), event("first", MINUTE), event("now")
    assert rehearsal.deliver(*events, advance=2 * MINUTE).deliveries == {"applied": 4, "duplicate": 4}
    assert seen == ["now", "past", "first", "second"]


def test_delay_counts_from_the_advanced_time(rehearsal, seen):
    rehearsal.deliver(advance=60 * MINUTE)
    rehearsal.deliver(event("overdue", 15 * MINUTE), advance=14 * MINUTE)
    assert seen == []


def test_recorded_event_has_its_run_at():
    deadline = event("overdue", MINUTE)
    orders = Consumer("orders", topics=["orders"], database=create_engine("sqlite://"))
    orders.on("step")(lambda event, session: record(session, deadline))
    assert Rehearsal(orders).deliver(event("placed")).recorded == [deadline]


@pytest.mark.parametrize(("advance", "error"), [(60, TypeError), (-MINUTE, ValueError)])
def test_bad_advance_is_refused(rehearsal, advance, error):
    with pytest.raises(error, match="advance must"):
        rehearsal.deliver(advance=advance)
