"""`Rehearsal` on the consumer's database."""

from contextlib import nullcontext

import pytest
import sqlalchemy
from sqlalchemy import event, select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from consumer import Consumer, Retry, separate_transaction
from consumer.processing.aio.event_loop import run_on_loop
from consumer.testing import Rehearsal
from outbox import Event, record, record_async
from tests.support.bank import Base, Note, Wallet

EVENTS = [Event(topic="bank", type="e", key=key, payload={}) for key in ("good", "bad")]


def shop(factory, mails, can_commit_separately=False):
    """Return a consumer whose handler uses its own sessions, and fails for one event."""
    consumer = Consumer("bank", topics=["bank"], database=factory, retry=Retry(attempts=2))

    @consumer.on("e")
    def work(envelope):
        with factory() as session:
            record(session, Event(topic="out", type="undone", payload={}))
            session.add(Wallet(id=1, balance=0))
            with pytest.raises(IntegrityError):
                session.commit()
        with nullcontext() if can_commit_separately else separate_transaction(), factory.begin() as session:
            session.add(Note(body=envelope.key))
            record(session, Event(topic="out", type=envelope.key, payload={}))
            event.listen(session, "after_commit", lambda _: mails.append(envelope.key))
        assert envelope.key == "good"

    return consumer


@pytest.mark.parametrize("database", ["postgresql+psycopg2", "sqlite://"])
def test_own_sessions(bank, database):
    factory, mails = sessionmaker(), []
    rehearsal = Rehearsal(shop(factory, mails, can_commit_separately=database != "sqlite://"))
    is_sqlite = database == "sqlite://"
    engine = sqlalchemy.create_engine(database if is_sqlite else sqlalchemy.make_url(bank.url).set(drivername=database))
    bank.callback(engine.dispose)
    factory.configure(bind=engine)
    if is_sqlite:
        Base.metadata.create_all(engine)
        with factory.begin() as session:
            session.add(Wallet(id=1, balance=0))
    result = rehearsal.deliver(*EVENTS, strict=False)
    assert result.outcomes == {"applied": 1, "dead": 1}
    assert (mails, [each.type for each in result.recorded]) == (["good"], ["good"])
    with factory() as session:
        assert session.scalars(select(Note.body)).all() == ["good"]


def test_sessions_bound_to_a_tests_transaction(bank):
    with bank.engine().connect() as connection:
        connection.begin()
        factory, mails = sessionmaker(connection, join_transaction_mode="create_savepoint"), []
        assert Rehearsal(shop(factory, mails)).deliver(*EVENTS, strict=False).outcomes == {"applied": 1, "dead": 1}
        assert (mails, connection.scalars(select(Note.body)).all()) == (["good"], ["good"])
    assert bank.notes == []


def test_async_sqlite():
    engine = create_async_engine("sqlite+aiosqlite://")
    factory = async_sessionmaker(engine)
    consumer = Consumer("bank", topics=["bank"], database=factory, retry=Retry(attempts=1))

    @consumer.on("e")
    async def work(envelope):
        async with factory.begin() as session:
            session.add(Note(body=envelope.key))
            await record_async(session, Event(topic="out", type=envelope.key, payload={}))
        assert envelope.key == "good"

    async def create_tables():
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)

    async def read_and_dispose():
        async with factory() as session:
            bodies = (await session.scalars(select(Note.body))).all()
        await engine.dispose()
        return bodies

    run_on_loop(create_tables())
    result = Rehearsal(consumer).deliver(*EVENTS, strict=False)
    assert (run_on_loop(read_and_dispose()), [each.type for each in result.recorded]) == (["good"], ["good"])
