"""``Consumer(database=…)`` is validated when it is built, and read and checked when a worker starts."""

import re
import secrets
from contextlib import closing

import pytest
import sqlalchemy
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.orm import Session

from consumer import Consumer
from consumer.processing.lending.startup import default_settings
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.errors import DatabaseUnavailable, SettingsError
from outbox.settings import database_address
from tests.consumer.processing.application import Application
from tests.support.bank import delivery
from tests.support.consumer_harness import site  # noqa: F401 - a fixture
from tests.support.memory_transport import MemoryTransport

APPLICATION = """
import os
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker
from consumer import Consumer

SessionLocal = sessionmaker(create_engine(os.environ["SHOP_URL"].replace("postgresql:", "postgresql+psycopg2:")))
with SessionLocal() as session:  # leaves a connection in the pool, which the children must not share
    session.execute(text("SELECT 1"))
    imported_by = os.getpid()
wallet = Consumer("ledger", topics=["accounts"], database=SessionLocal)

@wallet.on("credited")
def credit(event):
    with SessionLocal.begin() as session:
        assert os.getpid() == imported_by
        session.execute(text("INSERT INTO effects VALUES (:id, 1)"), {"id": event.id})
        session.execute(text("UPDATE accounts SET balance = balance + 1"))
"""


def start(bank, consumer):
    """Run a worker's first iteration with one event, and return the outcomes."""
    transport = MemoryTransport()
    transport.add("bank", delivery("e").fields)
    settings = ConsumerSettings(database_url=bank.url, redis_url="redis://unused", block_seconds=0.01)
    with closing(Worker(consumer, settings, transport=transport)) as worker:
        return worker.run_once()


def noting(app):
    consumer = app.consumer()
    consumer.on("e")(app.adapted(lambda event: app.add_note("a")))
    return consumer


@pytest.mark.parametrize("database", ["postgresql://app:secret@db/app", "password=secret", "", Session, Session(), 1])
def test_invalid_database(database):
    with pytest.raises(SettingsError, match="database must be") as raised:
        Consumer("c", topics=["t"], database=database)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(("transaction", "handler"), [(False, lambda job, session: None), ("yes", lambda job: None)])
def test_invalid_transaction_option(transaction, handler):
    with pytest.raises(SettingsError, match="transaction"):
        Consumer("c", queues=["q"]).job("e", transaction=transaction)(handler)


def test_handler_without_a_session_on_the_consumers_own_connection(bank):
    async def is_async(event):
        pass

    assert bank.run(lambda event: None, is_async) == ["applied"] * 2


@pytest.mark.long
def test_sessionmaker_may_be_configured_in_the_lifespan(bank):
    app = Application(bank, "psycopg2")
    app.Session.configure(bind=None)
    consumer = noting(app)
    with pytest.raises(SettingsError, match="no engine"):
        start(bank, consumer)

    @consumer.lifespan
    def configure():
        yield app.Session.configure(bind=app.engine)

    assert (start(bank, consumer), bank.notes) == ({"applied": 1}, ["a"])


def test_sync_handler_with_an_async_database(async_app, bank):
    consumer = async_app.consumer()

    @consumer.on("e")
    def blocking(event):
        pass

    with pytest.raises(SettingsError, match="blocking must be `async def`"):
        start(bank, consumer)


def test_async_handler_with_a_sync_database(sync_app, bank):
    consumer = sync_app.consumer()

    @consumer.on("e")
    async def blocking(event):
        pass

    with pytest.raises(SettingsError, match="blocking must be a plain `def`"):
        start(bank, consumer)


@pytest.mark.long
def test_another_database(app, bank, empty_database_url):
    with pytest.raises(SettingsError, match="DATABASE_URL") as raised:
        start(bank, noting(Application(bank, app.driver, empty_database_url)))
    assert all(conninfo_to_dict(url)["dbname"] in str(raised.value) for url in (bank.url, empty_database_url))


def test_unreachable_database_is_an_outage(app, bank):
    url = sqlalchemy.make_url(bank.url).set(database="missing").render_as_string(False)
    with pytest.raises(DatabaseUnavailable, match="handlers' database"):
        start(bank, noting(Application(bank, app.driver, url)))


@pytest.mark.long
def test_printed_grants_are_sufficient(app, bank):
    role = f"App {secrets.token_hex(4)}"
    bank.connection.execute(f"""CREATE ROLE "{role}" LOGIN PASSWORD 'x'""")
    bank.callback(bank.connection.execute, f'DROP OWNED BY "{role}"; DROP ROLE "{role}"')
    url = sqlalchemy.make_url(bank.url).set(username=role, password="x").render_as_string(False)
    consumer = noting(Application(bank, app.driver, url))
    with pytest.raises(SettingsError, match="lacks privileges") as raised:
        start(bank, consumer)
    bank.connection.execute(re.search("GRANT.*", str(raised.value))[0])
    assert start(bank, consumer) == {"applied": 1}
    assert bank.column("SELECT author FROM notes") == [role]


def test_url_is_derived_unless_the_environment_has_one(monkeypatch):
    query = {"options": "-c search_path=a,b", "ssl": "require"}
    url = sqlalchemy.URL.create("postgresql+psycopg2", "a@b", "p @/:%+", "db", 5433, "shop", query)
    consumers = [Consumer("a", topics=["t"]), Consumer("b", topics=["t"], database=sqlalchemy.create_engine(url))]
    monkeypatch.delenv("DATABASE_URL", raising=False)
    assert conninfo_to_dict(database_address(default_settings(consumers)["database_url"])) == {
        "user": "a@b", "password": "p @/:%+", "host": "db", "port": "5433", "dbname": "shop",
        "options": "-c search_path=a,b", "sslmode": "require",
    }  # fmt: skip
    monkeypatch.setenv("DATABASE_URL", "postgresql:///other")
    assert default_settings(consumers) == {}


@pytest.mark.long
def test_processes_without_database_url(site):  # noqa: F811 - the fixture
    site.hand_out(APPLICATION)
    site.add(100)
    site.consumer(DATABASE_URL="", SHOP_URL=site.database_url, CONSUMER_PROCESSES="2")
    site.settled(100)
    assert "handler failed" not in site.output()
