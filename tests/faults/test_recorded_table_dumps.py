"""A recorded table keeps recording after `pg_dump` and a restore."""

import json
import subprocess
from textwrap import dedent

import pytest

from outbox.embedded import PostgresServer
from outbox.postgres import schema
from tests.faults.recorded.services import Service, client_programs
from tests.faults.test_restore_in_place import SingleDatabase
from tests.outbox.recorded_tables.database import connect
from tests.support.snippets import shown

pytestmark = pytest.mark.long

#: A restore renumbers the columns that follow a dropped one, and parses the functions again with the new names.
TABLES = """
    CREATE TABLE products (obsolete text, id int PRIMARY KEY, cents numeric, secret text);
    SELECT outbox_record_changes('products', 'products', 'product', ARRAY['cents']);
    ALTER TABLE products DROP obsolete;
    ALTER TABLE products RENAME cents TO price;
    ALTER TABLE products RENAME id TO number;

    CREATE SCHEMA "Shop";
    CREATE TABLE stock (obsolete text, region text, id int, units int, PRIMARY KEY (region, id))
    PARTITION BY LIST (region);
    CREATE TABLE north PARTITION OF stock FOR VALUES IN ('north');
    CREATE TABLE south PARTITION OF stock FOR VALUES IN ('south');
    SELECT outbox_record_changes('stock', 'stock', 'stock', ARRAY['units AS count']);
    ALTER TABLE stock DROP obsolete;
    ALTER TABLE stock SET SCHEMA "Shop"
"""
WRITES = """
    INSERT INTO products VALUES (1, 2.50, 'private');
    UPDATE products SET secret = 'still private';
    UPDATE products SET price = 3.50;
    DELETE FROM products WHERE number = 1;
    INSERT INTO "Shop".stock VALUES ('north', 1, 5);
    UPDATE "Shop".stock SET region = 'south';
    TRUNCATE south
"""
EVENTS = [
    ("products", "product.saved", "1", {"cents": "2.50"}),
    ("products", "product.saved", "1", {"cents": "3.50"}),
    ("products", "product.deleted", "1", {}),
    ("stock", "stock.saved", '["north",1]', {"count": 5}),
    ("stock", "stock.deleted", '["north",1]', {}),
    ("stock", "stock.saved", '["south",1]', {"count": 5}),
    ("stock", "stock.deleted", '["south",1]', {}),
]


def events_after(catalog, version):
    rows = catalog.db.execute(
        "SELECT topic, type, key, data FROM outbox WHERE version > %s ORDER BY version", [version]
    )
    return [(topic, event_type, key, json.loads(data)) for topic, event_type, key, data in rows]


def restore_plain(source, target, *options):
    target.psql(source.run("pg_dump", *options, source.harness.database_url, check=True).stdout)


def restore_custom(source, target):
    source.back_up()
    done = target.run("pg_restore", "--jobs=2", "--dbname", target.harness.database_url, source.dump)
    assert done.returncode == 0, done.stderr


def restore_over_existing_tables(source, target):
    restore_plain(source, target)
    source.back_up()
    target.restore()


def restore_schema_only(source, target):
    restore_plain(source, target, "--schema-only")
    statements = dedent(shown("docs/how-to/upgrade.md", "revisions")).splitlines()
    remedy = "".join(statement for statement in statements if "consumer" not in statement)
    target.harness.db.execute(remedy.replace("REVISION_OF_OUTBOX", schema.head("outbox")))


@pytest.mark.parametrize("restore", [restore_plain, restore_custom, restore_over_existing_tables, restore_schema_only])
def test_restored_tables_are_still_recorded(
    restore, stack, migrated_databases, empty_database_url, own_valkey, tmp_path
):
    redis_url = own_valkey().url
    original = stack.enter_context(Service(migrated_databases("outbox"), redis_url))
    catalog = stack.enter_context(Service(empty_database_url, redis_url))
    original.db.execute(TABLES)
    original.db.execute(WRITES)
    assert events_after(original, 0) == EVENTS
    original.db.execute("INSERT INTO products VALUES (2, 3.50, 'private')")
    dumped_version = original.one("SELECT max(version) FROM outbox")

    programs = client_programs(original.db)
    restore(SingleDatabase(original, programs, tmp_path), SingleDatabase(catalog, programs, tmp_path))
    catalog.db.execute(WRITES)
    assert events_after(catalog, dumped_version) == EVENTS
    assert "table-unrecorded" not in catalog.problems()
    for table in ("products", '"Shop".stock'):
        catalog.run("outbox", "record-rows", table, "--yes")

    # The status is quiet because it has checked the tables, not because it has lost track of them.
    catalog.db.execute("ALTER TABLE north DISABLE TRIGGER USER")
    assert "table-unrecorded" in catalog.problems()

    last_version = catalog.one("SELECT max(version) FROM outbox")
    catalog.db.execute("""SELECT outbox_stop_recording('products'), outbox_stop_recording('"Shop".stock')""")
    catalog.db.execute(WRITES)
    assert events_after(catalog, last_version) == []
    catalog.db.execute('DROP TABLE products, "Shop".stock')  # fails if a function still depends on them
    assert "table-unrecorded" not in catalog.problems()


@pytest.mark.parametrize(("change", "is_reported"), [("varchar(20)", False), ("int USING length(name)", True)])
def test_change_of_type_before_the_first_maintenance_after_a_restore(
    change, is_reported, stack, migrated_databases, empty_database_url, own_valkey, tmp_path
):
    redis_url = own_valkey().url
    original = stack.enter_context(Service(migrated_databases("outbox"), redis_url))
    catalog = stack.enter_context(Service(empty_database_url, redis_url))
    original.db.execute("""
        CREATE TABLE products (id int PRIMARY KEY, name varchar(9));
        SELECT outbox_record_changes('products', 'products', 'product', ARRAY['name']);
        INSERT INTO products VALUES (1, 'tea')
    """)
    programs = client_programs(original.db)
    restore_plain(SingleDatabase(original, programs, tmp_path), SingleDatabase(catalog, programs, tmp_path))
    catalog.db.execute(f"ALTER TABLE products ALTER name TYPE {change}")
    catalog.run("outbox", "migrate")
    assert ("table-unrecorded" in catalog.problems()) == is_reported
    assert catalog.one("SELECT changed FROM outbox_recordings") > 0  # kept copies check in either case


def test_restore_into_another_cluster_that_assigns_the_same_oids(stack, database_url):
    db = stack.enter_context(connect(database_url, autocommit=True))
    programs = client_programs(db)
    write = "UPDATE products SET name = left(md5(name), 9)"

    def move(url):
        """Use initdb, because a cached data directory would repeat the system identifier."""
        server = stack.enter_context(PostgresServer(binaries=programs, settings={"fsync": "off"}))
        dump = subprocess.check_output([programs / "pg_dump", "--format=custom", "--no-owner", "--no-acl", url])
        subprocess.run([programs / "pg_restore", "--no-owner", "--dbname", server.url], input=dump, check=True)
        return stack.enter_context(connect(server.url, autocommit=True))

    db.execute("""
        CREATE TABLE products (id int PRIMARY KEY, name varchar(9));
        INSERT INTO products VALUES (1, 'tea');
        SELECT outbox_record_changes('products', 'products', 'product', ARRAY['name'])
    """)
    first = move(database_url)
    for statement in (write, "VACUUM FULL products", write, "ALTER TABLE products ALTER name TYPE varchar(20)", write):
        first.execute(statement)
        first.maintain()
    second = move(first.url)
    second.execute(write)
    second.maintain()
    oids = "SELECT shape -> 'catalog' FROM outbox_recordings"
    assert first.value(oids) == second.value(oids)
    assert second.problems() == []
