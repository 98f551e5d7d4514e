"""Run docs/how-to/rebuild.md with the handlers of tables.md. The producer's table is the oracle."""

import re
import shlex
from contextlib import ExitStack

import pytest
from sqlalchemy import create_engine

import outbox.cli
from tests.support import cached_cli
from tests.support.membership import services as services
from tests.support.restores import Scene
from tests.support.snippets import shown

pytestmark = pytest.mark.long

PAGE = "docs/how-to/rebuild.md"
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
def start_shelf(services):
    engine = create_engine(services.database.url.replace("postgresql://", "postgresql+psycopg://"))

    def start(name='"shelf"', table="labels"):
        code = shown("docs/how-to/tables.md", "derived").replace('"shelf"', name).replace("labels", table)
        module = {"engine": engine}
        exec(code, module)  # noqa: S102 - the page's code
        services.database.db.execute(f"CREATE TABLE {table} (id text PRIMARY KEY, label text)")
        services.start(module["shelf"])
        services.settle()

    yield start
    engine.dispose()


def record_rows(services):
    """Run the page's command, and wait for its events."""
    command, _, expected = shown(PAGE, "record").partition("\n")
    arguments = shlex.split(command.removeprefix("$ outbox "))
    result = cached_cli.invoke(outbox.cli.app, arguments, env={"DATABASE_URL": services.outbox.database_url})
    assert result.exit_code == 0, result.output
    assert re.sub(r"[\d,]+", "N", result.stdout) == re.sub(r"[\d,]+", "N", expected)
    services.settle()


def wrong_keys(services, table):
    expected = set(services.outbox.db.execute("SELECT id, cents || ' ct' FROM products"))
    return {key for key, _ in expected ^ set(services.database.db.execute(f"TABLE {table}"))}


def test_repair_corrects_rows_and_a_new_table_lacks_the_missed_deletions(services, catalog, start_shelf):
    start_shelf()
    record_rows(services)
    with catalog.transaction():
        catalog.execute("SET LOCAL session_replication_role = replica; DELETE FROM products WHERE id = '1'")
    services.database.db.execute("UPDATE labels SET label = '' WHERE id = '2'; DELETE FROM labels WHERE id = '3'")
    assert wrong_keys(services, "labels") == {"1", "2", "3"}

    record_rows(services)
    assert wrong_keys(services, "labels") == {"1"}

    start_shelf('"shelf-v2"', "labels_v2")
    catalog.execute("DELETE FROM products WHERE id IN ('3', '4'); INSERT INTO products VALUES ('4', 'tea', 400)")
    record_rows(services)
    assert wrong_keys(services, "labels_v2") == set()
