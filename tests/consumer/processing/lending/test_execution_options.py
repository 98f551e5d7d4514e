"""The execution options of the wrapper last until the event ends. Without ``database``, so do the handler's."""

from concurrent.futures import ThreadPoolExecutor

import flask
import pytest
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import insert, make_url
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from consumer import Consumer, Execute, separate_transaction
from consumer.testing import Rehearsal
from outbox import Event
from tests.consumer.processing.application import processor, run
from tests.support.bank import Note, delivery

TENANT = {"schema_translate_map": {None: "tenant"}}
PUBLIC = {"schema_translate_map": {None: "public"}}


@pytest.fixture
def consumer():
    return Consumer("bank", topics=["bank"])


def notes(bank):
    """Return the tenant's notes, and those of the default schema."""
    return bank.column("SELECT body FROM tenant.notes ORDER BY id"), bank.notes


def write(target, body):
    target.execute(insert(Note).values(body=body))


def commit_as_tenant(event, session):
    session.connection(execution_options=TENANT)
    write(session, "first")
    session.commit()
    session.add(Note(body="second"))


def following(event, session):
    write(session, "following")


@pytest.mark.parametrize("ending", ["commit", "rollback", "close"])
def test_options_last_until_the_event_ends(bank, consumer, ending):
    def handle(event, session):
        session.connection().execution_options(**TENANT)
        getattr(session, ending)()
        write(session, "first")
        session.commit()
        return Execute(insert(Note), {"body": "second"})

    assert run(bank, consumer, handle, following) == ["applied"] * 2
    assert notes(bank) == (["first", "second"], ["following"])


def test_options_of_an_async_handler(bank, consumer):
    async def handle(event, session):
        if event.payload == 0:
            await session.connection(execution_options=TENANT)
        await session.commit()
        session.add(Note(body=str(event.payload)))

    assert run(bank, consumer, handle, handle) == ["applied"] * 2
    assert notes(bank) == (["0"], ["1"])


def test_options_of_a_failed_attempt_end_with_it(bank, consumer):
    def fail(event, session):
        commit_as_tenant(event, session)
        raise ValueError

    assert run(bank, consumer, fail, following) == ["retry", "applied"]
    assert notes(bank) == ([], ["following"])


def test_options_of_a_batch(bank, consumer):
    consumer.on_batch("batch")(commit_as_tenant)
    consumer.on("following")(following)
    deliveries = [delivery("batch"), delivery("batch"), delivery("following")]
    assert processor(bank, consumer).process(deliveries) == ["applied"] * 3
    assert notes(bank) == (["first", "second"], ["following"])


def test_options_of_the_wrapper(bank, consumer):
    @consumer.around
    def select_tenant(event, session):
        if event.payload == 0:
            session.connection(execution_options=TENANT)
        yield
        write(session, "wrapper")

    def handle(event, session):
        session.commit()
        write(session, "handler")

    assert run(bank, consumer, handle, following) == ["applied"] * 2
    assert notes(bank) == (["handler", "wrapper"], ["following", "wrapper"])


@pytest.mark.parametrize("is_in_thread", [False, True])
def test_options_can_change_after_a_commit(bank, consumer, is_in_thread):
    def proceed(session):
        write(session, "kept")
        session.commit()
        session.connection(execution_options={"schema_translate_map": None})
        write(session, "changed")
        session.commit()
        write(session, "still changed")

    def handle(event, session):
        session.connection(execution_options=TENANT)
        session.commit()
        if is_in_thread:  # which lacks the handler's context
            with ThreadPoolExecutor(1) as pool:
                pool.submit(proceed, session).result()
        else:
            proceed(session)

    assert run(bank, consumer, handle) == ["applied"]
    assert notes(bank) == (["kept"], ["changed", "still changed"])


def test_options_reach_the_sessions_bind_but_no_separate_transaction(bank, consumer):
    def handle(event, session):
        session.connection(execution_options=TENANT)
        with session.get_bind().begin() as connection:
            write(connection, "bind")
        with Session(session.bind) as other:
            other.connection(execution_options=PUBLIC)
        session.commit()
        with separate_transaction(), Session(session.bind) as separate, separate.begin():
            write(separate, "separate")
            write(session, "own")

    assert run(bank, consumer, handle) == ["applied"]
    assert notes(bank) == (["bind", "own"], ["separate"])


def test_read_only_option_ends_with_its_transaction(bank, consumer):
    def handle(event, session):
        session.connection(execution_options={"postgresql_readonly": True, **TENANT})
        session.commit()
        write(session, "written")

    assert run(bank, consumer, handle) == ["applied"]
    assert notes(bank) == (["written"], [])


def test_options_in_a_rehearsal(bank, consumer):
    consumer.on("tenant")(commit_as_tenant)
    consumer.on("following")(following)
    engine = bank.engine().execution_options(**PUBLIC)
    events = [Event(topic="bank", type=kind, key="k", payload=0) for kind in ("tenant", "following")]
    Rehearsal(consumer, lambda: Session(engine)).deliver(*events, shuffled=False)
    assert notes(bank) == (["first", "second"], ["following"])


def test_commit_ends_the_handlers_options_with_database(bank):
    consumer = Consumer("bank", topics=["bank"], database=sessionmaker(bank.engine()))
    assert run(bank, consumer, commit_as_tenant) == ["applied"]
    assert notes(bank) == (["first"], ["second"])


def with_tenant(database):
    """Return a consumer whose wrapper selects the tenant for the first event only."""
    consumer = Consumer("bank", topics=["bank"], database=database)

    @consumer.around
    def select_tenant(event, session):
        session.connection(execution_options=TENANT if event.payload == 0 else None)
        yield

    return consumer


@pytest.mark.parametrize("ending", ["commit", "rollback", "close"])
def test_wrappers_options_last_with_database(bank, ending):
    def handle(event, session):
        getattr(session, ending)()
        write(session, "first")
        session.commit()
        return Execute(insert(Note), {"body": "second"})

    assert run(bank, with_tenant(sessionmaker(bank.engine())), handle, handle) == ["applied"] * 2
    assert notes(bank) == (["first", "second"], ["first", "second"])


def test_wrappers_options_reach_an_async_session(async_app, bank):
    async def handle(event, session):
        await session.commit()
        session.add(Note(body=str(event.payload)))

    assert run(bank, with_tenant(async_app.database), handle, handle) == ["applied"] * 2
    assert notes(bank) == (["0"], ["1"])


def test_wrappers_options_reach_every_connection_of_the_transaction(app, bank):
    def handle(event):
        with app.Session.begin() as session:
            write(session, "session")
        with app.engine.begin() as connection:
            write(connection, "engine")
        with Session(app.engine.execution_options(logging_token="copy")) as session, session.begin():
            write(session, "copy")
        with separate_transaction(), app.Session.begin() as session:
            write(session, "separate")

    assert run(bank, with_tenant(app.database), app.adapted(handle)) == ["applied"]
    assert notes(bank) == (["session", "engine", "copy"], ["separate"])


@pytest.mark.parametrize("kind", ["scoped", "flask"])
def test_wrappers_options_outlast_a_scoped_session(bank, kind):
    if kind == "scoped":
        database = scoped = scoped_session(sessionmaker(bank.engine()))
    else:
        web = flask.Flask("shop")
        web.config["SQLALCHEMY_DATABASE_URI"] = make_url(bank.url).set(drivername="postgresql+psycopg")
        database = SQLAlchemy(web)
        scoped = database.session
        with web.app_context():
            bank.callback(database.engine.dispose)

    def handle(event):
        for body in "first", "second":
            scoped.commit()
            write(scoped, body)
            scoped.commit()
            scoped.remove()

    assert run(bank, with_tenant(database), handle, following) == ["applied"] * 2
    assert notes(bank) == (["first", "second"], ["following"])


def test_wrappers_options_replace_only_defaults(bank):
    engine = bank.engine().execution_options(**PUBLIC)

    def handle(event, session):
        session.commit()
        session.connection(execution_options=PUBLIC)
        write(session, "chosen")
        session.commit()
        with Session(engine.execution_options(schema_translate_map=None)) as other, other.begin():
            write(other, "other engine")
        write(session, "default")

    assert run(bank, with_tenant(engine), handle) == ["applied"]
    assert notes(bank) == (["default"], ["chosen", "other engine"])


@pytest.mark.skipif(not hasattr(Session(), "execution_options"), reason="needs SQLAlchemy 2.1")
def test_wrappers_options_replace_those_of_the_sessionmaker(bank):
    def handle(event, session):
        session.commit()
        session.add(Note(body=str(event.payload)))  # `execute` prefers the Session's options to the Connection's

    consumer = with_tenant(sessionmaker(bank.engine(), execution_options=PUBLIC))
    assert run(bank, consumer, handle, handle) == ["applied"] * 2
    assert notes(bank) == (["0"], ["1"])


def test_wrappers_options_reach_a_thread_without_the_context(bank):
    def handle(event, session):
        session.commit()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(write, session, "thread").result()

    assert run(bank, with_tenant(bank.engine()), handle) == ["applied"]
    assert notes(bank) == (["thread"], [])


def test_wrappers_options_end_with_a_failed_attempt(bank):
    assert run(bank, with_tenant(bank.engine()), lambda event: 1 / 0, following) == ["retry", "applied"]
    assert notes(bank) == ([], ["following"])


def test_handlers_options_end_at_its_commit_despite_a_wrapper(bank):
    def handle(event, session):
        session.connection().execution_options(**PUBLIC)
        write(session, "first")
        session.commit()
        write(session, "second")

    assert run(bank, with_tenant(bank.engine()), handle) == ["applied"]
    assert notes(bank) == (["second"], ["first"])


def test_wrappers_options_do_not_stay_on_a_tests_connection(bank):
    events = [Event(topic="bank", type="e", key="k", payload=number) for number in range(2)]
    with bank.engine().begin() as connection:
        consumer = with_tenant(sessionmaker(connection))
        consumer.on("e")(lambda event, session: write(session, str(event.payload)))
        Rehearsal(consumer).deliver(*events, shuffled=False)
    assert notes(bank) == (["0"], ["1"])
