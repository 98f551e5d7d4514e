"""A kept copy works with each kind of ``database``, and beside the consumer's other features."""

import asyncio
import contextlib
import gc
import tracemalloc

import flask
import psycopg
import pytest
import sqlalchemy
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import scoped_session, sessionmaker

from consumer import Retry
from consumer.background import BackgroundServices
from consumer.copies.statements import query
from outbox import Event, record
from outbox.migrate import migrate
from outbox.settings import RelaySettings
from outbox.transport.copies import Differences
from tests.support import loop_clock
from tests.support.copies import copying
from tests.support.django_project import DjangoProject

pytestmark = pytest.mark.long

CHECKED = "(id int PRIMARY KEY, cents int CHECK (cents <> 200), name text)"
#: Each driver takes some of this for a placeholder or an escape.
NAME = "5% %s %(a)s :a $1 {b} \\ ' é"
ONE_CONNECTION = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 5}
EXTENDED = pytest.mark.extended
ONCE = Retry(attempts=1)


def check_life_cycle(services, consumer, **settings):
    """Fill the copy, follow its source and repair it. The copy rejects one row on each path."""
    services.catalog.execute("SET session_replication_role = replica")
    services.catalog.execute("UPDATE products SET name = repeat(%s, 500)", [NAME])
    services.catalog.execute("RESET session_replication_role")
    services.start(consumer, **settings)
    assert services.summary().last.differences == Differences(missing=3, rejected=1, rejected_key="2")

    services.catalog.execute("UPDATE products SET cents = cents - 100, name = name || '!' WHERE id < 4")
    services.catalog.execute("DELETE FROM products WHERE id = 4")
    services.until(lambda: services.store.value("SELECT count(*) FROM dead_letters"))
    assert services.store.execute("SELECT key FROM dead_letters").fetchall() == [("3",)]
    services.catalog.execute("UPDATE products SET cents = 3 WHERE id = 3")
    services.until_equal()

    services.store.execute("UPDATE prices SET cents = 9 WHERE id = 1; INSERT INTO prices VALUES (9)")
    assert services.resync(consumer) == Differences(extra=1, different=1)
    assert not services.differing()


@pytest.mark.parametrize("driver", [None, "psycopg", "psycopg_async", "asyncpg"])
def test_connection_does_not_retain_the_rows(services, driver):
    row_bytes = 200_000
    services.create(rows=1, copy_shape=CHECKED)
    services.start(copying(database=services.engine(driver, **ONE_CONNECTION)) if driver else copying())
    tracemalloc.start()
    try:
        for letter in "abcdefghijklmnopqrst":
            services.catalog.execute("UPDATE products SET name = repeat(%s, %s)", [letter, row_bytes])
            services.until_equal()
        gc.collect()
        retained_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert retained_bytes < 10 * row_bytes


def test_connection_retains_its_prepare_threshold(services):
    with psycopg.connect(services.store.url, prepare_threshold=7) as connection:
        assert query(connection, "SELECT 1") == [(1,)]
        assert connection.prepare_threshold == 7
        with pytest.raises(psycopg.errors.DivisionByZero):
            query(connection, "SELECT 1 / 0")
        assert connection.prepare_threshold == 7


def task_scoped(engine):
    return async_scoped_session(async_sessionmaker(engine), asyncio.current_task)


@pytest.mark.parametrize(
    ("kind", "driver", "options"),
    [
        (None, "psycopg", {"isolation_level": "SERIALIZABLE"}),
        pytest.param(sessionmaker, "psycopg2", {"isolation_level": "REPEATABLE READ"}, marks=EXTENDED),
        (lambda engine: scoped_session(sessionmaker(engine)), "psycopg2", {"isolation_level": "AUTOCOMMIT"}),
        (None, "asyncpg", {"isolation_level": "SERIALIZABLE"}),
        pytest.param(task_scoped, "asyncpg", {}, marks=EXTENDED),
        (async_sessionmaker, "psycopg_async", {"isolation_level": "REPEATABLE READ"}),
    ],
)
def test_sqlalchemy_with_one_connection(services, kind, driver, options):
    services.create(rows=4, copy_shape=CHECKED)
    engine = services.engine(driver, **ONE_CONNECTION, **options)
    check_life_cycle(services, copying(retry=ONCE, database=kind(engine) if kind else engine))


def test_table_is_found_on_the_engines_search_path(services, monkeypatch):
    monkeypatch.setenv("CONSUMER_SCHEMA", "public")
    services.create(rows=4, copy_shape=CHECKED)
    services.store.execute("CREATE SCHEMA shop; ALTER TABLE prices SET SCHEMA shop; SET search_path = shop, public")
    engine = services.engine("psycopg2", connect_args={"options": "-c search_path=shop"})
    check_life_cycle(services, copying(retry=ONCE, database=sessionmaker(engine)))


def test_flask_sqlalchemy(services):
    services.create(rows=4, copy_shape=CHECKED)
    db = SQLAlchemy()

    class Price(db.Model):
        __tablename__ = "prices"
        id = db.Column(db.Integer, primary_key=True)

    consumer = copying(Price, database=db, retry=ONCE)
    web = flask.Flask("store")
    web.config["SQLALCHEMY_DATABASE_URI"] = sqlalchemy.make_url(services.store.url).set(
        drivername="postgresql+psycopg2"
    )
    db.init_app(web)
    check_life_cycle(services, consumer)
    with web.app_context():
        assert db.engine.pool.checkedout() == 0
        db.engine.dispose()


@pytest.mark.parametrize(
    ("driver", "is_async", "concurrency"),
    [
        pytest.param(None, False, 1, marks=EXTENDED),
        (None, True, 3),
        ("psycopg2", False, 3),
        ("asyncpg", True, 3),
        pytest.param("psycopg_async", True, 1, marks=EXTENDED),
    ],
)
def test_beside_handlers_and_callbacks(services, driver, is_async, concurrency):
    services.create(rows=4, copy_shape=CHECKED)
    services.store.execute("CREATE TABLE notes (body text)")
    consumer = copying(database=driver and services.engine(driver), retry=ONCE)
    add_note = text("INSERT INTO notes VALUES (:body)")
    wrapped = []

    def note(event, session):
        session.execute(add_note, {"body": event.type})

    async def note_async(event, session):
        await session.execute(add_note, {"body": event.type})

    def note_dead(event, _letter, session):
        note(event, session)

    async def note_dead_async(event, _letter, session):
        await note_async(event, session)

    @consumer.around
    @contextlib.contextmanager
    def wrap(event, session):
        wrapped.append(event.type)
        yield

    consumer.on("product.reviewed")(note_async if is_async else note)
    consumer.on_dead(note_dead_async if is_async else note_dead)
    check_life_cycle(services, consumer, concurrency=concurrency)

    with services.catalog.transaction():
        for cents in (5, 6):
            record(services.catalog, Event(topic="products", type="product.reviewed", key="1", payload={}))
            services.catalog.execute("UPDATE products SET cents = %s", [cents])
    services.until_equal()
    services.until(lambda: services.store.value("SELECT count(*) FROM notes") == 3)
    notes = [body for (body,) in services.store.execute("SELECT body FROM notes ORDER BY body")]
    assert notes == ["product.reviewed", "product.reviewed", "product.saved"]
    assert wrapped.count("product.reviewed") == 2
    assert "product.deleted" not in wrapped


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
def test_rows_bypass_the_statement_cache(services, driver):
    services.create(rows=0)
    engine = services.engine(driver, **ONE_CONNECTION)

    @sqlalchemy.event.listens_for(engine.sync_engine, "connect")
    def prepare_at_once(connection, _record):
        if driver == "psycopg_async":  # until then, it keeps the statement's text in order to count its uses
            connection.driver_connection.prepare_threshold = 0

    consumer = copying(database=engine)
    longest = []

    @consumer.on("product.reviewed")
    async def measure(event, session):
        longest.append(await session.scalar(text("SELECT max(length(statement)) FROM pg_prepared_statements")))

    services.start(consumer)
    services.catalog.execute("INSERT INTO products VALUES (1, 1, repeat('x', 20000))")
    services.until_equal()
    with services.catalog.transaction():
        record(services.catalog, Event(topic="products", type="product.reviewed", payload={}))
    services.until(lambda: longest)
    assert longest[0] < 20000


def test_background_services_on_the_applications_loop(services):
    loop_clock.resume()
    services.create()
    engine = services.engine("asyncpg", **ONE_CONNECTION)
    relay = RelaySettings(database_url=services.catalog.url, redis_url=services.redis_url, key_prefix=services.prefix)
    consumer = copying(database=async_sessionmaker(engine))

    async def until_total(cents):
        async with asyncio.timeout(60):
            while True:
                async with engine.connect() as connection:
                    if await connection.scalar(text("SELECT sum(cents) FROM prices")) == cents:
                        return
                await asyncio.sleep(0.02)

    async def serve():
        async with BackgroundServices(consumer, settings=services.settings(), relay_settings=relay):
            await until_total(600)
            services.catalog.execute("UPDATE products SET cents = 1")
            await until_total(3)
        await engine.dispose()

    asyncio.run(serve())
    assert not services.differing()


def test_django_model_through_manage_py(services, tmp_path):
    loop_clock.resume()
    with services.store.transaction():
        migrate(services.store)  # outbox_worker also runs a relay
    shape = "(id int PRIMARY KEY, cents int, name text, maker_id int)"
    services.catalog.execute(f"CREATE TABLE products {shape}")
    services.catalog.execute("INSERT INTO products VALUES (1, 1, 'a', 1), (2, 2, 'b', 1), (3, 3, 'no maker yet', 2)")
    services.catalog.record(columns=["cents", "name", "maker_id"])
    services.relay()
    with DjangoProject(tmp_path, services.store.url, services.redis_url, services.prefix) as project:
        project.configure('INSTALLED_APPS = ["consumer.django", "shop"]\ndel TASKS')
        project.write(
            "apps/shop/models.py",
            """
            from django.db import models
            class Maker(models.Model):
                id = models.AutoField(primary_key=True)
            class Price(models.Model):
                id = models.BigAutoField(primary_key=True)
                cents = models.IntegerField()
                name = models.TextField()
                maker = models.ForeignKey(Maker, models.PROTECT)
            """,
        )
        project.write(
            "apps/shop/handlers.py",
            """
            from consumer import Consumer
            from shop.models import Price
            store = Consumer("store", topics=["products"], database="default")
            store.keep_copy(Price, topic="products", type="product")
            """,
        )
        project.shell("""
            from shop.models import Maker, Price
            with connection.schema_editor() as editor:
                editor.create_model(Maker)
                editor.create_model(Price)
            Maker.objects.create()
        """)
        worker = project.start("outbox_worker")
        assert services.until_compared().differences == Differences(missing=2, rejected=1, rejected_key="3")
        services.catalog.execute("UPDATE products SET cents = 5, maker_id = 1; DELETE FROM products WHERE id = 2")
        services.until(lambda: not services.differing("id, cents, name, maker_id", "shop_price"))
        worker.terminate()

        services.store.execute("DELETE FROM shop_price WHERE id = 1")
        command = project.start("consumer", "resync", "shop.handlers:store", "shop_price", "--yes")
        services.until(lambda: command.poll() is not None)
        assert command.returncode == 3, project.log.read_text()
        assert not services.differing("id, cents, name, maker_id", "shop_price")
