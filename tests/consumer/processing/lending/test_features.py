"""The consumer's features on the application's connection, whose ledger statements use the application's driver."""

import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.event import listen

from consumer import Execute, Order, Reject, Retry, RetryLater, first_time
from consumer.ledger import Ledger
from consumer.processing.containment import timeouts
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.errors import DatabaseUnavailable
from tests.consumer.processing.application import Application, error, processor, run
from tests.support.bank import ADD_NOTE, ADD_ORPHAN, CREDIT, Note, delivery
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually

AWKWARD = "it's 100% \\ $1 %s {x} :name; COMMIT -- é"


@pytest.mark.core
def test_own_sessions_take_effect_once_after_a_failure(app, bank):
    calls, consumer = [], app.consumer()

    def fail_once(event):
        app.add_note("a")
        with app.engine.begin() as connection:
            connection.execute(CREDIT, {"amount": 5, "wallet": 1})
        calls.append(bank.notes)
        if len(calls) == 1:
            raise ValueError(AWKWARD)

    consumer.on("e")(app.adapted(fail_once))
    events, worker = [delivery("e", AWKWARD, key=AWKWARD)], processor(bank, consumer)
    assert worker.process(events) == ["retry"]
    assert AWKWARD in error(bank)
    assert bank.retry(worker) == ["applied"]
    assert worker.process(events) == ["duplicate"]
    assert calls == [[], []]
    assert (bank.notes, bank.column("SELECT sum(balance) FROM wallets"), bank.failures) == (["a"], [5], [])


@pytest.mark.core
def test_failure_in_a_group_undoes_only_its_event(app, bank):
    def fail(event):
        app.add_note("lost")
        raise Reject("no")

    def note(event):
        app.add_note(event.payload)

    assert app.run(note, note, fail, note) == ["applied", "applied", "dead", "applied"]
    assert bank.notes == ["0", "1", "3"]


@pytest.mark.parametrize(
    ("order", "outcomes", "notes"),
    [
        (Order.LATEST, ["applied", "stale", "applied"], ["2", "3"]),
        (Order.NEXT, ["parked", "applied", "parked"], ["1", "2", "3"]),
    ],
)
def test_version_orders(app, bank, order, outcomes, notes):
    consumer = app.consumer()
    consumer.on("e", order=order)(app.adapted(lambda event: app.add_note(event.version)))
    worker = processor(bank, consumer)
    assert worker.process([delivery("e", key=AWKWARD, version=version) for version in (2, 1, 3)]) == outcomes
    bank.retry(worker)
    assert bank.notes == notes


@pytest.mark.parametrize(("order", "outcome"), [(Order.LATEST, "applied"), (Order.NEXT, "parked")])
def test_large_version(sync_app, bank, order, outcome):
    consumer = sync_app.consumer()
    consumer.on("e", order=order)(lambda event: None)
    assert processor(bank, consumer).process([delivery("e", version=n) for n in (1, 2**62)]) == ["applied", outcome]


def test_failure_blocks_only_its_key(app, bank):
    failing, consumer = {"a1"}, app.consumer()

    def note(event):
        app.add_note(event.payload)
        if event.payload in failing:
            raise ValueError

    consumer.on("e", order=Order.KEY)(app.adapted(note))
    worker = processor(bank, consumer)
    assert worker.process([delivery("e", n, key=n[0]) for n in ("a1", "a2", "b1")]) == ["retry", "parked", "applied"]
    failing.clear()
    eventually(lambda: (bank.retry(worker), not bank.failures)[1])
    assert bank.notes == ["b1", "a1", "a2"]


@pytest.mark.long
def test_long_key_backlog_is_parked_and_released_in_order(app, bank):
    failing, consumer, notes = {f"0 {AWKWARD}"}, app.consumer(), [f"{n} {AWKWARD}" for n in range(60)]

    def note(event):
        app.add_note(event.payload)
        if event.payload in failing:
            raise ValueError

    consumer.on("e", order=Order.KEY)(app.adapted(note))
    worker = processor(bank, consumer)
    assert worker.process([delivery("e", each, key=AWKWARD) for each in notes]) == ["retry"] + ["parked"] * 59
    failing.clear()
    first = eventually(lambda: worker.gateway.lease(60, 9)[0])
    following = worker.gateway.query(Ledger("bank").key_backlog.read_ahead, first, 99)
    assert worker.process([*first, *following]) == ["applied"] * 60
    assert (bank.notes, bank.failures) == (notes, [])


def test_locked_ledger_row_of_the_next_event_does_not_fail_this_one(app, bank):
    """The next event's ledger insert shares a round trip with the commit."""
    consumer, calls = app.consumer(), []
    consumer.on("e")(app.adapted(lambda event: (calls.append(event.payload), app.add_note(event.payload))[1]))
    events, worker = [delivery("e", n) for n in range(3)], Processor(consumer, bank.engine(), lock_wait_seconds=0.05)
    bank.callback(worker.close)
    with psycopg.connect(bank.url) as frozen:
        Ledger("bank").processed.insert(frozen, [events[1].event().id])
        assert worker.process(events) == ["applied", "held", "applied"]
    assert (calls, bank.notes, bank.failures) == ([0, 2], ["0", "2"], [])


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_key_that_cannot_be_sent_affects_no_other_event(bank, driver):
    app, calls = Application(bank, driver, client_encoding="latin1"), []
    consumer = app.consumer()
    consumer.on("e", order=Order.LATEST)(lambda event: calls.append(event.key))
    outcomes = processor(bank, consumer).process([delivery("e", key=key, version=1) for key in "a😀é"])
    assert (outcomes, calls) == (["applied", "retry", "applied"], ["a", "é"])


def test_handler_gets_the_applications_lock_timeout(bank):
    app, seen = Application(bank, "psycopg", connect_args={"options": "-c lock_timeout=7s"}), []

    def show(event):
        seen.append(app.Session().scalar(text("SHOW lock_timeout")))

    assert (app.run(show, show), seen) == (["applied"] * 2, ["7s"] * 2)


def test_rollback_does_not_undo_the_ledgers_statements(app, bank):
    """Waking the next version follows the ledger insert, and so the savepoint that is sent with it."""
    consumer = app.consumer()

    def roll_back(event):
        with app.Session() as session:
            session.execute(ADD_NOTE, {"body": "undone"})

    consumer.on("e", order=Order.NEXT)(app.adapted(roll_back))
    assert processor(bank, consumer).process([delivery("e", version=n) for n in (2, 1)]) == ["parked", "applied"]
    assert bank.column("SELECT next_attempt_at <= now() FROM message_failures") == [True]


def test_batch_is_split_around_its_failure(app, bank):
    consumer = app.consumer()

    def notes(events):
        for event in events:
            app.add_note(event.payload)
            assert event.payload

    consumer.on_batch("e")(app.adapted(notes))
    assert processor(bank, consumer).process([delivery("e", n) for n in (1, 0, 2)]) == ["applied", "retry", "applied"]
    assert bank.notes == ["1", "2"]


@pytest.mark.parametrize("fails", [False, True])
def test_on_dead_commits_with_the_dead_letter(app, bank, fails):
    consumer = app.consumer(retry=Retry(attempts=1))

    def callback(event, failure):
        app.add_note(failure.reason)
        assert not fails

    consumer.on_dead(app.adapted(callback))
    consumer.on("e")(app.adapted(lambda event: 1 / 0))
    worker = processor(bank, consumer)
    worker.process([delivery("e", AWKWARD)])
    assert bank.retry(worker) == ["dead"]
    assert bank.column("SELECT reason FROM dead_letters") == ["attempts"]
    assert bank.notes == ([] if fails else ["attempts"])


def test_retry_later_uses_no_attempt(app, bank):
    def postpone(event):
        app.add_note("a")
        raise RetryLater(5)

    assert app.run(postpone) == ["retry"]
    assert (bank.notes, bank.column("SELECT attempts FROM message_failures")) == ([], [0])


def test_around_settings_last_for_the_call_and_not_beyond(app, bank):
    consumer, tenant, seen = app.consumer(), contextvars.ContextVar("tenant", default=None), []

    @consumer.around
    def in_tenant(event, session):
        if event.payload == 0:
            tenant.set("acme")
            session.execute(text("SET LOCAL search_path = tenant"))
        yield
        session.execute(text("INSERT INTO public.notes (body) VALUES ('after')"))

    def work(event):
        seen.append(tenant.get())
        with app.Session() as session:
            session.execute(ADD_NOTE, {"body": "undone"})
        app.add_note("first")
        app.add_note("second")

    assert run(bank, consumer, app.adapted(work), app.adapted(work)) == ["applied"] * 2
    assert seen == ["acme", None]
    assert bank.column("SELECT body FROM tenant.notes ORDER BY id") == ["first", "second"]
    assert bank.notes == ["after", "first", "second", "after"]


def test_record_and_first_time_follow_their_sessions_transaction(app, bank):
    def work(event):
        for kind, end in (("kept", "commit"), ("undone", "rollback")):
            with app.Session() as session:
                assert first_time(session, "scope", kind)
                record(session, Event(topic="out", type=kind, payload={}))
                getattr(session, end)()

    def fail(event):
        with app.Session.begin() as session:
            record(session, Event(topic="out", type="failed", payload={}))
        raise ValueError

    assert app.run(work, fail) == ["applied", "retry"]
    assert bank.column("SELECT type FROM outbox") == ["kept"]


@pytest.mark.usefixtures("late_statement_timeout")
def test_sql_timeout_cancels_the_statement(app, bank, clock):
    def sleep(event):
        app.add_note("undone")
        with app.Session() as session:
            clock.start()
            session.execute(text("SELECT pg_sleep(600)"))

    consumer = app.consumer()
    consumer.on("slow", timeout_seconds=0.2)(app.adapted(sleep))
    consumer.on("quick")(app.adapted(lambda event: app.add_note("next")))
    worker = processor(bank, consumer)
    assert worker.process([delivery("slow"), delivery("quick")]) == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["next"], [("HandlerTimeout", 1)])


@pytest.mark.long
def test_statement_ends_although_its_cancel_request_is_lost(bank, monkeypatch):
    monkeypatch.setattr(timeouts, "cancel_statement", lambda raw: None)
    app = Application(bank, "psycopg2")
    assert app.run(lambda event: app.Session().execute(text("SELECT pg_sleep(600)")), timeout_seconds=0.2) == ["retry"]
    assert bank.failures == [("HandlerTimeout", 1)]


@pytest.mark.parametrize(("configured", "expected"), [("0", "60500ms"), ("5s", "5s"), ("2min", "60500ms")])
def test_timeout_never_lengthens_the_applications_statement_timeout(bank, configured, expected):
    app = Application(bank, "psycopg", connect_args={"options": f"-c statement_timeout={configured}"})
    seen = []
    app.run(lambda event: seen.append(app.Session().scalar(text("SHOW statement_timeout"))), timeout_seconds=60)
    assert seen == [expected]


def test_serialization_failure_is_rerun_at_the_engines_level(app, bank):
    app, levels = Application(bank, app.driver, isolation_level="REPEATABLE READ"), []

    def credit(event):
        with app.Session.begin() as session:
            levels.append(session.scalar(text("SHOW transaction_isolation")))
            if len(levels) == 1:
                bank.connection.execute("UPDATE wallets SET balance = 1")
            session.execute(CREDIT, {"amount": 1, "wallet": 1})

    assert app.run(credit, lambda event: 1 / 0, credit) == ["applied", "retry", "applied"]
    assert levels == ["repeatable read"] * 3
    assert bank.column("SELECT balance FROM wallets WHERE id = 1") == [3]


def test_database_error_is_stored_with_its_cause_and_without_values(app, bank):
    def insert(event):
        with app.Session.begin() as session:
            session.execute(ADD_ORPHAN)

    assert app.run(insert) == ["retry"]
    [stored] = bank.column("SELECT concat(error, causes, traceback) FROM message_failures")
    assert "entries_wallet_id_fkey" in error(bank)
    assert "(404)" not in stored


def test_handlers_session_is_the_applications_and_is_committed(sync_app, bank):
    def add(event, session):
        assert type(session) is sync_app.Session.class_
        session.add(Note(body="added"))
        return Execute(ADD_NOTE, {"body": "returned"})

    assert run(bank, sync_app.consumer(), add) == ["applied"]
    assert sorted(bank.notes) == ["added", "returned"]


def test_raw_handler_gets_the_applications_driver(sync_app, bank):
    def add(event, connection):
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO notes (body) VALUES ('undone')")
            connection.rollback()
            cursor.execute("INSERT INTO notes (body) VALUES (%s)", [connection.__class__.__module__.split(".")[0]])

    assert run(bank, sync_app.consumer(), add, raw=True) == ["applied"]
    assert bank.notes == [sync_app.driver]


@pytest.mark.parametrize(("transaction", "notes"), [(False, ["a"]), (True, [])])
def test_job_without_a_session_has_a_transaction_only_on_request(app, bank, transaction, notes):
    def fail(job):
        app.add_note("a")
        raise ValueError

    async def fail_async(job):
        await app.adapted(fail)(job)

    consumer = app.consumer(topics=(), queues=["bank"])
    assert run(bank, consumer, fail_async if app.is_async else fail, transaction=transaction) == ["retry"]
    assert bank.notes == notes


def test_abort_rolls_back_a_blocked_handler(app, bank):
    """The drain deadline and an overdue handler end the transaction from another thread."""
    consumer, written, resume = app.consumer(), threading.Event(), threading.Event()
    consumer.on("e")(app.adapted(lambda event: (app.add_note("a"), written.set(), resume.wait(60))[0]))
    worker = processor(bank, consumer)
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(worker.process, [delivery("e")])
        try:
            assert written.wait(60)
            worker.abort()
            bank.connection.execute("SET lock_timeout = '30s'; BEGIN; LOCK notes; COMMIT")
        finally:
            resume.set()
        assert isinstance(running.exception(), DatabaseUnavailable)
    assert (bank.notes, bank.failures) == ([], [])


def consume(bank, consumer, count, **options):
    """Run a worker until it has applied `count` events."""
    transport = MemoryTransport()
    for n in range(count):
        transport.add("bank", delivery("e", n, key=str(n)).fields)
    settings = ConsumerSettings(
        **{"database_url": bank.url, "redis_url": "redis://unused", "block_seconds": 0.02} | options
    )
    with closing(Worker(consumer, settings, transport=transport)) as worker:
        eventually(lambda: (worker.run_once(), len(bank.notes) == count)[1])


@pytest.mark.long
def test_concurrent_handlers_have_their_own_transactions(sync_app, bank):
    consumer, together = sync_app.consumer(), threading.Barrier(4, timeout=30)

    @consumer.on("e")
    def note(event):
        with sync_app.Session.begin() as session:
            session.execute(text("INSERT INTO notes (body) VALUES (txid_current())"))
            together.wait()

    consume(bank, consumer, 4, concurrency=4)
    assert len(set(bank.notes)) == 4


@pytest.mark.long
def test_concurrency_above_the_pools_size_with_hooks(app, bank):
    app = Application(bank, app.driver, pool_size=2, max_overflow=0)
    consumer = app.consumer()

    def note(event):
        with app.Session.begin() as session:
            session.connection()
            listen(session, "after_commit", lambda _: app.add_note(event.key))

    consumer.on("e")(app.adapted(note))
    consume(bank, consumer, 40, concurrency=8)
    assert len(set(bank.notes)) == 40


@pytest.mark.long
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_transaction_pooler(bank, own_bouncer, driver):
    url = own_bouncer(bank.url).through(bank.url)
    arguments = {
        "psycopg": {"prepare_threshold": None},
        "asyncpg": {"statement_cache_size": 0, "prepared_statement_cache_size": 0, "prepared_statement_name_func": str},
    }
    app = Application(bank, driver, url, connect_args=arguments.get(driver, {}))
    consumer = app.consumer()
    consumer.on("e", order=Order.KEY)(app.adapted(lambda event: app.add_note(event.key)))
    consume(bank, consumer, 30, concurrency=3, database_url=url)
    assert len(set(bank.notes)) == 30
