"""`session_factory` and the handler's annotation choose the Session's class and options."""

from __future__ import annotations

import json
from decimal import Decimal
from functools import partial
from typing import Annotated

import pytest
import sqlmodel
from sqlalchemy import create_engine, func, literal, select
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.event import listen
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlmodel.ext.asyncio.session import AsyncSession as SQLModelAsyncSession

from consumer import Consumer
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from outbox import Event, SettingsError
from outbox.errors import DatabaseUnavailable
from tests.support.bank import Note, Wallet, delivery

#: Has no tables, so any use of it fails.
OTHER = create_engine("sqlite://")


class RoutingSession(Session):
    def get_bind(self, *_, **__):
        return OTHER

    def note(self):
        self.add(Note(body="note"))


FACTORIES = {
    "class": RoutingSession,
    "sessionmaker": sessionmaker(OTHER, class_=RoutingSession),
    "binds": sessionmaker(binds={Note: OTHER}, class_=RoutingSession, autobegin=False),
    "scoped": scoped_session(sessionmaker(OTHER, class_=RoutingSession)),
    "async": async_sessionmaker(sync_session_class=RoutingSession),
    "async_over_sessionmaker": async_sessionmaker(sync_session_class=sessionmaker(class_=RoutingSession)),
}


@pytest.mark.parametrize("kind", FACTORIES)
def test_factory_supplies_the_class_but_not_the_engine(bank, kind):
    async def handle_async(event, session):
        session.sync_session.note()

    bank.run(lambda event, session: session.note(), handle_async, session_factory=FACTORIES[kind])
    assert bank.notes == ["note"] * 2


def test_each_session_starts_with_the_factorys_options(bank):
    def handle(event, session):
        assert (session.autoflush, session.expire_on_commit, session.info.pop("app")) == (False, False, "bank")
        session.add(Note(body="note"))

    engine = OTHER.execution_options(schema_translate_map={None: "tenant"})
    factory = sessionmaker(engine, autoflush=False, expire_on_commit=False, info={"app": "bank"})
    bank.run(handle, handle, session_factory=factory)
    assert bank.column("SELECT body FROM tenant.notes") == ["note"] * 2


def test_scoped_session_is_the_handlers_during_the_call(bank):
    scoped = scoped_session(sessionmaker(OTHER))
    before = scoped()
    bank.run(lambda event, session: (scoped.add(Note(body="note")), scoped.commit()), session_factory=scoped)
    assert bank.notes == ["note"]
    assert scoped() is before


@pytest.mark.parametrize("raw", [False, True])
def test_scoped_session_stays_in_the_transaction_after_remove(bank, raw):
    scoped = scoped_session(sessionmaker(bank.engine()))

    def handle(event, session):
        for _ in range(2):
            scoped.add(Note(body=str(event.payload)))
            scoped.commit()
            scoped.remove()
        if event.payload == 0:
            raise ValueError

    assert bank.run(handle, handle, raw=raw, session_factory=scoped) == ["retry", "applied"]
    assert bank.notes == ["1", "1"]
    assert type(scoped()) is scoped.session_factory.class_


@pytest.mark.parametrize(
    ("factory", "message"),
    [
        (lambda: Session(), "must be a sessionmaker"),
        (Session(), "must be a sessionmaker"),
        (dict, "must be a sessionmaker"),
        (sessionmaker(OTHER, binds={Note: create_engine("sqlite://")}), "several engines"),
        (sessionmaker(twophase=True), "two-phase"),
    ],
)
def test_unsupported_factory_is_rejected(factory, message):
    with pytest.raises(SettingsError, match=message):
        Consumer("bank", topics=["bank"], session_factory=factory)


def sqlmodel_sync(event, session: sqlmodel.Session):
    session.exec(sqlmodel.select(Wallet).where(Wallet.id == 1)).one().balance += 1


def sqlmodel_annotated(event, session: Annotated[sqlmodel.Session, "dependency"]):
    sqlmodel_sync(event, session)


async def sqlmodel_async(event, session: SQLModelAsyncSession):
    assert isinstance(session, SQLModelAsyncSession)
    (await session.exec(sqlmodel.select(Wallet).where(Wallet.id == 1))).one().balance += 1


@pytest.mark.parametrize("handler", [sqlmodel_sync, sqlmodel_annotated, sqlmodel_async])
def test_annotation_chooses_the_class_with_or_without_a_factory(bank, handler):
    commits = []
    listen(factory := sessionmaker(), "after_commit", commits.append)
    bank.run(handler)
    bank.run(handler, session_factory=factory)
    assert (bank.column("SELECT balance FROM wallets WHERE id = 1"), len(commits)) == ([2], 1)


@pytest.mark.parametrize(
    ("create", "maker"), [(create_engine, sessionmaker), (create_async_engine, async_sessionmaker)]
)
@pytest.mark.parametrize("as_execution_option", [False, True])
def test_handlers_inherit_the_engines_settings(bank, create, maker, as_execution_option):
    level = {"isolation_level": "SERIALIZABLE"}
    engine = create(
        bank.url.replace("postgresql:", "postgresql+psycopg:"),
        connect_args={"options": "-c TimeZone=Asia/Riyadh -c search_path=tenant"},
        json_serializer=partial(json.dumps, default=float),
        json_deserializer=partial(json.loads, parse_float=Decimal),
        **({"execution_options": level} if as_execution_option else level),
    )
    settings, seen = map(func.current_setting, ("transaction_isolation", "TimeZone", "search_path")), []
    query = select(*settings, literal([Decimal("0.1")], JSONB))
    bank.run(*[lambda _, session: seen.extend(session.execute(query))] * 2, session_factory=maker(engine))
    assert seen == [("serializable", "Asia/Riyadh", "tenant", [Decimal("0.1")])] * 2


@pytest.mark.parametrize("kind", ["sessionmaker", "scoped", "async"])
def test_factory_may_be_configured_after_the_worker_has_connected(bank, kind):
    factory = {"sessionmaker": sessionmaker(), "scoped": scoped_session(sessionmaker()), "async": async_sessionmaker()}
    consumer, seen = Consumer("bank", topics=["bank"], session_factory=factory[kind]), []
    query = select(*map(func.current_setting, ("transaction_isolation", "search_path")))
    consumer.on("read")(lambda _, session: seen.append((*session.execute(query).one(), session.autoflush)))
    processor = Processor(consumer, bank.engine())
    processor.process([delivery("read")])

    engine = (create_async_engine if kind == "async" else create_engine)(
        bank.url.replace("postgresql:", "postgresql+psycopg:"),
        connect_args={"options": "-c search_path=tenant"},
        isolation_level="SERIALIZABLE",
    )
    factory[kind].configure(bind=engine, autoflush=False)
    processor.process([delivery("read")])
    assert seen == [("read committed", '"$user", public', True), ("serializable", "tenant", False)]


def test_factory_may_be_configured_in_the_lifespan(bank):
    consumer = Consumer("bank", topics=["bank"], session_factory=(factory := async_sessionmaker()))
    consumer.on("noted")(lambda _, session: session.note())

    @consumer.lifespan
    def configure():
        engine = OTHER.execution_options(schema_translate_map={None: "tenant"})
        factory.configure(bind=engine, sync_session_class=RoutingSession)
        yield

    Rehearsal(consumer, sessionmaker(bank.engine())).deliver(Event(topic="bank", type="noted", payload={}))
    assert bank.column("SELECT body FROM tenant.notes") == ["note"]


def test_no_handler_runs_with_a_factory_that_became_unsupported(bank):
    consumer = Consumer("bank", topics=["bank"], session_factory=(factory := sessionmaker(OTHER)))
    consumer.on("noted")(lambda _, session: session.add(Note(body="note")))
    processor = Processor(consumer, bank.engine())
    factory.configure(binds={Note: create_engine("sqlite://")})
    with pytest.raises(SettingsError, match="several engines"):
        processor.process([delivery("noted")])
    assert (bank.notes, bank.failures) == ([], [])


@pytest.mark.parametrize(
    ("create", "maker", "driver", "warnings"),
    [
        (create_engine, sessionmaker, "psycopg2", 1),
        (create_async_engine, async_sessionmaker, "asyncpg", 1),
        (create_engine, sessionmaker, "psycopg", 0),
        (create_async_engine, async_sessionmaker, "psycopg", 0),
    ],
)
def test_another_driver_is_reported_once(bank, caplog, create, maker, driver, warnings):
    factory = maker(create(bank.url.replace("postgresql:", f"postgresql+{driver}:")))
    for _worker in range(2):
        assert bank.run(lambda *_: None, session_factory=factory) == ["applied"]
    assert [(each.levelname, each.action) for each in caplog.records] == [
        ("WARNING", "session_factory_driver")
    ] * warnings


def test_no_handler_runs_while_the_engines_settings_are_unknown(bank):
    engine = create_engine(bank.url.replace("postgresql:", "postgresql+psycopg:"), connect_args={"user": "missing"})
    with pytest.raises(DatabaseUnavailable, match="session_factory"):
        bank.run(lambda _, session: session.add(Note(body="note")), session_factory=sessionmaker(engine))
    assert (bank.notes, bank.failures) == ([], [])
