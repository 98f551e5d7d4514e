"""`Order.NEXT` with ignored types, skipped versions and consumers that join late."""

import pytest

from consumer import Consumer, Order
from consumer.testing import Rehearsal
from outbox import Event
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.diagnostics.read.ledger import stored_consumers
from outbox.errors import SettingsError
from tests.consumer.processing.versions.catalog import NEXT, SHARED, change
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually
from tests.support.wallet import TOPIC


def run_until(worker, condition):
    def step():
        worker.run_once()
        return condition()

    eventually(step)


@pytest.mark.long
def test_ignored_type_counts_as_a_step_when_asked(catalog, caplog):
    catalog.deploy(NEXT)
    catalog.consumer.ignore("renamed", order=Order.NEXT)
    first = change(1)
    step = change(2, "renamed")
    assert catalog.deliver(change(3), step, first) == ["parked", "parked", "applied"]
    catalog.run_due()
    assert catalog.deliver(step, change(4, "renamed"), change(5)) == ["duplicate", "ignored", "applied"]
    assert catalog.applied == [1, 3, 5]
    assert caplog.messages == []


def test_ignored_type_is_not_counted_unasked(catalog):
    catalog.deploy(NEXT)
    catalog.consumer.ignore("renamed")
    assert catalog.deliver(change(1, "renamed"), change(1)) == ["ignored", "applied"]


def test_step_without_a_version_is_dead_lettered(catalog):
    catalog.deploy(NEXT)
    catalog.consumer.ignore("renamed", order=Order.NEXT)
    catalog.deliver(change(None, "renamed"))
    assert catalog.database.dead == ["no_version"]


def test_step_whose_commit_was_lost_runs_again(catalog):
    catalog.deploy(NEXT)
    catalog.consumer.ignore("renamed", order=Order.NEXT)
    items = catalog.processor.run([change(1, "renamed")])
    catalog.sql("DELETE FROM processed_messages; DELETE FROM entity_versions")
    catalog.processor.run_items(items)
    assert catalog.deliver(change(2)) == ["applied"]


def test_rehearsal_counts_steps():
    consumer = Consumer("audit", topics=["customers"])
    consumer.on("changed", order=Order.NEXT)(lambda event: None)
    consumer.ignore("renamed", order=Order.NEXT)
    types = enumerate(["changed", "renamed", "changed"], 1)
    events = [Event(topic="customers", type=type, key="c1", version=version, payload={}) for version, type in types]
    assert Rehearsal(consumer).deliver(*events, seed=1).outcomes == {"applied": 2, "ignored": 1}


@pytest.mark.parametrize(("source", "order"), [("topics", Order.LATEST), ("topics", "next"), ("queues", Order.NEXT)])
def test_ignore_refuses_an_order_that_it_cannot_keep(source, order):
    with pytest.raises(SettingsError, match="Order.NEXT"):
        Consumer("audit", **{source: ["customers"]}).ignore("renamed", order=order)


@pytest.mark.long
def test_report_names_the_awaited_version_and_the_usual_causes(catalog):
    catalog.deploy(NEXT)
    catalog.deliver(change(1), change(4))
    catalog.time_out(4)
    assert catalog.run_due() == ["dead"]
    error = catalog.database.one("SELECT error FROM dead_letters")
    [problem] = consumer_problems(stored_consumers(catalog.database.connection, "public")["ledger"])
    assert "version 2 " in error
    for text in (error, problem.do):
        assert "Order.NEXT" in text
        assert "Order.KEY" in text


@pytest.mark.long
def test_overdue_successors_wait_for_a_requeued_predecessor(catalog):
    catalog.deploy(NEXT)
    catalog.deliver(change(41), change(42), change(43))
    catalog.time_out(41)
    catalog.run_due()
    catalog.time_out(42, 43)
    catalog.requeue(past_gap=True)
    catalog.run_due()
    assert catalog.applied == [41, 42, 43]


@pytest.mark.long
def test_overdue_successor_waits_for_a_woken_predecessor(catalog):
    catalog.deploy(NEXT)
    first = change(1)
    catalog.deliver(change(2), change(3))
    catalog.time_out(3)
    catalog.deliver(first)
    assert catalog.run_due() == ["parked", "applied", "applied"]


@pytest.mark.long
def test_events_behind_one_missing_version_all_time_out(catalog):
    catalog.deploy(NEXT)
    catalog.deliver(change(2), change(3))
    catalog.time_out(3)
    catalog.time_out(2)
    assert catalog.run_due() == ["dead", "dead"]


@pytest.mark.long
def test_skipped_versions_stay_stale(catalog):
    catalog.deploy(NEXT)
    catalog.deliver(change(1))
    late = change(2)
    for version in (3, 5):
        catalog.deliver(change(version))
        catalog.time_out(version)
        catalog.run_due()
        catalog.requeue(past_gap=True)
        catalog.run_due()
    assert catalog.deliver(late) == ["stale"]
    assert catalog.reported_keys == []
    assert catalog.deliver(change(4), change(3)) == ["stale", "dead"]
    assert catalog.reported_keys == ["lamp"], "version 4 was recorded after version 5"


@pytest.mark.long
def test_switch_to_key_order_releases_parked_events_before_new_ones(catalog, start):
    catalog.deploy(NEXT)
    catalog.deliver(change(42), change(41))
    catalog.deploy({"order": Order.KEY})
    transport = MemoryTransport()
    transport.add(TOPIC, change(43).fields)
    run_until(start(catalog.consumer, transport), lambda: len(catalog.applied) == 3)
    assert catalog.applied == [41, 42, 43]


@pytest.mark.long
def test_switch_to_key_order_keeps_the_place_of_an_event_that_timed_out(catalog, start):
    catalog.deploy(NEXT)
    catalog.deliver(change(41), change(42))
    catalog.time_out(41)
    catalog.run_due()
    catalog.deploy({"order": Order.KEY})
    worker = start(catalog.consumer, MemoryTransport(), check_seconds=0.05)
    run_until(worker, lambda: catalog.database.waiting == {"key_blocked": 1})
    catalog.requeue()
    run_until(worker, lambda: len(catalog.applied) == 2)
    assert catalog.applied == [41, 42]


@pytest.mark.long
def test_switch_to_latest_releases_only_the_types_that_left_the_sequence(catalog, start):
    catalog.deploy(NEXT)
    catalog.deliver(change(41), change(42, "deleted"))
    untouched = "SELECT xmin::text FROM message_failures WHERE version = 42"
    before = catalog.database.one(untouched)
    catalog.deploy(SHARED, types=["updated"])
    catalog.consumer.on("deleted", **NEXT)(catalog.handle)
    run_until(start(catalog.consumer, MemoryTransport()), lambda: catalog.applied == [41])
    assert catalog.database.one(untouched) == before


@pytest.mark.long
def test_switch_to_key_order_keeps_a_retry_before_its_parked_successor(catalog, start):
    catalog.deploy(NEXT)
    catalog.fail_once(change(1))
    catalog.sql("UPDATE message_failures SET next_attempt_at = now() + interval '1 hour'")
    catalog.deliver(change(2, "deleted"))
    catalog.deploy({"order": Order.KEY})
    worker = start(catalog.consumer, MemoryTransport())
    run_until(worker, lambda: "gap" not in catalog.database.waiting)
    catalog.database.let_go()
    run_until(worker, lambda: len(catalog.applied) == 2)
    assert catalog.applied == [1, 2]
