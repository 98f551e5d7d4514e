"""Apply the snippets of docs/how-to/tables.md to Alembic and Django projects."""

import re
import sys
import textwrap

import psycopg
import pytest

from tests.support import forkserver
from tests.support.django_project import DjangoProject
from tests.support.snippets import ROOT, shown
from tests.support.terminal import environment

pytestmark = pytest.mark.long

PAGE = "docs/how-to/tables.md"
PRODUCTS = "CREATE TABLE products (id int PRIMARY KEY, name text, cents int)"
EVENTS = "SELECT type, key, payload FROM outbox_events ORDER BY position"
TEA = ("product.saved", "1", {"name": "tea", "cents": 300})

ALEMBIC_MODELS = """
import sqlalchemy as sa
target_metadata = sa.MetaData()
sa.Table(
    "products", target_metadata,
    sa.Column("id", sa.Integer, primary_key=True), sa.Column("name", sa.Text), sa.Column("cents", sa.Integer),
)
"""
ALEMBIC_FIRST = f"""
from alembic import op
revision, down_revision = "1", None
def upgrade():
    op.execute("{PRODUCTS}")
"""


def alembic(folder, *commands):
    """Run commands that must succeed, each in its own process."""
    for command in commands:
        arguments = [sys.executable, "-P", "-m", "alembic", *command.split()]
        done = forkserver.run(arguments, cwd=folder, env=environment(), capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


def create_alembic_project(folder, url, revision):
    alembic(folder, "init migrations")
    imported, configured = shown("docs/how-to/integrations.md", "configure").split("\n\n")
    file = folder / "migrations/env.py"
    text = file.read_text().replace("target_metadata = None", ALEMBIC_MODELS + imported)
    file.write_text(re.sub(r"context\.configure\(\s*connection=connection[^)]*\)", configured.strip(), text))
    file = folder / "alembic.ini"
    file.write_text(re.sub("(?m)^sqlalchemy.url = .*", f"sqlalchemy.url = {url.replace('%', '%%')}", file.read_text()))
    (folder / "migrations/versions/1.py").write_text(ALEMBIC_FIRST)
    (folder / "migrations/versions/2.py").write_text(f'revision, down_revision = "2", "1"\n{revision}')


def test_alembic_revision_starts_and_stops_recording_on_a_new_database(empty_database_url, tmp_path):
    url = empty_database_url.replace("postgresql://", "postgresql+psycopg://")
    create_alembic_project(tmp_path, url, shown(PAGE, "alembic"))
    with psycopg.connect(empty_database_url, autocommit=True) as connection:
        alembic(tmp_path, "upgrade head", "check")
        connection.execute("INSERT INTO products VALUES (1, 'tea', 300)")
        alembic(tmp_path, "downgrade 1")
        connection.execute("INSERT INTO products VALUES (2, 'coffee', 400)")
        assert connection.execute(EVENTS).fetchall() == [TEA]


def test_alembic_guard_skips_sqlite(tmp_path):
    (guard,) = re.findall(r"`(if op\..*?)`", (ROOT / PAGE).read_text())
    revision = re.sub("(?m)^    (?=op.execute)", f"    {guard} ", shown(PAGE, "alembic"))
    create_alembic_project(tmp_path, "sqlite:///test.db", revision)
    alembic(tmp_path, "upgrade head", "downgrade 1")


DJANGO_MODELS = f"""
from django.db import models

class Product(models.Model):
    name = models.CharField(max_length=20)
    cents = models.IntegerField()

class Customer(models.Model):
    pass

class Order(models.Model):
{textwrap.indent(shown(PAGE, "field"), "    ")}
"""
#: The project never calls `record`. Whichever test runs second follows a flush of the recorded table.
DJANGO_TESTS = """
from django.db import connection
from django.test import TransactionTestCase
from shop.models import Product

class Flushed(TransactionTestCase):
    def test_first(self):
        Product.objects.create(name="tea", cents=300)
        if connection.vendor == "postgresql":
            with connection.cursor() as cursor:
                cursor.execute("SELECT type FROM outbox_events")
                self.assertEqual(cursor.fetchall(), [("product.saved",)])

    test_second = test_first
"""


@pytest.fixture
def site(tmp_path, empty_database_url, redis_url, prefix):
    with DjangoProject(tmp_path, empty_database_url, redis_url, prefix) as site:
        site.configure('DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"')
        site.write("apps/shop/models.py", DJANGO_MODELS)
        site.write("apps/shop/tests.py", DJANGO_TESTS)
        site.manage("makemigrations", "shop")
        site.write("apps/shop/migrations/0002_record.py", shown(PAGE, "django") + shown(PAGE, "sqlite"))
        yield site


def test_django_migration_starts_and_stops_recording(site):
    site.manage("migrate")
    site.manage("makemigrations", "--check")
    site.shell("from shop.models import Product; Product.objects.bulk_create([Product(name='tea', cents=300)])")
    site.manage("outbox", "record-rows", "shop_product", "--yes")
    site.manage("migrate", "shop", "0001")
    site.sql("DELETE FROM shop_product")
    assert site.sql(EVENTS) == [TEA, TEA]


@pytest.mark.parametrize("database", ["postgresql", "sqlite"])
def test_django_flush_leaves_no_events_for_the_next_test(site, database):
    if database == "sqlite":
        site.configure('DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}')
    assert "Ran 2 tests" in site.manage("test", "shop", "--noinput").stderr


def test_django_flush_leaves_no_events_in_a_spawned_process(site):
    site.configure('import multiprocessing; multiprocessing.set_start_method("spawn", force=True)')
    site.write("apps/shop/tests.py", "class Other(Flushed): ...")
    site.is_forked = False
    assert "Ran 4 tests" in site.manage("test", "shop", "--noinput", "--parallel", "2").stderr


def test_django_migrations_pass_in_both_directions_and_warn_of_a_dropped_column(site):
    assert "warning" not in site.manage("migrate").stderr
    site.sql("INSERT INTO shop_product (name, cents) VALUES ('tea', 300)")
    site.write(
        "apps/shop/migrations/0003_change.py",
        """
        from django.db import migrations, models
        class Migration(migrations.Migration):
            dependencies = [("shop", "0002_record")]
            operations = [
                migrations.AlterField("product", "name", models.CharField(max_length=40)),
                migrations.RenameField("product", "name", "title"),
                migrations.AlterField("product", "cents", models.IntegerField(default=0)),
                migrations.RemoveField("product", "cents"),
            ]
        """,
    )
    assert "its listed column cents was dropped" in site.manage("migrate").stderr
    site.sql("UPDATE shop_product SET title = 'coffee'")
    assert "was converted or replaced" in site.manage("migrate", "shop", "0002").stderr
    site.manage("outbox", "record-rows", "shop_product", "--yes")
    assert "warning" not in site.manage("migrate", "shop", "0002").stderr
    payloads = [payload for _, _, payload in site.sql(EVENTS)]
    assert payloads == [TEA[2], {"name": "coffee"}, {"name": "coffee", "cents": 0}]


def test_django_migrate_renews_the_trigger_function(site):
    site.write(
        "apps/shop/migrations/0003_rename.py",
        """
        from django.db import migrations, models
        class Migration(migrations.Migration):
            dependencies = [("shop", "0002_record")]
            operations = [migrations.RenameField("product", "name", "title")]
        """,
    )
    site.manage("migrate")
    [(body,)] = site.sql("SELECT prosrc FROM pg_proc WHERE proname ~ '^_outbox_recording_'")
    assert "r.title" in body


def test_django_order_outlives_its_customer(site):
    site.manage("migrate")
    seen = site.shell("""
        from shop.models import Customer, Order
        def look():
            show(Order.objects.select_related("customer").get().customer is not None)
        Order.objects.create(customer_id=7)
        look()
        Customer.objects.create(id=7)
        look()
        Customer.objects.all().delete()
        look()
    """)
    assert seen == [[False], [True], [False]]


def test_listed_column_changes_its_type(database_url):
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute(PRODUCTS)
        connection.execute(shown("README.md", "table"))
        connection.execute("ALTER TABLE products ALTER cents TYPE bigint")
        connection.execute("INSERT INTO products VALUES (1, 'tea', 3000000000)")
        assert connection.execute(EVENTS).fetchall() == [("product.saved", "1", {"name": "tea", "cents": 3000000000})]


@pytest.mark.parametrize("first", ["order", "customer"])
def test_related_copies_accept_either_row_first_and_a_deleted_parent(database_url, first):
    arrivals = {"order": "INSERT INTO orders VALUES (1, 7)", "customer": "INSERT INTO customers VALUES (7, 'Acme')"}
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute(shown(PAGE, "related"))
        connection.execute(arrivals.pop(first))
        connection.execute(*arrivals.values())
        assert connection.execute("TABLE named_orders").fetchall() == [(1, "Acme")]
        connection.execute("DELETE FROM customers; INSERT INTO orders VALUES (2, 7)")
        assert connection.execute("TABLE named_orders ORDER BY id").fetchall() == [(1, None), (2, None)]
