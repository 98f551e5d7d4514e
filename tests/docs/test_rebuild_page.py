"""Run the recipe of docs/how-to/rebuild.md with two databases. The producer's table is the oracle."""

import sys
from contextlib import ExitStack
from types import ModuleType

import pytest

from consumer import Consumer
from outbox import Event, record
from tests.support.membership import services as services
from tests.support.restores import Scene
from tests.support.snippets import shown

PAGE = "docs/how-to/rebuild.md"


@pytest.fixture
def scenes(database_url, redis_url, prefix, other_databases):
    with ExitStack() as stack:
        yield lambda: Scene(stack, database_url, redis_url, prefix, other_databases)


def change(shop, *, save=(), delete=()):
    upsert = """
        INSERT INTO products AS p SELECT id, 1, id FROM unnest(%s::int[]) AS id
        ON CONFLICT (id) DO UPDATE SET version = p.version + 1, cents = p.cents + 1000
        RETURNING id::text, version, cents
    """
    removal = "DELETE FROM products WHERE id = ANY (%s::int[]) RETURNING id::text, version + 1"
    with shop.transaction():
        for key, version, cents in shop.execute(upsert, (list(save),)):
            payload = {"cents": cents}
            record(shop, Event(topic="products", type="product.saved", key=key, version=version, payload=payload))
        for key, version in shop.execute(removal, (list(delete),)):
            record(shop, Event(topic="products", type="product.deleted", key=key, version=version, payload={}))


@pytest.mark.long
@pytest.mark.parametrize("first", ["events", "seed"])
def test_rebuilt_table_matches_the_producer(services, monkeypatch, request, first):
    shop = services.outbox.db
    search = services.database.db
    shop.execute("CREATE TABLE products (id int PRIMARY KEY, version bigint, cents bigint)")
    shop.execute("INSERT INTO products SELECT id, 7, id FROM generate_series(1, 600) AS id")  # their events are gone
    old = Consumer("search", topics=["products"])
    old.ignore("product.saved", "product.deleted")
    services.start(old)
    change(shop, save=[1, 2, 3, 4])
    change(shop, save=[1], delete=[2, 5])
    services.settle()

    for name, url in ("DATABASE_URL", services.database.url), ("PRODUCER_URL", services.outbox.database_url):
        monkeypatch.setenv(name, url.replace("postgresql://", "postgresql+psycopg://"))
    search.execute(shown(PAGE, "table"))
    module = ModuleType("search_v2")
    monkeypatch.setitem(sys.modules, "search_v2", module)
    exec(shown(PAGE, "consumer"), vars(module))  # noqa: S102 - the page's code
    request.addfinalizer(module.engine.dispose)
    services.start(module.search)

    class ChangedAfterRead:
        """The script's engine. The producer changes rows that the script has read but not yet written."""

        engine = module.engine

        def begin(self):
            change(shop, save=[3, 6, 590, 700], delete=[4, 7, 591])
            if first == "events":
                services.settle()
            return self.engine.begin()

    module.engine = ChangedAfterRead()
    script = {}
    exec(shown(PAGE, "seed"), script)  # noqa: S102 - the page's code
    script["producer"].dispose()
    change(shop, save=[8, 701], delete=[9])
    services.settle()

    expected = dict(shop.execute("SELECT id::text, cents FROM products").fetchall())
    assert "700" in expected
    assert dict(search.execute(shown(PAGE, "read")).fetchall()) == expected
