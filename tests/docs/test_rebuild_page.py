"""Run docs/how-to/rebuild.md with the handlers of two-services.md. The producer's table is the oracle."""

import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest

import outbox.cli
from outbox import Event, record
from tests.support import cached_cli
from tests.support.membership import services as services
from tests.support.restores import Scene
from tests.support.snippets import ROOT, blocks, shown
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

PAGE = "docs/how-to/rebuild.md"
SHOWN_VERSION = "1798736400000000"
PRODUCTS = """
    CREATE TABLE products (id text PRIMARY KEY, name text, cents int);
    INSERT INTO products SELECT id, 'tea', id FROM generate_series(1, 30) AS id
"""


@pytest.fixture
def scenes(database_url, redis_url, prefix, other_databases):
    with ExitStack() as stack:
        yield lambda: Scene(stack, database_url, redis_url, prefix, other_databases)


@pytest.fixture
def catalog(services):
    """The producer's connection. Its rows are older than the triggers."""
    services.outbox.db.execute(PRODUCTS)
    services.outbox.db.execute(shown("README.md", "table"))
    return services.outbox.db


@pytest.fixture
def start_store(services, monkeypatch, request):
    monkeypatch.setenv("STORE_URL", services.database.url.replace("postgresql://", "postgresql+psycopg://"))

    def start(name="store", table="prices", *, batch=False):
        (code,) = [block.text for block in blocks(ROOT / "docs/how-to/two-services.md") if block.name == "store.py"]
        if batch:
            code, replaced = re.subn(r'(?s)@store.on\("product.saved".*?\n\n', shown(PAGE, "batch"), code)
            assert replaced == 1
        module = {"__name__": name}
        exec(code.replace('"store"', f'"{name}"').replace("prices", table), module)  # noqa: S102 - the page's code
        request.addfinalizer(module["engine"].dispose)
        services.database.db.execute(f"CREATE TABLE {table} (id text PRIMARY KEY, cents int)")
        services.start(module["store"])

    return start


def record_rows(services):
    """Run the page's command, and return the version that it printed."""
    command, _, expected = shown(PAGE, "record").partition("\n")
    arguments = shlex.split(command.removeprefix("$ outbox "))
    result = cached_cli.invoke(outbox.cli.app, arguments, env={"DATABASE_URL": services.outbox.database_url})
    assert result.exit_code == 0, result.output
    assert re.sub(r"[\d,]+", "N", result.stdout) == re.sub(r"[\d,]+", "N", expected)
    return re.search(r"above (\d+)", result.stdout)[1]


def prices(connection, table):
    return dict(connection.execute(f"SELECT id, cents FROM {table}").fetchall())  # noqa: S608 - constant


def delete_unrecorded(catalog, key):
    with catalog.transaction():
        catalog.execute("SET LOCAL session_replication_role = replica")
        catalog.execute("DELETE FROM products WHERE id = %s", (key,))


def test_repair_corrects_rows_and_removes_missed_deletions(services, catalog, start_store):
    store = services.database.db
    start_store()
    record_rows(services)
    services.settle()
    delete_unrecorded(catalog, "1")
    store.execute("UPDATE prices SET cents = 0 WHERE id = '2'; DELETE FROM prices WHERE id = '3'")
    store.execute("INSERT INTO prices VALUES ('never produced', 1)")

    version = record_rows(services)
    catalog.execute("INSERT INTO products VALUES ('new', 'tea', 1); DELETE FROM products WHERE id = '4'")
    services.settle()

    listed = store.execute(shown(PAGE, "list-missed").replace(SHOWN_VERSION, version))
    assert sorted(key for key, _ in listed) == ["1", "never produced"]
    store.execute(shown(PAGE, "missed").replace(SHOWN_VERSION, version))
    assert prices(store, "prices") == prices(catalog, "products")


def test_deletion_spares_a_row_that_the_consumer_saves_meanwhile(services, catalog, start_store):
    store = services.database.db
    start_store()
    record_rows(services)
    services.settle()
    delete_unrecorded(catalog, "1")
    version = record_rows(services)
    services.settle()

    with psycopg.connect(services.database.url, autocommit=True) as operator, ThreadPoolExecutor() as threads:
        with store.transaction():  # what a worker writes when the key returns
            store.execute("UPDATE entity_versions SET version = %s + 1 WHERE key = '1'", (int(version),))
            store.execute("UPDATE prices SET cents = 500 WHERE id = '1'")
            deletion = threads.submit(operator.execute, shown(PAGE, "missed").replace(SHOWN_VERSION, version))
            eventually(lambda: store.execute("SELECT pg_blocking_pids(%s)", (operator.info.backend_pid,)).fetchone()[0])
        assert isinstance(deletion.exception(), psycopg.errors.SerializationFailure)
    assert prices(store, "prices")["1"] == 500


@pytest.mark.parametrize("batch", [False, True])
def test_new_table_matches_the_producer_and_detects_a_reused_version(services, catalog, start_store, batch):
    store = services.database.db
    start_store()
    catalog.execute("UPDATE products SET cents = 100 WHERE id IN ('1', '2'); DELETE FROM products WHERE id = '2'")
    services.settle()

    start_store("store-v2", "prices_v2", batch=batch)
    record_rows(services)
    catalog.execute("DELETE FROM products WHERE id IN ('3', '4'); INSERT INTO products VALUES ('4', 'tea', 400)")
    services.settle()
    assert prices(store, "prices_v2") == prices(catalog, "products")

    (version,) = store.execute("SELECT max(version) FROM entity_versions WHERE key = '5'").fetchone()
    with catalog.transaction():
        record(catalog, Event(topic="products", type="product.saved", key="5", version=version, payload={"cents": 0}))
    services.settle()
    reused = store.execute("SELECT DISTINCT consumer, key FROM entity_versions WHERE reused_at IS NOT NULL")
    assert sorted(reused) == [("store", "5"), ("store-v2", "5")]
