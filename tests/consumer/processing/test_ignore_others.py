"""``ignore("*")`` skips the types that have no handler."""

from dataclasses import replace

import pytest

from consumer import Consumer, Order
from consumer.operations.startup import log_handlers
from consumer.processing.outcomes import APPLIED, DEAD, IGNORED, PARKED
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from outbox import Event, EventType
from outbox.errors import SettingsError
from tests.support.bank import delivery
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually, run_steps

A = EventType("bank", "a", int)


def handle(event, session):
    pass


def consumer(order=Order.ANY, handled=A, **options):
    app = Consumer("bank", **options)
    app.ignore("*")
    app.on(handled, order=order)(handle)
    return app


def outcomes(app, *events):
    result = Rehearsal(app).deliver(*events, times=1, shuffled=False, strict=False)
    return [result.outcome(event) for event in events]


def event(type, version=None, topic="bank", key="k"):
    return Event(topic=topic, type=type, key=key, version=version, payload=1)


@pytest.mark.parametrize("order", [Order.ANY, Order.KEY, Order.LATEST])
@pytest.mark.parametrize("handled", [A, "a"], ids=["declaration", "string"])
def test_other_types_are_skipped_and_leave_nothing(bank, caplog, order, handled):
    app = consumer(order, handled, topics=["bank"])
    deliveries = [delivery("b", 1, version=7), delivery("*", 1, key=None), delivery("a", 1, version=9)]
    assert Processor(app, bank.engine()).process(deliveries) == [IGNORED, IGNORED, APPLIED]
    assert bank.column("SELECT count(*) FROM processed_messages") == [1]
    assert (app.ignores("a"), app.ignores("b"), caplog.records) == (False, True, [])


def test_handled_type_still_fails(bank):
    assert Processor(consumer(), bank.engine()).process([delivery("a", "text")]) == [DEAD]


def test_sequence_counts_skipped_versions_in_any_order(bank):
    processor = Processor(consumer(Order.NEXT), bank.engine())
    assert processor.process([delivery("a", 1, version=3), delivery("b", version=2)]) == [PARKED, PARKED]
    assert processor.process([delivery("c", version=1)]) == [IGNORED]
    done = []
    while due := processor.gateway.lease(60, 10)[0]:
        done += processor.process(due)
    assert sorted(done) == [APPLIED, IGNORED]


def test_unnumbered_events_are_no_steps_but_have_the_ledger_rows_that_a_backfill_expects(bank):
    app = consumer(Order.NEXT)
    unnumbered = [delivery("b"), delivery("b", key=None), delivery("b", version=0)]
    processed = Processor(app, bank.engine()).process([*unnumbered, delivery("a", 1, version=1)])
    assert processed == [IGNORED, IGNORED, IGNORED, APPLIED]
    assert app.handler_table.leaves_ledger_row("bank", "b")
    assert bank.column("SELECT count(*) FROM processed_messages") == [4]


def test_named_type_and_other_topic_stay_outside_the_sequence():
    app = consumer(Order.NEXT)
    app.ignore("b", EventType("stock", "counted", int))
    events = [event("b", 1), event("c", 5, topic="stock"), event("a", 1)]
    assert outcomes(app, *events) == ["ignored", "ignored", "applied"]


def test_sequence_of_a_string_needs_a_known_topic():
    events = [event("b", 1), event("a", 2)]
    assert outcomes(consumer(Order.NEXT, "a", topics=["bank"]), *events) == ["ignored", "applied"]
    app = consumer(Order.NEXT, "a", topics=["bank", "stock"])
    with pytest.raises(SettingsError, match="any of its topics"):
        Rehearsal(app)
    app.ignore("*", order=Order.NEXT)
    assert outcomes(app, *events, event("c")) == ["ignored", "applied", "ignored"]


def test_stated_order_counts_steps_without_a_handler_of_the_sequence():
    app = Consumer("bank", topics=["bank"])
    app.ignore("*", order=Order.NEXT)
    assert outcomes(app, event("b", 1), event("b", 3), event("b")) == ["ignored", "parked", "ignored"]


@pytest.mark.long
def test_parked_event_is_discarded_and_releases_its_key(bank, start):
    app = Consumer("bank")
    app.on(A, order=Order.KEY)(handle)
    assert Processor(app, bank.engine()).process([delivery("b"), delivery("a", 1)]) == [PARKED, PARKED]
    app.ignore("*")
    worker = start(app, MemoryTransport())
    eventually(lambda: worker.run_once().get(APPLIED))
    assert bank.rows("TABLE message_failures") == []


@pytest.mark.long
def test_waiting_event_of_another_releases_topic_is_kept(bank, start):
    processor = Processor(consumer(), bank.engine())
    assert processor.process([replace(delivery("b"), stream="stock")]) == [PARKED]
    assert not any(run_steps(start(consumer(), MemoryTransport()), 5))
    assert bank.retry(processor) == [PARKED]


def test_excludes_a_catch_all_handler():
    with pytest.raises(SettingsError, match="is ignored"):
        consumer(topics=["bank"]).on("*")(handle)
    app = Consumer("bank", topics=["bank"])
    app.on("*")(handle)
    with pytest.raises(SettingsError, match="already has a handler"):
        app.ignore("*")


def test_is_refused_for_queues():
    app = Consumer("mailer", queues=["mail"])
    with pytest.raises(SettingsError, match="only to topics"):
        app.ignore("*")
    app.ignore("retired")
    assert app.types == ["retired"]


def test_rehearsal_still_reports_a_misspelled_topic():
    with pytest.raises(AssertionError, match="did you mean topic 'bank'"):
        Rehearsal(consumer()).deliver(event("a"), event("a", topic="banks"))


def test_is_logged_at_startup(caplog):
    caplog.set_level("INFO", "consumer")
    log_handlers([consumer()])
    assert "ignores every other type" in caplog.text
