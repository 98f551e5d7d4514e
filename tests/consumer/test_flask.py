"""Flask-SQLAlchemy's `db.session` in handlers, with and without `consumer.flask`."""

from __future__ import annotations

import asyncio
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from consumer.flask import init_app
from flask import Flask, current_app, g, has_app_context
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import NullPool, event

from consumer import Consumer, Execute, Reject
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from outbox import Event, Job, SettingsError, record
from outbox.errors import HandlerMisuse
from outbox.testing import capture
from tests.support.bank import ADD_NOTE, Bank, delivery

db = SQLAlchemy(engine_options={"poolclass": NullPool})
EVENT = {"topic": "bank", "type": "type0", "payload": 1}


class Note(db.Model):
    __tablename__ = "notes"
    id = db.Column(db.Integer, primary_key=True)
    body = db.Column(db.Text)


class Wallet(db.Model):
    __tablename__ = "wallets"
    id = db.Column(db.Integer, primary_key=True)
    balance = db.Column(db.Integer)


class ArchivedNote(db.Model):
    __bind_key__, __tablename__ = "archive", "notes"
    id = db.Column(db.Integer, primary_key=True)
    body = db.Column(db.Text)


def create_app(url, archive="sqlite://"):
    app = Flask("bank")
    app.config.update(SQLALCHEMY_DATABASE_URI=url, SQLALCHEMY_BINDS={"archive": archive})
    db.init_app(app)
    return app


@pytest.fixture
def bank(database_url):
    with Bank(database_url) as created:
        yield created
    assert not has_app_context()
    assert db.session.registry.registry == {}


@pytest.fixture
def app(bank, tmp_path):
    return create_app(bank.url.replace("postgresql:", "postgresql+psycopg:"), f"sqlite:///{tmp_path}/archive.db")


def consumer_of(app, *handlers, **options):
    consumer = Consumer("bank", topics=["bank"])
    for number, handler in enumerate(handlers):
        consumer.on(f"type{number}", **options)(handler)
    init_app(consumer, app)
    return consumer


def run(bank, app, *handlers, **options):
    processor = Processor(consumer_of(app, *handlers, **options), bank.engine())
    return processor.process([delivery(f"type{n}", n) for n in range(len(handlers))])


def add_note(body):
    db.session.add(Note(body=str(body)))
    db.session.commit()


@pytest.mark.parametrize("options", [{}, {"raw": True}, {"timeout_seconds": 60}], ids=str)
def test_service_functions_run_in_the_transaction(bank, app, options):
    def handle(event, session):
        assert (current_app.name, g.pop("seen", None)) == ("bank", None)
        g.seen = True
        add_note("committed")
        db.session.remove()
        db.get_or_404(Wallet, 1).balance += Note.query.count()
        record(db.session, Event(**EVENT))
        db.session.add(Note(body="added"))
        assert bank.notes == []
        if event.payload == 0:
            db.get_or_404(Wallet, 404)

    assert run(bank, app, handle, handle, **options) == ["retry", "applied"]
    assert bank.notes == ["committed", "added"]
    assert bank.rows("SELECT balance, (SELECT count(*) FROM outbox) FROM wallets WHERE id = 1") == [(1, 1)]


def test_async_handler_shares_the_session(bank, app):
    async def handle(event, session):
        assert db.session() is session.sync_session
        await asyncio.to_thread(add_note, event.payload)
        with app.app_context():
            await session.run_sync(lambda _: add_note("nested"))
        assert event.payload

    assert (run(bank, app, handle, handle), bank.notes) == (["retry", "applied"], ["1", "nested"])


def test_thread_that_outlives_a_failed_handler_cannot_commit(bank, app):
    """Its commit would be separate from the event's, and the retry would repeat it."""
    has_started, has_failed, errors = threading.Event(), threading.Event(), queue.SimpleQueue()

    def slow_service():
        has_started.set()
        has_failed.wait()
        try:
            add_note("late")
        except HandlerMisuse as error:
            errors.put(error)
        else:
            errors.put(None)

    async def fail():
        await asyncio.to_thread(has_started.wait)
        raise LookupError

    async def handle(event, session):
        await asyncio.gather(asyncio.to_thread(slow_service), fail())

    assert run(bank, app, handle) == ["retry"]
    has_failed.set()
    assert (type(errors.get(timeout=60)), bank.notes) == (HandlerMisuse, [])


def test_teardown_functions_run_in_the_transaction(bank, app):
    consumer_errors = []

    @app.teardown_appcontext
    def audit(error):
        if "payload" not in g:
            return
        consumer_errors.append(type(error))
        db.session.rollback()
        add_note(f"teardown {g.payload}")
        assert g.payload != 1

    def handle(event, session):
        g.payload = event.payload
        1 / event.payload
        return Execute(ADD_NOTE, {"body": "handler"})

    assert run(bank, app, handle, handle, handle) == ["retry", "retry", "applied"]
    assert bank.notes == ["handler", "teardown 2"]
    assert consumer_errors == [ZeroDivisionError, type(None), type(None)]


def test_nested_app_context_joins_and_keeps_the_handlers_objects(bank, app):
    def handle(event, session):
        wallet = db.get_or_404(Wallet, 1)
        db.session.add(Note(body="outer"))
        with app.test_request_context():
            assert Note.query.count() == 1
        wallet.balance = 7

    def discards(event, session):
        with app.app_context():
            db.session.add(Note(body="never committed"))

    assert run(bank, app, handle, discards) == ["applied", "retry"]
    assert (bank.notes, bank.column("SELECT balance FROM wallets WHERE id = 1")) == (["outer"], [7])
    assert bank.failures == [("HandlerMisuse", 1)]


def test_commit_hooks_have_an_app_context(bank, app):
    seen = []
    hooks = {name: lambda _, name=name: seen.append((name, current_app.name)) for name in ("before", "after")}
    for name, hook in hooks.items():
        event.listen(db.session, f"{name}_commit", hook)
        bank.callback(event.remove, db.session, f"{name}_commit", hook)
    assert run(bank, app, lambda *_: db.session.add(Note(body="note"))) == ["applied"]
    assert seen == [("before", "bank"), ("after", "bank")]


def test_after_commit_hook_does_not_run_at_a_savepoint(bank, app):
    seen = []

    def hook(_):
        seen.append(bank.notes)

    def handle(event, session):
        with db.session.begin_nested():
            db.session.add(Note(body="note"))
        assert event.payload == 1

    event.listen(db.session, "after_commit", hook)
    bank.callback(event.remove, db.session, "after_commit", hook)
    assert (run(bank, app, handle, handle), seen) == (["retry", "applied"], [["note"]])


def test_workers_and_views_in_other_threads_have_their_own_sessions(bank, app):
    together = threading.Barrier(3, timeout=60)

    @app.post("/")
    def view():
        together.wait()
        record(db.session, Event(**EVENT))
        add_note("view")
        together.wait()
        return ""

    def handle(event, session):
        together.wait()
        add_note(event.payload)
        together.wait()
        assert event.payload == "kept"

    consumer = consumer_of(app, handle)
    with ThreadPoolExecutor(2) as pool:
        workers = [
            pool.submit(Processor(consumer, bank.engine()).process, [delivery("type0", body, key=body)])
            for body in ("kept", "failed")
        ]
        assert app.test_client().post("/").status_code == 200
    assert [worker.result() for worker in workers] == [["applied"], ["retry"]]
    assert (sorted(bank.notes), bank.column("SELECT count(*) FROM outbox")) == (["kept", "view"], [1])


def test_other_bind_is_read_from_its_database_and_refuses_writes(bank, app):
    with app.app_context():
        db.create_all("archive")
        db.session.add(ArchivedNote(body="archived"))
        db.session.commit()

    def explicit_connection(event, session):
        db.session.connection({"bind": db.engines["archive"]}).execute(ADD_NOTE, {"body": "lost"})

    outcomes = run(
        bank,
        app,
        lambda *_: add_note(ArchivedNote.query.one().body),
        lambda *_: db.session.add(ArchivedNote(body="lost")),
        lambda *_: ArchivedNote.query.delete(),
        explicit_connection,
    )
    assert (outcomes, bank.notes) == (["applied", "retry", "retry", "retry"], ["archived"])
    assert bank.failures == [("HandlerMisuse", 1)] * 3


@pytest.mark.long
@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
def test_rehearsal_uses_the_tests_session(app, tmp_path, database):
    app = create_app(f"sqlite:///{tmp_path}/test.db") if database == "sqlite" else app
    consumer = Consumer("bank", topics=["bank"])
    init_app(consumer, create_app("sqlite://"))
    init_app(consumer, app)

    @consumer.on("type0")
    def handle(event, session):
        record(db.session, Event(topic="audit", type="noted", payload=1))
        add_note(event.payload)
        assert event.payload

    with app.app_context(), capture():
        db.create_all(None)
        own = db.session()
        result = Rehearsal(consumer, db.session).deliver(Event(**EVENT), Event(**EVENT | {"payload": 0}), strict=False)
        assert ([note.body for note in Note.query], len(result.recorded), len(result.dead)) == (["1"], 1, 1)
        assert db.session() is own


@pytest.mark.parametrize("wrapper_first", [True, False])
def test_own_wrapper_runs_inside_the_app_context(bank, app, wrapper_first):
    def wrapper(event, session):
        g.tenant = "acme"
        yield
        db.session.add(Note(body="wrapper"))

    consumer = Consumer("bank", topics=["bank"])
    consumer.on("type0")(lambda *_: add_note(g.tenant))
    steps = [lambda: init_app(consumer, app), lambda: consumer.around(wrapper)]
    for step in reversed(steps) if wrapper_first else steps:
        step()
    assert Processor(consumer, bank.engine()).process([delivery("type0")]) == ["applied"]
    assert bank.notes == ["acme", "wrapper"]


def test_on_dead_callback_uses_db_session(bank, app):
    consumer = Consumer("bank", topics=["bank"])
    consumer.on_dead(lambda event, failure, session: db.session.add(Note(body=failure.reason)))

    @consumer.on("type0")
    def handle(event, session):
        add_note("handler")
        raise Reject("invalid")

    init_app(consumer, app)
    with app.app_context():
        Rehearsal(consumer, db.session).deliver(Event(**EVENT), strict=False)
    assert bank.notes == ["rejected"]


@pytest.mark.parametrize("integrated", [True, False])
def test_job_without_a_session_commits_its_own_work(bank, app, integrated, caplog):
    consumer = Consumer("bank", queues=["bank"])

    @consumer.job("note")
    def handle(job):
        with nullcontext() if integrated else app.app_context():
            add_note("job")

    if integrated:
        init_app(consumer, app)
    Rehearsal(consumer).deliver(Job(queue="bank", type="note", payload=1), times=1)
    assert (bank.notes, [each for each in caplog.records if each.levelname == "WARNING"]) == (["job"], [])


def test_misconfiguration_is_rejected():
    consumer = Consumer("bank", topics=["bank"])
    with pytest.raises(SettingsError, match="db.init_app"):
        init_app(consumer, Flask("plain"))
    with pytest.raises(SettingsError, match="SQLALCHEMY_DATABASE_URI"):
        init_app(consumer, create_app(None))
    with pytest.raises(SettingsError, match="database=db"):
        Consumer("bank", topics=["bank"], session_factory=db.session)


UNCOMMITTED = [
    lambda: db.session.add(Note(body="lost")),
    lambda: setattr(db.get_or_404(Wallet, 1), "balance", 5),
    lambda: db.session.delete(db.get_or_404(Wallet, 1)),
]


@pytest.mark.long
@pytest.mark.parametrize("pushed", ["in the handler", "at import"])
def test_without_the_integration_uncommitted_work_fails_the_event(bank, app, pushed):
    def handler(work):
        def handle(event, session):
            if pushed == "at import":
                work()
                return
            with app.app_context():
                work()

        return handle

    harmless = [lambda: Wallet.query.all(), lambda: (UNCOMMITTED[1](), db.session.rollback()), lambda: add_note("kept")]
    context = app.app_context()
    if pushed == "at import":
        context.push()
    try:
        outcomes = bank.run(*map(handler, UNCOMMITTED + harmless))
    finally:
        if pushed == "at import":
            context.pop()
    assert outcomes == ["retry"] * len(UNCOMMITTED) + ["applied"] * len(harmless)
    assert (bank.failures, bank.notes) == ([("HandlerMisuse", 1)] * len(UNCOMMITTED), ["kept"])
