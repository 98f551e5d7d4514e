"""The verdicts of a reconciliation, as tables of facts. The neighboring tests read such facts from real servers."""

import uuid
from datetime import UTC, datetime, timedelta

import pytest

from consumer import Consumer, Order
from consumer.ledger.schedules import tick_id
from consumer.operations.reconcile import (
    Found,
    Unapplied,
    Unmatched,
    classify_unapplied,
    classify_unmatched,
    reused_ids,
)
from outbox.store import Recorded
from outbox.store.reconciliation import RepeatedEvent
from tests.support.relay_harness import note

ID = uuid.UUID("5f0c1b1e-7c1d-4a0e-9a55-0d6f1c2b3a49")
NOW = datetime(2030, 1, 1, tzinfo=UTC)
BEFORE = NOW - timedelta(seconds=1)
AFTER = NOW + timedelta(seconds=1)


@pytest.mark.parametrize(
    ("created_at", "run_at", "facts", "expected"),
    [
        (BEFORE, None, {}, "missing"),
        (AFTER, None, {}, "missing"),
        (BEFORE, None, {"is_acknowledged": False}, "late"),
        (BEFORE, AFTER.isoformat(), {}, "late"),
        (BEFORE, BEFORE.isoformat(), {"is_acknowledged": False}, "late"),
        (BEFORE, BEFORE.isoformat(), {}, "missing"),
        (BEFORE, "tomorrow", {}, "missing"),
        (BEFORE, "2031-01-01T00:00:00", {}, "missing"),  # no time zone
        (AFTER, None, {"is_stale": True}, "stale"),
        (AFTER, None, {"is_before_start": True}, "before_start"),
        (AFTER, None, {"was_processed_earlier": True}, "recorded_again"),
    ],
)
def test_unapplied_event(created_at, run_at, facts, expected):
    event = Recorded(ID, 1, "placed", created_at, run_at, "orders", None)
    absent = Unapplied(event, is_stale=False, was_processed_earlier=False, is_before_start=False, is_acknowledged=True)
    assert classify_unapplied(absent._replace(**facts), NOW) == expected


@pytest.mark.parametrize(
    ("facts", "unchecked_outboxes", "expected"),
    [
        ({}, [], "extra"),
        ({}, [""], "unchecked"),
        ({"is_in_an_outbox": True}, ["eu"], "explained"),
        ({"is_in_an_outbox": True, "recorded_by": 999}, [], "explained"),
        ({"recorded_by": 1000}, [], "older"),
        ({"recorded_by": 999}, ["eu"], "older"),
        ({"id": tick_id("clerk", "digest", NOW)}, [], "explained"),
        ({"id": tick_id("other", "digest", NOW)}, [], "extra"),
        ({"id": uuid.UUID("ffffffff-ffff-7fff-bfff-ffffffffffff")}, [], "extra"),  # beyond the range of datetime
    ],
)
def test_unmatched_ledger_row(facts, unchecked_outboxes, expected):
    clerk = Consumer("clerk", queues=["jobs"])
    clerk.periodic(every=timedelta(days=1), type="digest")(note)
    row = Unmatched(ID, recorded_by=1001, is_in_an_outbox=False, retained_since=1000)
    assert classify_unmatched(clerk, row._replace(**facts), unchecked_outboxes) == expected


EVENT = RepeatedEvent(ID, "orders", "placed", "a", 1, b"digest", is_in_period=True)
EARLIER = {"is_in_period": False}
JOB = {"topic": "queue/jobs"}


def is_reused(consumer, copies, was_processed_earlier):
    """Judge the outbox rows of one ID, each given by how it differs from `EVENT`."""
    recorded_again = Found()
    if was_processed_earlier:
        recorded_again.add(ID)
    reused = list(reused_ids(consumer, [EVENT._replace(**copy) for copy in copies], recorded_again))
    assert reused in ([], [ID])
    return bool(reused)


@pytest.mark.parametrize(
    ("copies", "was_processed_earlier", "expected"),
    [
        ([{}, {}], False, False),
        ([{}, {"topic": "billing"}], False, True),
        ([{}, {"type": "paid"}], False, True),
        ([{}, {"key": None}], False, True),
        ([{}, {"version": 2}], False, True),
        ([{}, {}, {"digest": b"other"}], False, True),
        ([{"type": "viewed"}, {}], False, False),  # ignored
        ([{"type": "packed"}, {}], False, True),  # ignored, but a step has a ledger row
        ([EARLIER, {}], True, False),
        ([EARLIER, {"type": "paid"}], True, True),
        ([EARLIER, EARLIER | {"type": "paid"}, {"type": "viewed"}], False, False),
        ([], True, True),  # the first event has expired
        ([{}, {}], True, True),
    ],
)
def test_reused_event_id(copies, was_processed_earlier, expected):
    shop = Consumer("shop", topics=["orders", "billing"])
    shop.on("placed")(note)
    shop.on("paid")(note)
    shop.ignore("viewed")
    shop.ignore("packed", order=Order.NEXT)
    assert is_reused(shop, copies, was_processed_earlier) == expected


@pytest.mark.parametrize(
    ("copies", "was_processed_earlier", "expected"),
    [
        ([JOB, JOB | {"digest": b"other"}], False, False),
        ([JOB, JOB | {"type": "paid"}], False, True),
        ([], True, False),
    ],
)
def test_jobs_differ_only_by_their_task(copies, was_processed_earlier, expected):
    clerk = Consumer("clerk", queues=["jobs"])
    clerk.job("placed")(note)
    clerk.job("paid")(note)
    assert is_reused(clerk, copies, was_processed_earlier) == expected
