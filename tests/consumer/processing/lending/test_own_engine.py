"""Without `database`, only the handler's session joins the event's transaction, and not the engine behind it."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from consumer import Consumer, Execute, separate_transaction
from consumer.processing.lending.adapters.sqlalchemy_scope import scope_of
from consumer.testing import Rehearsal
from outbox import Event
from outbox.errors import HandlerMisuse
from tests.consumer.processing.application import Application, error, processor, run
from tests.support.bank import ADD_NOTE, Note, delivery

ENGINES = {
    "connection": lambda session: session.connection().engine,
    "bind": lambda session: session.get_bind().engine,
}
engines = pytest.mark.parametrize("engine_of", ENGINES.values(), ids=ENGINES)


def consumer():
    return Consumer("bank", topics=["bank"])


@engines
def test_commit_on_the_sessions_engine_is_refused_before_an_external_call(bank, engine_of):
    """It marks a payout as begun. If it joined, a crash would undo the mark, and the payout would be sent again."""
    payouts = []

    def pay(event, session):
        with engine_of(session).begin() as separate:
            separate.execute(ADD_NOTE, {"body": "begun"})
        payouts.append(event.id)

    assert run(bank, consumer(), pay) == ["retry"]
    assert (payouts, bank.notes) == ([], [])
    assert "separate_transaction" in error(bank)


@pytest.mark.long
def test_commit_on_an_async_sessions_engine_is_refused(bank):
    async def pay(event, session):
        async with AsyncEngine((await session.connection()).sync_connection.engine).begin() as separate:
            await separate.execute(ADD_NOTE, {"body": "begun"})

    assert run(bank, consumer(), pay) == ["retry"]
    assert "separate_transaction" in error(bank)


@engines
def test_stated_commit_on_the_sessions_engine_survives_a_failure(bank, engine_of):
    def pay(event, session):
        session.execute(ADD_NOTE, {"body": "paid"})
        engine = engine_of(session)
        with separate_transaction(), engine.begin() as separate:
            separate.execute(ADD_NOTE, {"body": "begun"})
        raise LookupError

    assert run(bank, consumer(), pay) == ["retry"]
    assert bank.notes == ["begun"]


def test_second_session_on_the_same_bind_joins(bank):
    def add(event, session):
        with Session(session.get_bind()) as second, second.begin():
            second.execute(ADD_NOTE, {"body": event.payload})
        if event.payload == 0:
            raise LookupError

    assert run(bank, consumer(), add, add) == ["retry", "applied"]
    assert bank.notes == ["1"]


def test_session_keeps_one_connection_for_its_transaction(bank):
    connections = []

    def connect_twice(event, session):
        connections.append(session.connection())
        connections.append(session.connection())

    assert run(bank, consumer(), connect_twice) == ["applied"]
    assert connections[0] is connections[1]


def test_barrier_keeps_the_connection_after_a_failed_attempt(bank):
    """psycopg's rollback drops every prepared statement, and the barrier has its own on the same connection."""
    app = consumer()
    backends = set()

    @app.on("note", raw=True)
    def note(event, connection):
        backends.update(connection.execute("SELECT pg_backend_pid()", prepare=True).fetchone())
        if event.payload == "bad":
            raise LookupError

    worker = processor(bank, app)
    for payload in ("good", "bad", "good"):
        worker.process([delivery("note", payload), delivery("note", "good"), delivery("note", "good")])
    assert len(backends) == 1


@pytest.mark.parametrize("has_database", [False, True])
def test_session_joins_in_a_thread_that_lacks_the_handlers_context(bank, has_database):
    def add(session, body):
        session.execute(ADD_NOTE, {"body": body})
        session.commit()

    def add_in_thread(event, session):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(add, session, event.payload).result()
        if event.payload == 0:
            raise LookupError

    app = Application(bank, "psycopg").consumer() if has_database else consumer()
    assert run(bank, app, add_in_thread, add_in_thread) == ["retry", "applied"]
    assert bank.notes == ["1"]


@pytest.mark.long
def test_closing_the_session_fails_the_attempt_only_if_it_would_lose_writes(bank):
    def closing(*steps):
        def handle(event, session):
            with session:
                for step in steps:
                    step(session)

        return handle

    async def close_async(event, session):
        async with session:
            await session.execute(ADD_NOTE, {"body": "lost"})

    def write(session):
        session.execute(ADD_NOTE, {"body": "written"})

    losing = [closing(write), closing(lambda session: session.add(Note(body="lost"))), close_async]
    correct = [
        closing(write, Session.commit),
        closing(write, Session.rollback, write, Session.commit),
        closing(lambda session: session.get(Note, 1)),
    ]
    assert run(bank, consumer(), *losing, *correct) == ["retry"] * 3 + ["applied"] * 3
    assert (bank.notes, bank.failures) == (["written"] * 2, [("HandlerMisuse", 1)] * 3)


@pytest.mark.long
def test_rehearsal_refuses_a_write_through_the_applications_sessionmaker(bank):
    application = Application(bank, "psycopg")
    app = consumer()
    app.on("paid")(lambda event, session: application.add_note("separate"))
    with pytest.raises(HandlerMisuse, match="another connection"):
        Rehearsal(app, application.Session).deliver(Event(topic="bank", type="paid", payload=1))
    assert bank.notes == []


def test_another_handlers_ddl_does_not_repeat_a_returned_statement(bank):
    app = consumer()
    calls = []

    @app.on("note")
    def note(event, session):
        calls.append(event.payload)
        return Execute(ADD_NOTE, {"body": "x"})

    @app.on("drop")
    def drop(event, session):
        for _ in range(7):  # psycopg deallocates only if it has prepared a statement itself
            session.execute(text("SELECT 1"))
        session.execute(text("DROP TABLE IF EXISTS absent"))

    kinds = ["note", "note", "drop", "note", "note"]
    processor(bank, app).process([delivery(kind, number) for number, kind in enumerate(kinds)])
    assert calls == [0, 1, 3, 4]


def test_forked_child_is_not_lent_its_parents_connection(bank):
    exit_codes = []

    def fork(event, session):
        child = os.fork()
        if child == 0:
            os._exit(int(scope_of(session) is not None))
        _, status = os.waitpid(child, 0)
        exit_codes.append(os.waitstatus_to_exitcode(status))

    assert run(bank, consumer(), fork) == ["applied"]
    assert exit_codes == [0]
