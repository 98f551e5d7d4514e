"""Run the snippets about kept copies in README.md, two-services.md and kept-copies.md."""

import shlex
from contextlib import closing

import pytest

from consumer import Consumer
from tests.support.copies import Services
from tests.support.django_project import DjangoProject
from tests.support.polling import PollingConnection
from tests.support.snippets import shown
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

GUIDE = "docs/how-to/two-services.md"


@pytest.mark.parametrize(
    ("page", "name", "shape", "row"),
    [
        ("README.md", "copy", "(id int PRIMARY KEY, name text, cents int)", (1, "p1", 100)),
        (
            "docs/reference/kept-copies.md",
            "columns",
            "(product_id int PRIMARY KEY, name text, price int, own int DEFAULT 7)",
            (1, "p1", 100, 7),
        ),
    ],
)
def test_one_line_fills_the_copy(database_url, other_databases, redis_url, prefix, page, name, shape, row):
    store = Consumer("store", topics=["products"])
    exec(shown(page, name), {"store": store})  # noqa: S102 - the page's code
    with Services(database_url, other_databases(), redis_url, prefix) as services:
        services.create(rows=1, copy_shape=shape)
        readiness = shown("docs/reference/kept-copies.md", "readiness")
        assert services.store.value(readiness) is False
        services.worker(store).run_once()
        assert services.store.value(readiness) is False
        services.relay()
        services.until(lambda: services.store.value(readiness))
        assert services.store.execute("TABLE prices").fetchall() == [row]


def test_django_store_keeps_and_checks_a_copy(tmp_path, database_url, empty_database_url, redis_url, prefix):
    with (
        DjangoProject(tmp_path / "catalog", database_url, redis_url, prefix) as catalog,
        DjangoProject(tmp_path / "store", empty_database_url, redis_url, prefix) as store,
        closing(PollingConnection(empty_database_url)) as prices,
    ):
        for service in catalog, store:
            service.configure("TASKS = {}")
        catalog.manage("migrate")
        catalog.sql("CREATE TABLE products (id text PRIMARY KEY, name text, cents int)")
        catalog.sql("INSERT INTO products VALUES ('tea', 'Tea', 300)")
        catalog.sql(shown("README.md", "table"))
        catalog.start("outbox_worker")

        store.write("apps/shop/models.py", shown(GUIDE, "django-model"))
        store.write("apps/shop/consumers.py", shown(GUIDE, "django-consumer"))
        store.manage("makemigrations", "shop")
        store.manage("migrate")
        store.start("outbox_worker")
        eventually(lambda: prices.rows("TABLE shop_price") == [("tea", 300)], poll_seconds=0.2)

        catalog.sql("UPDATE products SET cents = 320")
        eventually(lambda: prices.rows("TABLE shop_price") == [("tea", 320)], poll_seconds=0.2)
        command, _, expected = shown(GUIDE, "django-resync").partition("\n")
        assert store.manage(*shlex.split(command.removeprefix("$ python manage.py "))).stdout == expected
