"""Flask-SQLAlchemy's ``db`` as the consumer's database."""

import threading
from concurrent.futures import ThreadPoolExecutor

import flask
import pytest
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import event, make_url
from sqlalchemy.exc import IntegrityError

from consumer import Consumer, Reject, separate_transaction
from consumer.testing import Rehearsal
from outbox import Event, record
from outbox.errors import SettingsError
from tests.consumer.processing.application import error, processor, run
from tests.support.bank import ADD_NOTE, Note, Wallet, delivery


@pytest.fixture
def db():
    return SQLAlchemy()


@pytest.fixture
def consumer(db):
    return Consumer("bank", topics=["bank"], database=db)


@pytest.fixture
def tracks_modifications():
    return False


@pytest.fixture
def web(bank, db, consumer, tracks_modifications):
    """An app that is created after the consumer, as by an application factory."""
    web = flask.Flask("shop")
    web.config["SQLALCHEMY_DATABASE_URI"] = make_url(bank.url).set(drivername="postgresql+psycopg2")
    web.config["SQLALCHEMY_TRACK_MODIFICATIONS"] = tracks_modifications
    db.init_app(web)
    yield web
    with web.app_context():
        assert db.engine.pool.checkedout() == 0
        db.engine.dispose()


def test_views_idioms_take_effect_once(bank, db, consumer, web):
    def work(event):
        assert "seen" not in flask.g
        flask.g.seen = True
        try:
            db.session.add(Wallet(id=1, balance=0))
            db.session.commit()
        except IntegrityError:
            db.session.rollback()
        with web.app_context():
            db.session.add(Note(body="nested"))
            db.session.commit()
        with db.engine.begin() as connection:
            connection.execute(ADD_NOTE, {"body": flask.current_app.name})
        assert event.payload

    assert run(bank, consumer, work, work) == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["nested", "shop"], [("AssertionError", 1)])


@pytest.mark.parametrize("flush", [False, True])
@pytest.mark.parametrize("teardown_commits", [False, True])
def test_uncommitted_work_is_not_discarded_by_the_teardown(bank, db, consumer, web, flush, teardown_commits):
    if teardown_commits:
        web.teardown_appcontext(lambda _: db.session.commit())

    def work(event):
        db.session.add(Note(body="a"))
        if flush:
            db.session.flush()

    assert run(bank, consumer, work) == ["applied" if teardown_commits else "retry"]
    assert bank.notes == ["a"] if teardown_commits else "uncommitted" in error(bank)


def test_session_argument_is_db_session(bank, db, consumer, web):
    assert run(bank, consumer, lambda event, session: db.session.add(Note(body=str(session is db.session())))) == [
        "applied"
    ]
    assert bank.notes == ["True"]


def test_hook_has_an_app_context(bank, db, consumer, web):
    seen = []
    event.listen(db.session, "after_commit", lambda _: seen.append((flask.g.user, db.session.query(Note).count())))

    def work(event):
        flask.g.user = "ali"
        db.session.add(Note(body="a"))
        db.session.commit()

    assert run(bank, consumer, work) == ["applied"]
    assert seen == [("ali", 1)]


@pytest.mark.parametrize(("tracks_modifications", "commits", "warnings"), [(True, 2, 1), (True, 1, 0), (False, 2, 0)])
def test_commit_signals_that_may_repeat_a_change_are_reported(bank, db, consumer, web, advice, commits, warnings):
    def work(event):
        for _ in range(commits):
            db.session.add(Note(body="a"))
            db.session.commit()

    assert run(bank, consumer, work, work) == ["applied"] * 2
    assert len(advice()) == warnings


def test_separate_transaction(bank, db, consumer, web):
    def audit(event):
        db.session.execute(ADD_NOTE, {"body": "undone"})
        with separate_transaction():
            db.session.add(Note(body="audit"))
            db.session.commit()
        raise ValueError

    assert run(bank, consumer, audit) == ["retry"]
    assert (bank.notes, bank.failures) == (["audit"], [("ValueError", 1)])


def test_job_without_a_transaction_has_an_app_context(bank, db, web):
    def work(job):
        db.session.add(Note(body="a"))
        db.session.commit()

    assert run(bank, Consumer("bank", queues=["bank"], database=db.session), work, transaction=False) == ["applied"]
    assert bank.notes == ["a"]


def test_db_without_an_app(bank, consumer):
    with pytest.raises(SettingsError, match="create_app"):
        run(bank, consumer, lambda event: None)


@pytest.mark.long
def test_workers_and_views_in_other_threads_have_their_own_sessions(bank, db, consumer, web):
    together = threading.Barrier(3, timeout=60)

    def add_note(body):
        together.wait()
        db.session.add(Note(body=body))
        db.session.commit()
        together.wait()

    @web.post("/")
    def view():
        add_note("view")
        return ""

    @consumer.on("e")
    def handle(event):
        add_note(event.payload)
        assert event.payload == "kept"

    with ThreadPoolExecutor(2) as pool:
        workers = [
            pool.submit(processor(bank, consumer).process, [delivery("e", body, key=body)])
            for body in ("kept", "failed")
        ]
        assert web.test_client().post("/").status_code == 200
    assert [worker.result() for worker in workers] == [["applied"], ["retry"]]
    assert sorted(bank.notes) == ["kept", "view"]


def test_wrapper_runs_inside_the_app_context(bank, db, consumer, web):
    @consumer.around
    def wrapper(event, session):
        flask.g.tenant = "acme"
        yield
        db.session.add(Note(body="wrapper"))

    assert run(bank, consumer, lambda event, session: session.add(Note(body=flask.g.tenant))) == ["applied"]
    assert bank.notes == ["acme", "wrapper"]


def test_on_dead_callback_uses_db_session(bank, db, consumer, web):
    consumer.on_dead(lambda event, failure, session: db.session.add(Note(body=failure.reason)))

    @consumer.on("e")
    def handle(event):
        db.session.add(Note(body="handler"))
        db.session.commit()
        raise Reject("invalid")

    with web.app_context():
        Rehearsal(consumer).deliver(Event(topic="bank", type="e", payload=1), strict=False)
    assert bank.notes == ["rejected"]


UNCOMMITTED = {
    "added": lambda session: session.add(Note(body="lost")),
    "flushed": lambda session: (session.add(Note(body="lost")), session.flush()),
    "changed": lambda session: setattr(session.get(Wallet, 1), "balance", 5),
    "deleted": lambda session: session.delete(session.get(Wallet, 1)),
    "sql": lambda session: session.execute(ADD_NOTE, {"body": "lost"}),
    "recorded": lambda session: record(session, Event(topic="bank", type="e", payload=1)),
}
HARMLESS = [
    lambda session: session.query(Wallet).all(),
    lambda session: (UNCOMMITTED["flushed"](session), session.rollback()),
]


@pytest.mark.long
def test_uncommitted_work_fails_the_event_of_a_consumer_without_database(bank, db, web):
    """In a context that the application has pushed, nothing would ever commit it."""

    def handler(work):
        return lambda event: work(db.session) and None

    with web.app_context():
        outcomes = bank.run(*map(handler, [*HARMLESS, *UNCOMMITTED.values(), *HARMLESS]))
    applied = ["applied"] * len(HARMLESS)
    assert outcomes == applied + ["retry"] * len(UNCOMMITTED) + applied
    assert (bank.failures, bank.notes) == ([("HandlerMisuse", 1)] * len(UNCOMMITTED), [])
