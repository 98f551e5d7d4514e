"""A handler that commits to the consumer's database on another connection is reported once."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import NullPool, create_engine, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from consumer import Consumer
from consumer.processing.calls import other_connections
from consumer.processing.processor import Processor
from tests.support.bank import ADD_NOTE, Bank, Note, Wallet, delivery


@pytest.fixture
def warnings(caplog, monkeypatch):
    monkeypatch.setattr(other_connections, "_reported", set())
    return lambda: [each.getMessage() for each in caplog.records if getattr(each, "action", "") == "separate_commit"]


def url(bank, driver):
    return bank.url.replace("postgresql:", f"postgresql+{driver}:")


def add_note(engine):
    with Session(engine) as session:
        session.add(Note(body="note"))
        session.commit()


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_each_handler_is_reported_once(bank, warnings, driver):
    engine = create_engine(url(bank, driver), pool_size=1, max_overflow=0)
    bank.callback(engine.dispose)
    consumer = Consumer("bank", topics=["bank"])

    @consumer.on("first")
    def first_handler(event, session):
        add_note(engine)

    @consumer.on("second", raw=True)
    def second_handler(event, connection):
        with engine.begin() as other:
            other.execute(text("/* a */ WITH n AS (INSERT INTO notes (body) VALUES ('note') RETURNING id) TABLE n"))

    outcomes = Processor(consumer, bank.engine()).process([delivery(kind) for kind in ("first", "second") * 2])
    assert (outcomes, bank.notes) == (["applied"] * 4, ["note"] * 4)
    first, second = warnings()
    assert "first_handler" in first
    assert "second_handler" in second


@pytest.mark.parametrize(("end", "count"), [("commit", 1), ("rollback", 0)])
def test_engine_with_execution_options_is_observed(bank, warnings, end, count):
    engine = bank.engine().execution_options(isolation_level="SERIALIZABLE")

    def handle(event, session):
        with engine.connect() as other:
            other.execute(ADD_NOTE, {"body": "note"})
            getattr(other, end)()
            other.execute(select(1))
            other.commit()

    assert (bank.run(handle), len(bank.notes), len(warnings())) == (["applied"], count, count)


def test_autocommit_write_is_reported(bank, warnings):
    def handle(event, session):
        with bank.engine().execution_options(isolation_level="AUTOCOMMIT").connect() as other:
            other.execute(ADD_NOTE, {"body": "note"})

    assert (bank.run(handle), bank.notes, len(warnings())) == (["applied"], ["note"], 1)


@pytest.mark.parametrize("how", ["asyncpg", "psycopg", "to_thread"])
def test_async_handler_is_reported(bank, warnings, how):
    async def handle(event, session):
        if how == "to_thread":
            await asyncio.to_thread(add_note, bank.engine())
            return
        async with AsyncSession(create_async_engine(url(bank, how), poolclass=NullPool)) as other:
            other.add(Note(body="note"))
            await other.commit()

    assert (bank.run(handle), bank.notes, len(warnings())) == (["applied"], ["note"], 1)


def test_harmless_use_is_not_reported(bank, warnings, empty_database_url):
    engine, sqlite = bank.engine(), create_engine("sqlite://")
    Note.__table__.create(sqlite)

    def own_session(event, session):
        session.add(Note(body="own"))
        session.commit()

    def read_only(event, session):
        with Session(engine) as other, other.begin():
            other.execute(text("SET LOCAL statement_timeout = '9s'"))
            other.execute(text("WITH w AS (SELECT * FROM wallets FOR UPDATE) SELECT * FROM w"))
            other.scalars(select(Wallet).with_for_update()).all()

    def rolled_back(event, session):
        with engine.connect() as other:
            other.execute(ADD_NOTE, {"body": "discarded"})
            other.rollback()
            other.execute(select(1))
            other.commit()

    def other_databases(event, session):
        add_note(elsewhere.engine())
        add_note(sqlite)

    def web_server_thread(event, session):
        server.submit(add_note, engine).result()

    with Bank(empty_database_url) as elsewhere, ThreadPoolExecutor(1) as server:
        server.submit(int).result()  # the thread exists before any handler runs
        assert bank.run(own_session, read_only, rolled_back, other_databases, web_server_thread) == ["applied"] * 5
        add_note(engine)
        assert (bank.notes, elsewhere.notes, warnings()) == (["own", "note", "note"], ["note"], [])
