"""Without `database`, only the handler's session joins the event's transaction, and not the engine behind it."""

import pytest
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from consumer import Consumer, separate_transaction
from tests.consumer.processing.application import error, processor, run
from tests.support.bank import ADD_NOTE, delivery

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
