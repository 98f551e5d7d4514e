"""Long groups with ``Consumer(database=…)``: prepared ledger inserts, and consecutive calls on the event loop."""

import asyncio
import contextvars
import threading
import uuid

import psycopg
import pytest
from sqlalchemy import event as events
from sqlalchemy import text

from consumer import Order
from consumer.processing.lending.transactions import WorkerTransactions
from consumer.processing.outcomes import APPLIED, DUPLICATE, RETRY, STALE
from consumer.processing.processor import Processor
from tests.consumer.processing.application import Application
from tests.support.bank import delivery

PREPARED = text(r"SELECT count(*) FROM pg_prepared_statements WHERE name LIKE 'consumer\_%'")
EXECUTIONS = text(
    "SELECT sum(generic_plans + custom_plans) FROM pg_prepared_statements "
    "WHERE from_sql AND statement LIKE '%processed_messages%'"
)
NUMBERS = list(range(12))


def started(app, then=lambda event: None, *, prepare_threshold=5, order=Order.ANY, **options):
    """Return a processor whose handler adds a note."""

    def handler(event):
        app.add_note(event.payload)
        then(event)

    consumer = app.consumer()
    consumer.on("note", order=order, **options)(app.adapted(handler))
    processor = Processor(consumer, app.bank.engine(prepare_threshold))
    app.bank.callback(processor.close)
    processor.process([delivery("note", -1, key="first", version=1)])
    app.bank.connection.execute("DELETE FROM notes")
    return processor


def notes():
    return [delivery("note", n) for n in NUMBERS]


def count_prepared(app, counts):
    def count(_event):
        with app.Session() as session:
            counts.append(session.scalar(PREPARED))

    return count


def prepared_in_chain(app):
    """Return how many statements a chain prepares. Only psycopg reads the insert's result without a second one."""
    return 2 if app.driver in ("psycopg2", "asyncpg") else 1


@pytest.mark.long
@pytest.mark.parametrize("prepare_threshold", [5, None])
def test_long_groups_share_prepared_statements_if_the_consumer_prepares_its_own(app, prepare_threshold):
    expected = prepared_in_chain(app) if prepare_threshold else 0
    counts = []
    processor = started(app, count_prepared(app, counts), prepare_threshold=prepare_threshold)
    reconnects = []
    events.listen(app.engine, "invalidate", lambda *arguments: reconnects.append(arguments))
    for _ in range(2):
        assert processor.process(notes()) == [APPLIED] * len(NUMBERS)
        assert (counts[-1], reconnects) == (expected, [])
    assert counts[1] == 0  # a short group would gain nothing


@pytest.mark.long
def test_prepared_inserts_recognize_duplicates_and_stale_versions(app):
    stale = delivery("note", "stale", key="first", version=1)
    processor = started(app, order=Order.LATEST)
    fresh = [delivery("note", n, key=f"it's $1 %s \\ {n}", version=2) for n in NUMBERS]
    assert processor.process(fresh[-1:]) == [APPLIED]
    assert processor.process([*fresh[:-1], stale, fresh[-1]]) == [*[APPLIED] * 11, STALE, DUPLICATE]
    assert sorted(map(int, app.bank.notes)) == NUMBERS


@pytest.mark.long
def test_a_handler_that_deallocates_statements_runs_once_and_ends_their_use(app):
    calls, counts = [], []

    def deallocate(event):
        calls.append(event.payload)
        count_prepared(app, counts)(event)
        if event.payload == 8:
            with app.engine.begin() as connection:
                names = connection.scalars(text("SELECT name FROM pg_prepared_statements WHERE from_sql")).all()
                for name in names:
                    connection.execute(text(f"DEALLOCATE {name}"))

    processor = started(app, deallocate)
    for _ in range(2):
        assert processor.process(notes()) == [APPLIED] * len(NUMBERS)
    assert calls[1:] == list(map(int, app.bank.notes)) == NUMBERS * 2
    assert (max(counts[:10]), max(counts[10:])) == (prepared_in_chain(app), 0)


@pytest.mark.long
def test_a_failure_in_a_long_group_affects_only_its_event(app):
    def fail(event):
        if event.payload == 6:
            with app.Session.begin() as session:
                session.execute(text("SELECT 1 / 0"))

    assert started(app, fail).process(notes() + notes()[:6]) == [*[APPLIED] * 6, RETRY, *[APPLIED] * 11]


def apply_singly(processor, numbers=NUMBERS):
    return [outcome for number in numbers for outcome in processor.process([delivery("note", number)])]


def record_errors(monkeypatch):
    """Return a list of the SQLSTATEs that the consumer's statements get on the application's connections."""
    states = []
    call = WorkerTransactions._call

    def recording(*arguments):
        try:
            return call(*arguments)
        except psycopg.Error as error:
            states.append(error.sqlstate)
            raise

    monkeypatch.setattr(WorkerTransactions, "_call", recording)
    return states


@pytest.mark.long
@pytest.mark.parametrize(("prepare_threshold", "expected"), [(5, 2), (None, 0)])
def test_lone_events_share_prepared_statements_if_the_consumer_prepares_its_own(app, prepare_threshold, expected):
    counts = []
    processor = started(app, count_prepared(app, counts), prepare_threshold=prepare_threshold)
    assert apply_singly(processor) == [APPLIED] * len(NUMBERS)
    assert (counts[1], counts[-1]) == (0, expected)


@pytest.mark.long
def test_a_group_plans_no_insert_once_its_connection_has_prepared_them(app):
    executions = []

    def count(_event):
        with app.Session() as session:
            executions.append(session.scalar(EXECUTIONS))

    processor = started(app, count)
    apply_singly(processor)
    before = executions[-1]
    executions.clear()
    assert processor.process(notes()) == [APPLIED] * len(NUMBERS)
    assert executions == [before + 1 + number for number in NUMBERS]


@pytest.mark.long
def test_a_group_runs_once_if_its_first_handler_deallocates_the_connections_statements(app):
    calls = []

    def deallocate(event):
        calls.append(event.payload)
        if event.payload == "first":
            with app.engine.begin() as connection:
                for name in connection.scalars(text("SELECT name FROM pg_prepared_statements WHERE from_sql")).all():
                    connection.execute(text(f"DEALLOCATE {name}"))

    processor = started(app, deallocate)
    apply_singly(processor)
    calls.clear()
    assert processor.process([delivery("note", "first"), *notes()]) == [APPLIED] * (1 + len(NUMBERS))
    assert calls == ["first", *NUMBERS]
    assert len(app.bank.notes) == 1 + 2 * len(NUMBERS)


@pytest.mark.long
def test_lone_event_starts_again_once_if_its_statement_was_deallocated(app, monkeypatch):
    def deallocate(event):
        if event.payload >= 6:
            with app.engine.begin() as connection:
                for name in connection.scalars(text("SELECT name FROM pg_prepared_statements WHERE from_sql")).all():
                    connection.execute(text(f"DEALLOCATE {name}"))

    states = record_errors(monkeypatch)
    numbers = list(range(20))
    assert apply_singly(started(app, deallocate), numbers) == [APPLIED] * len(numbers)
    assert (list(map(int, app.bank.notes)), states) == (numbers, ["26000"])


@pytest.mark.long
def test_lone_events_prepare_again_after_a_rollback(app, monkeypatch):
    def fail(event):
        if event.payload == 8:  # psycopg has prepared the handler's statement, so its rollback deallocates all
            raise ValueError

    states = record_errors(monkeypatch)
    outcomes = apply_singly(started(app, fail), range(16))
    assert (outcomes, states) == ([*[APPLIED] * 8, RETRY, *[APPLIED] * 7], [])


@pytest.mark.long
def test_lone_events_prepare_again_after_the_engine_is_disposed(sync_app, monkeypatch):
    counts = []
    states = record_errors(monkeypatch)
    processor = started(sync_app, count_prepared(sync_app, counts))
    apply_singly(processor)
    assert counts[-1] == 2
    counts.clear()
    sync_app.engine.dispose()
    assert apply_singly(processor) == [APPLIED] * len(NUMBERS)
    assert (counts[0], counts[-1], states) == (0, 2, [])


@pytest.mark.long
def test_lone_events_take_effect_once_if_the_pool_discards_prepared_statements(sync_app, monkeypatch):
    @events.listens_for(sync_app.engine, "reset")
    def discard(connection, _record, _state):
        connection.rollback()
        connection.autocommit = True
        # The comment keeps psycopg 3.2.3 from preparing this statement, which would then discard itself.
        connection.cursor().execute(f"DISCARD ALL -- {uuid.uuid4()}")
        connection.autocommit = False

    states = record_errors(monkeypatch)
    assert apply_singly(started(sync_app)) == [APPLIED] * len(NUMBERS)
    assert (list(map(int, sync_app.bank.notes)), states) == (NUMBERS, ["26000"])


@pytest.mark.long
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_lone_events_prepare_nothing_behind_a_pooler(bank, own_bouncer, driver):
    app = Application(bank, driver, own_bouncer(bank.url).through(bank.url))
    counts = []
    assert apply_singly(started(app, count_prepared(app, counts))) == [APPLIED] * len(NUMBERS)
    assert set(counts) == {0}


@pytest.mark.long
def test_a_pooled_application_can_prepare_beside_a_direct_consumer(bank, own_bouncer):
    app = Application(bank, "psycopg2", own_bouncer(bank.url).through(bank.url))
    processor = started(app)
    for _ in range(3):
        assert processor.process(notes()) == [APPLIED] * len(NUMBERS)
    assert list(map(int, bank.notes)) == NUMBERS * 3


def test_each_async_call_has_its_own_task_and_context(async_app):
    variable, seen = contextvars.ContextVar("variable", default=None), []

    def observe(event):
        seen.append((asyncio.current_task(), variable.get()))
        variable.set(event.payload)

    started(async_app, observe).process(notes())
    assert len({task for task, _ in seen}) == len(NUMBERS) + 1
    assert {value for _, value in seen} == {None}


def test_the_consumers_own_statements_stay_off_the_event_loop(async_app):
    threads, handler_threads = set(), set()
    consumer, engine = async_app.consumer(), async_app.bank.engine()
    consumer.on("note")(async_app.adapted(lambda event: handler_threads.add(threading.get_ident())))
    events.listen(engine, "checkout", lambda *_: threads.add(threading.get_ident()))
    processor = Processor(consumer, engine)
    async_app.bank.callback(processor.close)
    unreadable = delivery("note")
    unreadable.fields[b"id"] = b"no UUID"  # it has no ledger row, so both connections' servers are compared
    processor.process([unreadable, *notes()])
    assert threads
    assert not threads & handler_threads
