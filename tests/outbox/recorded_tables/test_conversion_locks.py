"""The conversion of related tables from release 0.6.0 fails no statement of the application."""

# ruff: noqa: S608 - the statements are composed of constants

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg
import pytest

from outbox.errors import SchemaError
from outbox.migrate import migrate
from outbox.postgres import schema
from outbox.postgres.caller_migration import upgrade_step
from tests.migrations.definitions import read_definitions
from tests.outbox.recorded_tables.database import connect
from tests.outbox.recorded_tables.test_conversion import RELEASED_REVISION, install_release
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

SHOP = """
    CREATE TABLE customers (id int PRIMARY KEY, cents int);
    CREATE TABLE orders (id serial PRIMARY KEY, cents int, customer_id int REFERENCES customers);
    CREATE TABLE lines (id serial PRIMARY KEY, cents int, order_id int REFERENCES orders);
    INSERT INTO customers VALUES (1, 0), (2, 0), (3, 0);
    INSERT INTO orders (customer_id) VALUES (1)
"""
TABLES = "customers", "orders", "lines"
NEW_ORDER = "INSERT INTO orders (customer_id) VALUES (1)"
NEW_LINE = "INSERT INTO lines (order_id) VALUES (1)"
#: Each is a client's transaction. Together they lock each pair of tables in both orders.
TRAFFIC = [
    [NEW_ORDER],
    [NEW_LINE],
    ["SELECT count(*) FROM customers c JOIN orders o ON c.id = customer_id JOIN lines ON o.id = order_id"],
    ["SELECT count(*) FROM lines JOIN orders o ON o.id = order_id JOIN customers c ON c.id = customer_id"],
    ["UPDATE customers SET cents = cents + 1 WHERE id = 2", NEW_ORDER],
    [NEW_LINE, "UPDATE customers SET cents = cents + 1 WHERE id = 3"],
]


def with_command(url, wait_seconds=120):
    schema.upgrade(url, "outbox", wait_seconds=wait_seconds)


def as_django_does(url, wait_seconds=120):
    def attempt():
        with psycopg.connect(url) as connection:
            return upgrade_step(connection, "outbox", "public")

    schema.retry_while_locked(attempt, "public", "manage.py migrate", wait_seconds)


def in_own_transaction(url):
    with psycopg.connect(url) as connection:
        migrate(connection, "outbox")


def create_shop(url):
    install_release(url)
    with connect(url) as db:
        db.execute(SHOP)
        for table in TABLES:
            db.record(table, topic=table)


@pytest.fixture
def shop(empty_database_url):
    create_shop(empty_database_url)
    with connect(empty_database_url, autocommit=True) as db:
        yield db


def unconverted(db):
    return db.value("""
        SELECT ARRAY(
            SELECT 'public.' || tgrelid::regclass FROM pg_trigger
            WHERE tgname = 'outbox_changes' AND tgfoid::regproc::text ~ '^_outbox_changes_' ORDER BY 1)
    """)


@contextmanager
def running(url, transactions):
    """Repeat each transaction on its own connection, from before the block until after it. Raise their errors."""
    commits = [0] * len(transactions)
    done = threading.Event()

    def repeat(number):
        with psycopg.connect(url) as connection:
            while not done.wait(0.01):
                for statement in transactions[number]:
                    connection.execute(statement)
                connection.commit()
                commits[number] += 1

    def wait_for_commits():
        wanted = [count + 3 for count in commits]
        eventually(lambda: all(clients[n].done() or commits[n] >= wanted[n] for n in range(len(clients))))

    with ThreadPoolExecutor(len(transactions)) as pool:
        clients = [pool.submit(repeat, number) for number in range(len(transactions))]
        try:
            wait_for_commits()
            yield
            wait_for_commits()
        finally:
            done.set()
    for client in clients:
        client.result()


@pytest.mark.parametrize("upgrade", [with_command, as_django_does])
def test_no_statement_fails_or_is_missed_under_writes_and_joins(shop, upgrade):
    with running(shop.url, TRAFFIC):
        upgrade(shop.url)
    assert (unconverted(shop), shop.problems()) == ([], [])
    for table in "orders", "lines":
        recorded = shop.value("SELECT count(*) FROM outbox WHERE topic = %s", (table,))
        assert recorded == shop.value(f"SELECT count(*) FROM {table} WHERE (id, '{table}') <> (1, 'orders')")


@pytest.mark.parametrize("upgrade", [with_command, as_django_does, in_own_transaction])
def test_migration_gives_way_to_a_transaction_that_locks_in_the_opposite_order(shop, upgrade):
    with ThreadPoolExecutor() as pool, connect(shop.url) as application:
        application.execute(NEW_LINE.replace("(1)", "(NULL)"))
        migration = pool.submit(upgrade, shop.url)
        eventually(application.is_blocking)
        application.execute("UPDATE customers SET cents = 1; UPDATE orders SET cents = 1")
        application.commit()
        migration.result(120)
    assert (unconverted(shop), shop.problems()) == ([], [])


@pytest.mark.parametrize("upgrade", [with_command, as_django_does])
def test_timeout_names_the_table_and_the_next_run_finishes(shop, upgrade, empty_databases):
    with connect(shop.url) as report:
        report.execute("TABLE orders")
        with pytest.raises(SchemaError, match=r"table public\.orders;"):
            upgrade(shop.url, wait_seconds=0)
    assert shop.value("TABLE outbox_schema_version") == RELEASED_REVISION
    assert unconverted(shop) == ["public.lines", "public.orders"]
    with pytest.raises(psycopg.errors.UndefinedFunction):  # its check of the caller belongs to a later revision
        shop.execute(f"SELECT {shop.value('''SELECT _outbox_reader_name('customers')''')}(1)")
    shop.execute(f"INSERT INTO customers VALUES (4); {NEW_ORDER}")
    assert len(shop.take_events()) == 2

    upgrade(shop.url)
    other_url = empty_databases()
    create_shop(other_url)
    in_own_transaction(other_url)
    with connect(other_url) as other:
        assert without_state(shop) == without_state(other)


def without_state(db):
    """Describe the schema, without the rows."""
    definitions = read_definitions(db, "public")
    return {name: [line for line in lines if not line.startswith("row")] for name, lines in definitions.items()}


def test_timeout_in_the_callers_transaction_names_the_table(shop):
    with connect(shop.url) as report, connect(shop.url) as caller:
        report.execute("TABLE orders")
        caller.execute("SET lock_timeout = '50ms'")
        with pytest.raises(psycopg.errors.LockNotAvailable, match=r"table public\.orders"):
            migrate(caller, "outbox")
    assert len(unconverted(shop)) == len(TABLES)


def test_caller_keeps_its_settings(shop):
    settings = "SELECT current_setting('lock_timeout'), current_setting('search_path'), current_setting('role')"
    with connect(shop.url) as caller:
        caller.execute("SET lock_timeout = '17s'")
        before = caller.execute(settings).fetchone()
        migrate(caller, "outbox")
        assert caller.execute(settings).fetchone() == before
