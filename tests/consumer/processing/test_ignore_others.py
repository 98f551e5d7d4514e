"""``ignore("*")`` skips the types that have no handler."""

import uuid
from dataclasses import replace

import pytest
import sqlalchemy

from consumer import Consumer, Order
from consumer.ledger.roles import HANDLING
from consumer.operations.startup import log_handlers
from consumer.processing.outcomes import APPLIED, DEAD, DUPLICATE, IGNORED, PARKED, RETRY
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from outbox import Event, EventType
from outbox.errors import AccessDenied, SettingsError, TransportUnavailable
from outbox.transport.workers import WorkerReport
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


@pytest.mark.long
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
    app.on("unnumbered")(handle)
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


class Fleet:
    """The list of workers, and a processor for each."""

    def __init__(self, bank):
        self.bank = bank
        self.reports = {}
        self.applied = []
        self.reads = 0
        self.error = None
        self.incomplete_seconds = 0

    def survey(self):
        self.reads += 1
        if self.error:
            raise self.error
        return list(self.reports.values()), self.incomplete_seconds

    def note_outage(self):
        pass

    def start(self, *types, order=Order.ANY, name="bank", topic="bank", handler=None):
        app = Consumer(name, topics=[topic])
        app.ignore("*")
        for type in types:
            app.on(type, order=order)(handler or (lambda event, session: self.applied.append(event.version)))
        worker = Processor(app, self.bank.engine(), workers=self)
        digests = app.handler_table.payload_digests()
        self.reports[worker] = WorkerReport(name, "", "", [topic], 1, 0, 0, [], payloads=digests)
        return worker

    def poll(self, worker):
        """Wake and run the events that a worker would."""
        gateway = worker.gateway
        gateway.query(gateway.ledger.retries.wake_types, None, 100)
        gateway.query(gateway.ledger.key_backlog.sweep)
        outcomes = []
        while leased := gateway.lease(60, 100)[0]:
            outcomes += worker.process(leased)
        return outcomes


@pytest.fixture
def fleet(bank):
    return Fleet(bank)


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.ANY, Order.KEY, Order.NEXT])
def test_type_that_a_newer_worker_handles_is_left_to_it(bank, fleet, order):
    old = fleet.start("a", order=order)
    new = fleet.start("a", "b", order=order)
    outcomes = old.process([delivery(type, version=n) for n, type in enumerate("acba", 1)])
    assert outcomes == [APPLIED, IGNORED, PARKED, APPLIED if order is Order.ANY else PARKED]
    assert fleet.poll(old) == [PARKED]
    fleet.poll(new)
    assert fleet.applied == ([1, 4, 3] if order is Order.ANY else [1, 3, 4])
    assert bank.rows("TABLE message_failures") == []


@pytest.mark.long
def test_retry_of_a_newer_worker_is_left_to_it(bank, fleet):
    old = fleet.start("a")
    assert old.process([delivery("c")]) == [IGNORED]  # it has just read the list
    new = fleet.start("a", "b", handler=lambda event, session: 1 / (event.attempt - 1) and None)
    assert new.process([delivery("b")]) == [RETRY]
    assert bank.retry(old) == [PARKED]
    fleet.error = TransportUnavailable("down", "unreachable")
    assert fleet.poll(old) == [PARKED]
    assert fleet.poll(new) == [APPLIED]


def test_event_is_skipped_once_no_worker_handles_it(bank, fleet):
    worker = fleet.start("a")
    stopped = fleet.start("a", "b")
    fleet.start("b", name="other")
    fleet.start("b", topic="stock")
    assert worker.process([delivery("b")]) == [PARKED]
    del fleet.reports[stopped]
    assert fleet.poll(worker) == [IGNORED]
    assert bank.rows("TABLE message_failures") == []


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.ANY, Order.KEY, Order.NEXT])
def test_nothing_is_skipped_while_the_list_may_lack_a_worker(bank, fleet, order, caplog):
    fleet.incomplete_seconds = 15
    old = fleet.start("a", order=order)
    outcomes = old.process([delivery(type, version=n) for n, type in enumerate("acba", 1)])
    assert outcomes[:3] == [APPLIED, RETRY, RETRY]
    assert fleet.poll(old) == []
    assert [record for record in caplog.records if record.levelname != "DEBUG"] == []

    new = fleet.start("a", "b", order=order)
    fleet.incomplete_seconds = 0
    bank.retry(old)
    fleet.poll(old)
    fleet.poll(new)
    assert fleet.applied == ([1, 4, 3] if order is Order.ANY else [1, 3, 4])
    assert bank.rows("TABLE message_failures") == bank.rows("TABLE dead_letters") == []


@pytest.mark.parametrize(
    ("error", "outcome"),
    [(TransportUnavailable("down", "unreachable"), RETRY), (AccessDenied("no", "NOPERM"), IGNORED)],
)
def test_unreadable_list_postpones_an_event_if_waiting_can_help(fleet, error, outcome):
    fleet.error = error
    assert fleet.start("a").process([delivery("b")]) == [outcome]


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.ANY, Order.KEY])
def test_retry_that_a_rollback_skips_can_be_replayed(bank, fleet, order):
    paid = delivery("b", version=1)
    faulty = fleet.start("a", "b", order=order, handler=lambda event, session: 1 / 0)
    assert faulty.process([paid]) == [RETRY]
    del fleet.reports[faulty]
    assert bank.retry(fleet.start("a", order=order)) == [IGNORED]
    assert bank.rows("TABLE processed_messages") == []
    assert fleet.start("a", "b", order=order).process([paid, paid]) == [APPLIED, DUPLICATE]
    assert fleet.applied == [1]


def test_skipped_step_that_has_waited_keeps_its_ledger_row(bank, fleet):
    worker = fleet.start("a", order=Order.NEXT)
    assert worker.process([delivery("b", version=2), delivery("a", version=1)]) == [PARKED, APPLIED]
    assert fleet.poll(worker) == [IGNORED]
    assert bank.column("SELECT count(*) FROM processed_messages") == [2]


def test_role_that_cannot_delete_ledger_rows_still_finishes_a_skipped_event(bank, fleet):
    worker = fleet.start("a")
    stopped = fleet.start("a", "b")
    assert worker.process([delivery("b")]) == [PARKED]
    del fleet.reports[stopped]
    role = f"handling_{uuid.uuid4().hex}"
    bank.connection.execute(f"CREATE ROLE {role}")
    try:
        for table, privileges in HANDLING.items():
            bank.connection.execute(f"GRANT {privileges} ON {table} TO {role}")
        engine = bank.engine()
        sqlalchemy.event.listen(engine, "connect", lambda raw, _: (raw.execute(f"SET ROLE {role}"), raw.commit()))
        assert bank.retry(Processor(consumer(topics=["bank"]), engine)) == [IGNORED]
    finally:
        bank.connection.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
    assert bank.rows("TABLE message_failures") == []


def test_list_of_workers_is_not_read_for_each_fetch(fleet, monkeypatch):
    monkeypatch.setattr("consumer.processing.failures.other_handlers._LIST_SECONDS", 3600)
    worker = fleet.start("a")
    worker.process([delivery("a")])
    assert fleet.reads == 0
    for _ in range(3):
        worker.process([delivery("b")])
    assert fleet.reads == 1


def test_excludes_a_catch_all_handler():
    with pytest.raises(SettingsError, match="is ignored"):
        consumer(topics=["bank"]).on("*")(handle)
    app = Consumer("bank", topics=["bank"])
    app.on("*")(handle)
    with pytest.raises(SettingsError, match="already has a handler"):
        app.ignore("*")


def test_is_refused_beside_a_handler_that_looks_like_a_pattern():
    with pytest.raises(SettingsError, match="is not a pattern"):
        Rehearsal(consumer(handled="order.*", topics=["bank"]))
    app = consumer(handled=EventType("bank", "order.*", int))
    app.ignore("*.paid")
    assert outcomes(app, event("order.*"), event("order.paid")) == ["applied", "ignored"]


def test_is_refused_until_a_handler_is_registered():
    app = Consumer("bank", topics=["bank"])
    app.ignore("*")
    with pytest.raises(SettingsError, match="has no handlers"):
        Rehearsal(app)
    app.on(A)(handle)
    assert outcomes(app, event("a"), event("b")) == ["applied", "ignored"]


def test_a_consumer_without_handlers_can_ignore_named_types():
    app = Consumer("bank", topics=["bank"])
    app.ignore("a")
    assert outcomes(app, event("a")) == ["ignored"]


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
