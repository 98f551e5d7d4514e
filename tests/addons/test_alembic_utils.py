"""alembic_utils drops every function, view, trigger and grant that the application does not declare."""

import json
import os
import sys

import psycopg
import pytest

from outbox.postgres import schema
from tests.support import forkserver
from tests.support.paths import ROOT

#: The recorded tables have each kind of trigger. The objects of the last group are the application's.
APPLICATION = """
    CREATE TABLE products (id int PRIMARY KEY, cents int);
    CREATE TABLE seats (id int PRIMARY KEY DEFERRABLE, cents int);
    CREATE TABLE stock (id int PRIMARY KEY, cents int) PARTITION BY RANGE (id);
    CREATE TABLE stock_rest PARTITION OF stock DEFAULT;
    SELECT "{schema}".outbox_record_changes(name::regclass, name, 'row', ARRAY['cents'])
    FROM unnest(ARRAY['products', 'seats', 'stock']) AS name;
    INSERT INTO products VALUES (1, 250);
    GRANT SELECT ON ALL TABLES IN SCHEMA "{schema}" TO pg_read_all_stats;
    REVOKE SELECT ON products, seats, stock, stock_rest FROM pg_read_all_stats;

    CREATE FUNCTION outbox_of_a_later_release() RETURNS int LANGUAGE sql AS $$
        -- Managed by outbox-consumer
        SELECT 1
    $$;

    GRANT DELETE ON products TO pg_read_all_stats;
    CREATE VIEW outbox_summary AS SELECT 1;
    CREATE FUNCTION outbox_report() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
    CREATE TRIGGER audit AFTER INSERT ON products EXECUTE FUNCTION outbox_report('outbox_wake()');
    CREATE TABLE notes ();
    CREATE TRIGGER outbox_changes AFTER INSERT ON notes EXECUTE FUNCTION outbox_report()
"""


@pytest.mark.long
@pytest.mark.parametrize("name", ["public", "Tenant A"])
def test_autogenerate_changes_only_the_applications_objects(empty_database_url, name):
    """If this fails after a new migration, add the new object's name to the filter."""
    for branch in ("outbox", "consumer"):
        schema.upgrade(empty_database_url, branch, schema=name)
    with psycopg.connect(empty_database_url, autocommit=True) as connection:
        connection.execute(APPLICATION.format(schema=name))

    command = [sys.executable, "-m", "tests.addons.autogenerate", name]
    environment = os.environ | {"DATABASE_URL": empty_database_url}
    done = forkserver.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)

    assert done.returncode == 0, done.stderr
    assert sorted(json.loads(done.stdout)) == [
        ["CreateOp", f"PGGrantTable: {name}.outbox_events.pg_monitor.SELECT"],
        ["CreateOp", "cheap"],
        ["DropOp", "PGGrantTable: public.products.pg_read_all_stats.DELETE"],
        ["DropOp", "audit"],
        ["DropOp", "outbox_changes"],
        ["DropOp", "outbox_report()"],
        ["DropOp", "outbox_summary"],
        *(["DropTableOp", table] for table in ("notes", "products", "seats", "stock", "stock_rest")),
    ]
