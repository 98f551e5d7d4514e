"""A payload that does not match is left to a running worker with another payload type."""

import dataclasses
import logging
from typing import Literal

import pytest

from consumer import Consumer, Envelope, Order
from consumer.ledger.operator.inspection import summarize_failures
from consumer.processing.processor import Processor
from outbox.errors import AccessDenied, TransportUnavailable
from outbox.transport.workers import WorkerReport
from tests.support.wallet import APPLIED, DEAD, PARKED, RETRY, SOON, TOPIC, again, deliveries, entry


class Fleet:
    """The list of workers, and a processor for each."""

    def __init__(self, engine):
        self.engine = engine
        self.reports = {}
        self.applied = []
        self.reads = 0
        self.error = None

    def read(self):
        self.reads += 1
        if self.error:
            raise self.error
        return list(self.reports.values())

    def start(self, *statuses, name="ledger", type="changed", order=Order.ANY, batch=False, error=None, on_dead=None):
        change = dataclasses.make_dataclass("Change", [("status", Literal[statuses])])
        consumer = Consumer(name, topics=[TOPIC], retry=SOON)

        def handle(event: Envelope[change], session):
            if error:
                raise error
            self.applied.append(event.payload.status)

        def handle_batch(events: list[Envelope[change]], session):
            self.applied += [event.payload.status for event in events]

        if batch:
            consumer.on_batch(type, order=order)(handle_batch)
        else:
            consumer.on(type, order=order)(handle)
        if on_dead:
            consumer.on_dead(on_dead)
        worker = Processor(consumer, self.engine, workers=self)
        digests = consumer.handler_table.payload_digests()
        self.reports[worker] = WorkerReport(name, "", "", [TOPIC], 1, 0, 0, [], payloads=digests)
        return worker

    def poll(self, worker):
        """Wake and run the events that a worker would."""
        gateway = worker.gateway
        gateway.query(gateway.ledger.retries.wake_types, None, 100, self.reports[worker].payloads.values())
        outcomes = []
        while leased := gateway.lease(60, 100)[0]:
            outcomes += worker.process(leased)
        return outcomes


@pytest.fixture
def fleet(engine, database):
    return Fleet(engine)


def changes(*statuses):
    return deliveries(*(entry("changed", {"status": each}, version=n) for n, each in enumerate(statuses, 1)))


@pytest.mark.parametrize("options", [{}, {"batch": True}, {"type": "*"}], ids=["single", "batch", "catch-all"])
def test_newer_worker_applies_the_event(fleet, database, options):
    old = fleet.start("paid", **options)
    new = fleet.start("paid", "refunded", **options)
    assert old.process(changes("paid", "refunded", "paid")) == [APPLIED, PARKED, APPLIED]
    assert fleet.poll(old) == []
    assert fleet.poll(new) == [APPLIED]
    assert (database.waiting, database.dead, database.processed) == ({}, [], {"applied": 3})


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.KEY, Order.NEXT])
def test_key_keeps_its_order(fleet, database, order):
    old = fleet.start("paid", "sent", order=order)
    new = fleet.start("paid", "sent", "refunded", order=order)
    statuses = ["paid", "refunded", "sent", "refunded", "paid"]
    assert old.process(changes(*statuses)) == [APPLIED] + [PARKED] * 4
    assert fleet.poll(old) == []
    fleet.poll(new)
    assert (fleet.applied, database.waiting, database.dead) == (statuses, {}, [])


def test_healthy_events_do_not_read_the_list(fleet):
    assert fleet.start("paid").process(changes("paid")) == [APPLIED]
    assert fleet.reads == 0


def test_without_another_payload_type_it_is_dead_lettered_at_once(fleet, database, caplog):
    worker = fleet.start("paid")
    fleet.start("paid")
    fleet.start("paid", "refunded", name="other")
    fleet.start("paid", "refunded", type="other")
    assert worker.process(changes("refunded")) == [DEAD]
    assert database.dead == ["payload"]
    assert "consumer dead requeue ledger --reason payload" in caplog.text


@pytest.mark.long
def test_each_payload_type_gets_one_attempt(fleet, database):
    first, replica = fleet.start("paid"), fleet.start("paid")
    second, third = fleet.start("paid", "sent"), fleet.start("paid", "refunded")
    assert first.process(changes("lost")) == [PARKED]
    assert fleet.poll(replica) == []
    assert fleet.poll(second) == [PARKED]
    assert fleet.poll(first) == fleet.poll(second) == []
    assert fleet.poll(third) == [DEAD]
    assert (database.waiting, database.dead) == ({}, ["payload"])


@pytest.mark.long
def test_event_is_dead_lettered_when_the_newer_worker_has_gone(fleet, database):
    def pass_a_minute():
        database.connection.execute("UPDATE message_failures SET last_failed_at = now() - interval '1 minute'")

    old, new = fleet.start("paid"), fleet.start("paid", "refunded")
    assert old.process(changes("refunded")) == [PARKED]
    pass_a_minute()
    assert fleet.poll(old) == [PARKED]
    assert fleet.poll(old) == []
    del fleet.reports[new]
    pass_a_minute()
    assert fleet.poll(old) == [DEAD]
    assert database.dead == ["payload"]


@pytest.mark.long
def test_repeated_leases_keep_the_deadline(fleet, database):
    old = fleet.start("paid")
    fleet.start("paid", "refunded")
    old.process(changes("refunded"))
    row = "SELECT give_up_at, attempts, starts, causes FROM message_failures"
    before = database.one(row)
    for _ in range(10):
        assert again(old, database) == [PARKED]
    assert database.one(row) == before
    database.connection.execute("UPDATE message_failures SET give_up_at = now()")
    assert again(old, database) == [DEAD]
    assert database.dead == ["payload"]


def test_retry_returns_to_the_newer_worker_with_its_attempts(fleet, database):
    old, failing = fleet.start("paid"), fleet.start("paid", "refunded", error=ValueError())
    assert failing.process(changes("refunded")) == [RETRY]
    assert again(old, database) == [PARKED]
    assert database.one("SELECT attempts FROM message_failures") == 1
    assert fleet.poll(fleet.start("paid", "refunded")) == [APPLIED]


def test_decided_dead_letter_is_not_parked_again(fleet, database):
    reasons = []
    old = fleet.start("paid", on_dead=lambda event, failure, session: reasons.append(failure.reason))
    assert old.process(changes("refunded")) == [RETRY]
    fleet.start("paid", "refunded")
    assert again(old, database) == [DEAD]
    assert reasons == ["payload"]


@pytest.mark.parametrize(("error", "outcome"), [(TransportUnavailable, PARKED), (AccessDenied, DEAD)])
def test_only_an_outage_of_redis_postpones_the_decision(fleet, database, error, outcome):
    worker = fleet.start("paid")
    fleet.error = error("", "")
    assert worker.process(changes("refunded")) == [outcome]
    fleet.error = None
    again(worker, database)
    assert database.dead == ["payload"]


def test_log_and_status_name_the_payload(fleet, database, caplog):
    old = fleet.start("paid")
    fleet.start("paid", "refunded")
    old.process(changes("refunded", "refunded"))
    assert [(each.levelno, each.action) for each in caplog.records] == [(logging.WARNING, "no_handler")]
    [summary] = summarize_failures(database.connection, "public", "ledger")
    assert (summary.state, summary.cause, summary.count) == ("parked", "payload", 2)
    stored = str(database.one("SELECT error, causes FROM message_failures"))
    assert "payload.status" in stored
    assert "refunded" not in stored + caplog.text
