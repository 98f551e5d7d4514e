"""The test tools apply events to a kept copy."""

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from consumer import Retry
from consumer.testing import Rehearsal
from outbox import Event
from outbox.errors import SettingsError
from outbox.testing import capture
from tests.outbox.recorded_tables.database import connect
from tests.support.copies import copying
from tests.support.django_project import DjangoProject

pytestmark = pytest.mark.long

PRICES = "CREATE TABLE prices (id int PRIMARY KEY, cents int CHECK (cents >= 0), name text)"


def saved(key, version, **fields):
    return Event(topic="products", type="product.saved", key=str(key), version=version, payload=fields)


def deleted(key, version):
    return Event(topic="products", type="product.deleted", key=str(key), version=version, payload={})


def engine_for(url, driver="psycopg"):
    address = sqlalchemy.make_url(url).set(drivername=f"postgresql+{driver}")
    create = create_async_engine if "async" in driver else sqlalchemy.create_engine
    return create(address, poolclass=sqlalchemy.NullPool)


def prices(connection):
    return connection.execute("SELECT * FROM prices ORDER BY id").fetchall()


@pytest.fixture
def store(migrated_databases):
    """A database without the consumer's tables."""
    with connect(migrated_databases("outbox"), autocommit=True) as connection:
        connection.execute(PRICES)
        yield connection


@pytest.mark.parametrize(
    ("argument", "driver"),
    [
        ("database", "psycopg"),
        ("database", "psycopg2"),
        ("database", "psycopg_async"),
        ("database", "asyncpg"),
        ("session", "psycopg"),
        ("session", "psycopg2"),
    ],
)
def test_newest_event_of_each_row_is_kept(store, argument, driver):
    engine = engine_for(store.url, driver)
    retry = Retry(attempts=2)
    if argument == "database":
        rehearsal = Rehearsal(copying(database=engine, retry=retry))
    else:
        rehearsal = Rehearsal(copying(retry=retry), sessionmaker(engine))
    rehearsal.deliver(saved(1, 1, cents=1), saved(1, 4, cents=4, name="5% :off"), saved(2, 2, cents=2), deleted(2, 5))
    rehearsal.deliver(saved(1, 3, cents=3), saved(2, 3, cents=3))
    assert prices(store) == [(1, 4, "5% :off")]

    result = rehearsal.deliver(saved(1, 9, cents=-1), saved(3, 6, cents=6), strict=False, shuffled=False)
    assert result.outcomes == {"applied": 1, "dead": 1}
    rehearsal.deliver(saved(1, 7, cents=7))  # the failed event's version was rolled back
    assert prices(store) == [(1, 7, "5% :off"), (3, 6, None)]


@pytest.mark.parametrize("argument", ["database", "session"])
def test_rows_stay_in_the_tests_transaction(store, argument):
    with engine_for(store.url).connect() as connection:
        connection.begin()
        factory = sessionmaker(connection, join_transaction_mode="create_savepoint")
        consumer = copying(database=factory) if argument == "database" else copying()
        Rehearsal(consumer, factory).deliver(saved(1, 1, cents=1))
        assert connection.exec_driver_sql("SELECT id FROM prices").all() == [(1,)]
    assert prices(store) == []


def test_captured_events_are_delivered_exactly(store):
    store.execute("CREATE TABLE products (id int PRIMARY KEY, data jsonb, image bytea)")
    store.execute("CREATE TABLE mirror (LIKE products INCLUDING ALL)")
    store.record(columns=["data", "image"])
    with capture(store.url) as events:
        store.execute("INSERT INTO products VALUES (1, '0'), (2, '0')")
        store.execute(r"UPDATE products SET data = '[0.12345678901234567890123]', image = '\x00ff'")
        store.execute("DELETE FROM products WHERE id = 2")
    Rehearsal(copying("mirror", database=engine_for(store.url))).deliver(*events)
    rows = store.execute("SELECT id, data::text, image FROM mirror").fetchall()
    assert rows == [(1, "[0.12345678901234567890123]", b"\x00\xff")]


@pytest.mark.parametrize("given", ["SQLite database", "SQLite session", "no session", "test double"])
def test_anything_but_postgresql_is_refused(given):
    sqlite = sqlalchemy.create_engine("sqlite://")
    consumer = copying(database=sqlite) if given == "SQLite database" else copying()
    session = {"SQLite session": lambda: Session(sqlite), "test double": object}.get(given)
    with pytest.raises(SettingsError, match="needs PostgreSQL for table prices"):
        Rehearsal(consumer, session).deliver(saved(1, 1, cents=1), strict=False)


def test_table_is_checked_as_by_a_worker(store):
    store.execute("ALTER TABLE prices ADD stock int NOT NULL")
    rehearsal = Rehearsal(copying(columns=["cents"], database=engine_for(store.url)))
    with pytest.raises(SettingsError, match="'stock'"):
        rehearsal.deliver(saved(1, 1, cents=1))


def test_django_test_case(tmp_path, database_url, redis_url, prefix):
    with DjangoProject(tmp_path, database_url, redis_url, prefix) as project:
        project.sql("CREATE TABLE products (id int PRIMARY KEY, cents int)")
        project.sql("SELECT outbox_record_changes('products', 'products', 'product', '{cents}')")
        project.sql(PRICES)
        shown = project.shell("""
            import unittest
            from django.test import TestCase
            from consumer import Consumer
            from consumer.testing import Rehearsal
            from outbox.testing import capture
            store = Consumer("store", topics=["products"], database="default")
            store.keep_copy("prices", topic="products", type="product", columns=["cents"])
            class Prices(TestCase):
                def runTest(self):
                    with capture() as events, connection.cursor() as cursor:
                        cursor.execute("INSERT INTO products VALUES (1, 1); UPDATE products SET cents = 2")
                    Rehearsal(store).deliver(*events, shuffled=False)
                    with connection.cursor() as cursor:
                        cursor.execute("SELECT id, cents FROM prices")
                        show(*cursor.fetchall())
            result = unittest.TestSuite([Prices()]).run(unittest.TestResult())
            show(*[text for _, text in result.errors])
        """)
        assert shown == [[[1, 2]], []]
        assert project.sql("SELECT * FROM prices") == []


def test_outbox_run_applies_changes(outbox_database_url, outbox_run, caplog):
    with connect(outbox_database_url, autocommit=True) as database:
        database.execute(PRICES)
        database.execute("CREATE TABLE products (LIKE prices INCLUDING ALL)")
        database.record(columns=["cents", "name"])
        consumer = copying(database=engine_for(outbox_database_url))
        database.execute("INSERT INTO products VALUES (1, 1, 'a'), (2, 2, 'b')")
        assert outbox_run(consumer) == {"applied": 2}
        database.execute("UPDATE products SET cents = 5 WHERE id = 1; DELETE FROM products WHERE id = 2")
        assert outbox_run(consumer) == {"applied": 2}
        assert prices(database) == [(1, 5, "a")]
    assert [record.getMessage() for record in caplog.records if record.levelname in ("WARNING", "ERROR")] == []
