"""An application's tests under the tracer of `proxies`. `test_proxies` runs them in another process."""

from tests.addons import proxies

proxies.install()  # before the imports, as a tracer's launcher does

# ruff: noqa: E402
import asyncio
import runpy
import sys
from contextlib import closing

import asyncpg
import django
import psycopg
import psycopg2
import pytest
import wrapt
from django.conf import settings
from django.db import connection as django_connection
from django.db import transaction
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import NullPool

from consumer import Consumer, Execute, Retry
from consumer.processing.lending.drivers import DRIVERS
from outbox import Event, record, record_async
from outbox.postgres import connections, watchdog
from tests.support.proxy import Proxy, port_of, through
from tests.support.watchdog import questions as questions

INSERT = "INSERT INTO effects VALUES (1)"
JOINED = ["psycopg", "psycopg2", "psycopg_async", "asyncpg"]
# Django is last, because once it is configured, every consumer connects to its database.
STACKS = ["raw", "session", "async_session", *JOINED, "django"]


@pytest.fixture(scope="session")
def outbox_prepare():
    def prepare(engine):
        with engine.begin() as connection:
            connection.execute(text("CREATE TABLE effects (n int)"))

    return prepare


@pytest.fixture
def url(outbox_database_url):
    return outbox_database_url


def event(type="e"):
    return Event(topic="t", type=type, payload={})


def send(url, *types):
    with psycopg.connect(url) as connection:
        record(connection, *map(event, types))


def column(url, query):
    with psycopg.connect(url) as connection:
        return [value for (value,) in connection.execute(query)]


def engine_of(url, driver):
    create = create_async_engine if "async" in driver else create_engine
    return create(make_url(url).set(drivername=f"postgresql+{driver}"), poolclass=NullPool)


def test_writer_joins_the_transaction_of_each_driver(url):
    for connect in psycopg.connect, psycopg2.connect:
        with closing(connect(url)) as connection:
            assert isinstance(connection, wrapt.ObjectProxy)
            record(connection, event("lost"))
            connection.rollback()
            record(connection, event(), event())
            connection.commit()

    async def record_with(connect):
        connection = await connect(url)
        assert isinstance(connection, wrapt.ObjectProxy)
        async with connection.transaction():
            await record_async(connection, event())
        await connection.close()

    asyncio.run(record_with(psycopg.AsyncConnection.connect))
    asyncio.run(record_with(asyncpg.connect))
    assert column(url, "SELECT type FROM outbox") == ["e"] * 6


def test_commands(url, outbox_redis_url, outbox_key_prefix, outbox_run, monkeypatch):
    app = Consumer("app", topics=["t"])
    app.on("e", retry=Retry(attempts=1))(lambda event: 1 / 0)
    send(url, "e")
    outbox_run(app)
    monkeypatch.setenv("DATABASE_URL", url)
    monkeypatch.setenv("REDIS_URL", outbox_redis_url)
    monkeypatch.setenv("OUTBOX_KEY_PREFIX", outbox_key_prefix)
    for command in "outbox migrate", "outbox status", "consumer migrate", "consumer dead list app":
        monkeypatch.setattr(sys, "argv", command.split())
        with pytest.raises(SystemExit) as ended:
            runpy.run_module(sys.argv[0], run_name="__main__")
        assert not ended.value.code, command


def test_watchdog_drops_our_connection(url, questions):
    with Proxy(port_of(url)) as network, closing(connections.connect(through(network, url), "test")) as connection:
        watchdog.watch(connection)
        network.deafen()
        with pytest.raises(psycopg.OperationalError):
            connection.execute("SELECT 1")


@pytest.mark.parametrize("driver", JOINED)
def test_watchdog_drops_the_applications_connection(url, questions, driver, caplog):
    def query(connection):
        driver_class = DRIVERS[connection.dialect.driver, connection.dialect.is_async]
        watch = driver_class(connection.connection.dbapi_connection, print).watch
        network.deafen()
        with pytest.raises(Exception, match=r"closed|EOF"), watch:
            connection.execute(text("SELECT 1"))

    async def query_async():
        async with engine.connect() as connection:
            await connection.run_sync(query)

    with Proxy(port_of(url)) as network:
        engine = engine_of(through(network, url), driver)
        if "async" in driver:
            asyncio.run(query_async())
        else:
            query(engine.connect())
    assert "connection_dropped" in [getattr(each, "action", None) for each in caplog.records]


@pytest.mark.parametrize("stack", ["raw", "psycopg"])
def test_commit_through_a_cursors_connection_is_deferred(url, outbox_run, stack):
    engine = None if stack == "raw" else engine_of(url, stack)
    app = Consumer("app", topics=["t"], database=engine)

    @app.on("e", raw=True, retry=Retry(attempts=1))
    def handle(event, connection):
        connection.execute(INSERT).connection.commit()  # execute() returns the cursor from inside the proxy
        connection.commit()
        raise ValueError

    send(url, "e")
    assert outbox_run(app) == {"dead": 1}
    assert column(url, "SELECT n FROM effects") == []


def test_returned_statement(url, outbox_run):
    app = Consumer("app", topics=["t"])
    app.on("e", raw=True)(lambda event, connection: Execute("INSERT INTO effects VALUES (%s)", [1]))
    send(url, "e", "e")
    assert outbox_run(app) == {"applied": 2}
    assert column(url, "SELECT n FROM effects") == [1, 1]


def work(received, execute, caller):
    execute(INSERT)
    record(caller, Event(topic="other", type=received.type, payload={}))
    if received.type == "commits":
        execute("COMMIT")
    elif received.type == "sleeps":
        execute("SELECT pg_sleep(600)")


def finish(received):
    if received.type == "fails":
        raise ValueError


def handle_raw(received, connection):
    work(received, connection.execute, connection)
    connection.commit()
    finish(received)


def handle_session(received, session):
    with session.begin_nested():
        work(received, lambda statement: session.execute(text(statement)), session)
    session.commit()
    finish(received)


async def handle_async_session(received, session):
    await session.run_sync(lambda inner: handle_session(received, inner))


def handle_django(received):
    with transaction.atomic(), django_connection.cursor() as cursor, transaction.atomic():
        work(received, cursor.execute, django_connection)
    finish(received)


def configure_django(url):
    if not settings.configured:
        settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql"}})
        django.setup()
    django_connection.close()
    parts = make_url(url)
    django_connection.settings_dict.update(
        NAME=parts.database, USER=parts.username, PASSWORD=parts.password, HOST=parts.host, PORT=parts.port
    )


@pytest.mark.parametrize("stack", STACKS)
def test_only_a_successful_handler_takes_effect(url, outbox_run, stack):
    database = engine_of(url, stack) if stack in JOINED else None
    if stack == "django":
        configure_django(url)
        database = "default"
        handler = handle_django
    elif stack == "raw":
        handler = handle_raw
    else:
        handler = handle_async_session if "async" in stack else handle_session
    app = Consumer("app", topics=["t"], database=database)
    timeouts = {"fails": None, "commits": None, "sleeps": 0.2, "succeeds": None}
    for name, seconds in timeouts.items():
        app.on(name, raw=stack == "raw", retry=Retry(attempts=1), timeout_seconds=seconds)(handler)
    send(url, *timeouts)
    proxies.statements.clear()

    assert outbox_run(app) == {"applied": 1, "dead": 3}
    assert INSERT in proxies.statements
    assert column(url, "SELECT n FROM effects") == [1]
    assert column(url, "SELECT type FROM outbox WHERE topic = 'other'") == ["succeeds"]
    errors = column(url, "SELECT error_class FROM dead_letters")
    assert {name.rpartition(".")[2] for name in errors} == {"ValueError", "HandlerMisuse", "HandlerTimeout"}
